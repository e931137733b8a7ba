"""What a run would train if no replica failed, and what the model of a resumed run was trained on before."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from elastic_train.config import RunConfig
from elastic_train.config.token_count import tokens_of_step
from elastic_train.events import read_all
from elastic_train.metrics import RunState
from elastic_train.replica.durable.folder import Checkpoint

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class TokenPlan:
    """Tokens of all replicas; None where they are not known."""

    whole: int | None
    """From step 0 to the last."""
    before: int | None = None
    """Of them, in the snapshot that the run goes on from."""


def token_plan(config: RunConfig, snapshot: Checkpoint | None) -> TokenPlan:
    """Read the log beside the snapshot, if there is one: a snapshot does not say how many tokens it holds."""
    of_step = tokens_of_step(config) * config.orchestrator.replicas
    if snapshot is None:
        return TokenPlan(whole=of_step * config.training.steps)
    fold = _fold_beside(snapshot)
    if fold.outer_step < snapshot.facts.outer_step or fold.tokens_before is None:
        return TokenPlan(whole=None)
    before = fold.tokens_before + fold.tokens_until(snapshot.facts.outer_step)
    # The run may have had more replicas until then.
    until_there = max(before, of_step * snapshot.facts.step)
    return TokenPlan(whole=until_there + of_step * (config.training.steps - snapshot.facts.step), before=before)


def _fold_beside(snapshot: Checkpoint) -> RunState:
    """Return the state after the log of the run that wrote the snapshot; an empty one if it cannot be read."""
    log = next((path for folder in snapshot.path.parents if (path := folder / "events.jsonl").is_file()), None)
    try:
        return RunState.of(read_all(log)) if log is not None else RunState()
    except (OSError, LookupError, TypeError, ValueError):
        logger.exception("%s cannot be read: the tokens before the snapshot are not counted", log)
        return RunState()
