"""The first events of a run: what it trains, on how many tokens, and what led to the checkpoint that it resumes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from elastic_train.config import RunConfig, digest
from elastic_train.config.derived import global_step_tokens
from elastic_train.config.script import reads_own_dataset
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.data.run_data import RunData
from elastic_train.events import Record
from elastic_train.futures import from_storage
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.release import full_version
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.run_state import lineage
from elastic_train.run_state.learning import LearningHistory, Subject
from elastic_train.run_state.state import RunState

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Beginning:
    """What a run begins with. Tokens are None where unknown."""

    tokens: int | None
    """That all replicas train from step 0 to the last, if none fails."""
    tokens_before: int | None = None
    """In the model of the checkpoint."""
    subject: Subject
    earlier: LearningHistory | None = None
    troubled_hosts: Sequence[Record] = ()


async def log_start(run: RunContext, name: str) -> None:
    """Write run_started, and run_resumed if the run goes on from a checkpoint."""
    config, checkpoint = run.config, run.run_attempt.checkpoint
    loop = asyncio.get_running_loop()

    def note(text: str) -> None:
        loop.call_soon_threadsafe(lambda: run.log.emit("note", text=text))

    start = await from_storage(beginning, config, checkpoint, note)
    subject = replace(start.subject, held_out_key=_held_out_key(config, run.data))
    run.log.emit(
        "run_started",
        replicas=config.orchestrator.replicas,
        procs_per_replica=config.orchestrator.procs_per_replica,
        steps=_known_end(run),
        # A script tells its batch later.
        tokens=None if config.job.script else start.tokens,
        tokens_before=start.tokens_before,
        step_tokens=None if config.job.script else global_step_tokens(config),
        script=next(iter(config.job.script), None),
        unit="samples" if reads_own_dataset(config) else None,
        config_digest=digest(config),
        version=full_version(),
        name=name,
        run_dir=str(run.folder.path),
        goes_back=config.recovery.on_spike == "go_back" or None,
        **{field: value for field, value in asdict(subject).items() if value},
    )
    if checkpoint is not None and start.earlier is not None:
        run.log.emit(
            "run_resumed",
            outer_step=checkpoint.info.outer_step,
            inner_step=checkpoint.info.step,
            path=str(checkpoint.path),
            **start.earlier.as_fields(),
            troubled_hosts=start.troubled_hosts or None,
        )
    if run.run_attempt.stage.finished:
        log_stage(run, run.changes.start.replicas)


def log_stage(run: RunContext, slots: Sequence[int]) -> None:
    """Write stage_began for the stage of the present run attempt, which is not a script's first."""
    stage = run.run_attempt.stage
    run.log.emit(
        "stage_began",
        stage=stage.number,
        outer_step=run.run_attempt.first_outer_step,
        inner_step=stage.first_step,
        steps=_known_end(run),
        tokens_before=stage.tokens_before,
        replicas=slots,
    )


def _known_end(run: RunContext) -> int | None:
    return None if run.changes.planned_end == OPEN_LENGTH else run.changes.planned_end


def beginning(
    config: RunConfig, checkpoint: Checkpoint | None, note: Callable[[str], None] = logger.warning
) -> Beginning:
    """Return what a run begins with. A checkpoint has neither a plan nor losses, so read the log beside it."""
    subject = Subject.of_config(config)
    if checkpoint is None:
        return Beginning(tokens=global_step_tokens(config) * config.training.steps, subject=subject)
    info, earlier_state = checkpoint.info, lineage.read_state_beside(checkpoint.path, note)
    earlier, weights = lineage.history_until(earlier_state, info.outer_step)
    trained, planned = info.tokens, 0
    if (
        earlier_state is not None
        and earlier_state.outer_step >= info.outer_step
        and earlier_state.tokens_before is not None
    ):
        trained = earlier_state.tokens_before + earlier_state.tokens_until(info.outer_step)
        planned = _planned_until(earlier_state, info.step)
    remaining = global_step_tokens(config) * (config.training.steps - info.step)
    return Beginning(
        tokens=None if trained is None else max(trained, planned) + remaining,
        tokens_before=trained,
        subject=replace(subject, weights=weights),
        earlier=earlier,
        troubled_hosts=() if earlier_state is None else earlier_state.hosts.as_records(),
    )


def _planned_until(earlier_state: RunState, step: int) -> int:
    """Return the tokens that the earlier runs had planned up to a step, with their own batches and replicas."""
    if (planned := earlier_state.tokens_planned_until(step)) is not None:
        return planned
    # The log is of an older release.
    config = lineage.config_in(Path(earlier_state.read_from))
    if config is None:
        return 0
    total = earlier_state.tokens_planned or global_step_tokens(config) * config.training.steps
    return total - global_step_tokens(config) * ((earlier_state.steps or config.training.steps) - step)


def _held_out_key(config: RunConfig, data: RunData | None) -> str:
    """Identify the held-out data by its content, so that it may be moved or copied."""
    if not config.validation.enable:
        return ""
    if data is None or data.validation is None:
        # A resumed run has the same training data, and the evaluations name any sources that it adds.
        return f"holdout {config.validation.holdout:g}" if config.validation.holdout else ""
    source = data.validation
    return source.key.partition("-")[0] if source.is_local else f"{source.name} {source.selection.split}".strip()
