"""Finds the checkpoints that a test has written."""

from elastic_train.replica.checkpoint.storage import Checkpoint, valid_checkpoints
from elastic_train.storage.store_path import Location


def newest_valid(folder: Location) -> tuple[Checkpoint | None, list[str]]:
    """Return the newest valid, resumable checkpoint below ``folder``, and the reasons for skipping newer ones."""
    skip_reasons: list[str] = []
    return next(valid_checkpoints(folder, skip_reasons), None), skip_reasons
