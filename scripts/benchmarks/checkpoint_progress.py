"""The logs of the baselines, and the tokens in the model of the one that restarts from checkpoints."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from elastic_train.events import Record

RESUMED, TRAINED, SAVED = "resumed", "trained", "saved"
"""Values of ``kind``: a start or restart, an inner step, a complete checkpoint. ``tokens``
is how many the model contains then, over all ranks; ``t`` is in unix seconds."""


def progress_path(run_dir: Path) -> Path:
    return run_dir / "progress.jsonl"


def evaluations_path(run_dir: Path) -> Path:
    """Its lines have ``t``, ``inner_step``, ``loss`` and ``duration_s``, as the event ``validated``."""
    return run_dir / "evaluations.jsonl"


def tokens_contained(progress: Sequence[Record], kills: Sequence[float], until: float) -> int:
    """Tokens that the training's model contains at a moment.

    A kill throws away what came after the last checkpoint: the processes that live on are ended too.

    Args:
        progress: in the order of ``t``.
        kills: when processes were killed, unix seconds.
        until: the moment, unix seconds.
    """
    timeline = [(record["t"], record["kind"], record["tokens"]) for record in progress]
    timeline += [(t, None, 0) for t in kills]
    contained = saved = 0
    is_running = True
    for t, kind, tokens in sorted(timeline, key=lambda entry: entry[0]):
        if t > until:
            break
        if kind is None:
            is_running = False
        elif kind == SAVED:
            saved = tokens
        elif kind == RESUMED:
            contained, is_running = tokens, True
        elif is_running:
            contained = tokens
    return contained if is_running else saved
