"""Gives a resumed run the changes that were made while the run before it trained."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from elastic_train.config import Loaded
from elastic_train.config.length import EPOCHS, STEPS
from elastic_train.config.live import (
    LATER_INTERVALS,
    REPLICAS,
    SYNC_EVERY,
    ConfigHistory,
    check_settings,
    setting_of,
    settings_text,
)
from elastic_train.orchestrator.run_length import likely_checkpoint
from elastic_train.storage.store_path import Location


def with_history(loaded: Loaded, resume: Location | None, flags: Collection[str]) -> tuple[Loaded, ConfigHistory]:
    """Return the config with the changes in the checkpoint that it resumes, and the history for its own checkpoints.

    Args:
        flags: the keys that the command line sets. They override such changes.

    Raises:
        ConfigError: the changes do not fit the rest of the config.
    """
    config = loaded.config
    if resume is None or (checkpoint := likely_checkpoint(config, resume)) is None:
        return loaded, ConfigHistory.of_new_run(config, loaded.left_open)
    history = checkpoint.info.history.for_resume(config, {*flags, *([STEPS] if EPOCHS in flags else [])})
    settings = {key: values[-1] for key, values in history.changes.items() if values[-1] != setting_of(config, key)}
    notes = []
    if REPLICAS in settings and config.diloco.keeps_batch_after(checkpoint.info.step):
        # The key still gives the size of the batch.
        replicas, batch = settings.pop(REPLICAS), config.orchestrator.replicas
        notes.append(f"as in the resumed run, the batch of {batch} replicas is trained by {replicas}")
    changed = check_settings(config, settings)
    if named := [key for key in settings if key != LATER_INTERVALS or SYNC_EVERY not in settings]:
        notes.append(f"as changed in the resumed run: {settings_text(changed, named)}; a flag overrides that")
    return replace(loaded, config=changed, notes=(*loaded.notes, *notes)), history
