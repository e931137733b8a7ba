"""The stage that a run is in. Each loop of a script is one, and any other run has a single one.

Steps count on through all stages. A stage begins like a resume from the last checkpoint of the one before, but loads
nothing of it: the script has made its model, optimizer and data. A process that starts later runs the script from its
top, and gets the result of each finished stage from that stage's last checkpoint.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.length import STEPS
from elastic_train.config.live import ConfigHistory
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo, CorruptCheckpoint, StageEnd
from elastic_train.replica.checkpoint.storage import Checkpoint, check, checkpoint_path
from elastic_train.storage.store_path import Location, StoreRefused

logger = logging.getLogger(__name__)

_CONCLUDED = "NEXT_STAGE"
"""An empty file in a stage's last checkpoint, once the script has come from there to its next loop."""


@dataclass(frozen=True, kw_only=True)
class Stage:
    """A stage, with those before it."""

    finished: tuple[Checkpoint, ...] = ()
    """The last checkpoint of each earlier stage."""
    first_attempt: int = 0
    """The number of the run attempt that has begun it, or has resumed it."""

    @property
    def number(self) -> int:
        """From 1 on."""
        return len(self.finished) + 1

    @property
    def first_step(self) -> int:
        """The run's step after which it begins."""
        return self.finished[-1].info.step if self.finished else 0

    @property
    def tokens_before(self) -> int:
        """Those of the earlier stages, which its data positions do not count."""
        return (self.finished[-1].info.tokens or 0) if self.finished else 0

    @property
    def ends(self) -> tuple[StageEnd, ...]:
        """What its checkpoints say of the earlier stages."""
        return tuple(StageEnd(each.info.step, each.info.state_hash) for each in self.finished)

    def has_written(self, checkpoint: Checkpoint) -> bool:
        """Return whether a checkpoint is of this stage, so that the stage can load it."""
        return len(checkpoint.info.stage_ends) == len(self.finished)


def last_step_of(config: RunConfig, history: ConfigHistory, first_step: int) -> int:
    """Return the run's step that ends a stage which begins after ``first_step``; ``OPEN_LENGTH``: its script knows.

    ``training.steps`` is the length of each stage, and a change of the live run has named the end of this one.
    """
    steps = config.training.steps
    if not config.job.script:
        return steps
    last_step: int = history.latest(STEPS, min(first_step + steps, OPEN_LENGTH))
    return last_step


def last_step_after(info: CheckpointInfo, config: RunConfig) -> int:
    """Return ``last_step_of`` the stage of a checkpoint, for a resume with this config and no flag for the length."""
    return last_step_of(config, info.history.for_resume(config, ()), info.stage_first_step)


def mark_concluded(checkpoint: Checkpoint) -> None:
    """Let a resume from it begin the next stage. Otherwise the lines before that would run with ``is_first`` again."""
    try:
        (checkpoint.path / _CONCLUDED).write_bytes(b"")
    except (OSError, StoreRefused) as error:
        logger.warning("a resume from %s would run the lines after its stage again: %s", checkpoint.path, error)


def is_concluded(checkpoint: Checkpoint) -> bool:
    """Return whether a resume from it begins the next stage."""
    return (checkpoint.path / _CONCLUDED).is_file()


def find_stage(checkpoint: Checkpoint | None, folders: Sequence[Location] = ()) -> Stage:
    """Return the stage of a run that resumes from a checkpoint. Reads every byte of the earlier stages' last ones.

    Args:
        folders: where those may be, if they are not beside it.

    Raises:
        EnvironmentProblem: one is missing or damaged.
    """
    if checkpoint is None:
        return Stage()
    beside, finished = checkpoint.path.parent, list[Checkpoint]()
    for number, end in enumerate(checkpoint.info.stage_ends, 1):
        damages: list[str] = []
        if (found := next(_checkpoints_of(end, [beside, *folders], damages), None)) is None:
            raise EnvironmentProblem(
                f"{checkpoint.path} needs the checkpoint of step {end.step}, from which the script gets the result of "
                f"its stage {number}, and that is {f'damaged ({damages[0]})' if damages else 'missing'}: put a sound "
                f"copy at {checkpoint_path(beside, end.step)}"
            )
        finished.append(found)
    return Stage(finished=(*finished, checkpoint) if is_concluded(checkpoint) else tuple(finished))


def _checkpoints_of(end: StageEnd, folders: Sequence[Location], damages: list[str]) -> Iterator[Checkpoint]:
    for folder in dict.fromkeys(folders):
        if not (path := checkpoint_path(folder, end.step)).is_dir():
            continue
        try:
            checkpoint = check(path)
        except CorruptCheckpoint as damage:
            damages.append(str(damage))
            continue
        # Another run, or another branch of this one, may have a checkpoint of that step.
        if checkpoint.info.full and checkpoint.info.state_hash == end.state_hash:
            yield checkpoint
