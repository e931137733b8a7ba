"""How a run ended, and the exit code that stands for it.

Ctrl-C and SIGTERM: the first lets the run end in order, the second hurries it, the third ends the controller.

What a run would train if no replica failed, and what the model of a resumed run was trained on before.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from dataclasses import dataclass
from typing import Literal

from elastic_train.config import RunConfig
from elastic_train.config.derived import tokens_of_step
from elastic_train.events import read_all
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.run_state import RunState

logger = logging.getLogger(__name__)

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@dataclass(frozen=True, kw_only=True)
class RunResult:
    """The end of a run, as its event log and its exit code tell it."""

    status: Literal["succeeded", "failed", "interrupted"]
    cause: str | None = None
    """An entry of ``elastic_train.event_types.CAUSES``; None unless the run failed."""
    reason: str | None = None
    """One line for people."""

    @property
    def exit_code(self) -> int:
        """0 trained to the last step, 1 failed, 2 the config turned out to be wrong, 130 interrupted."""
        if self.status == "failed":
            return 2 if self.cause == "config_error" else 1
        return 0 if self.status == "succeeded" else 130


class ShutdownSignals:
    """What the user, or whoever owns this machine, has asked for."""

    def __init__(self) -> None:
        self._asked = asyncio.Event()
        self._hurried = asyncio.Event()

    def listen(self) -> None:
        """Take the signals of this process from now on; called in its main thread, with the loop running."""
        for number in _SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, self.interrupt)

    def interrupt(self) -> None:
        """One more signal."""
        if not self._asked.is_set():
            self._asked.set()
            return
        self._hurried.set()
        for number in _SIGNALS:
            asyncio.get_running_loop().remove_signal_handler(number)
            signal.signal(number, signal.SIG_DFL)

    @property
    def is_hurried(self) -> bool:
        return self._hurried.is_set()

    async def asked(self) -> None:
        """Wait until the run is to end."""
        await self._asked.wait()

    async def hurried(self) -> None:
        """Wait until it is to end at once."""
        await self._hurried.wait()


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
    run_state = _run_state_beside(snapshot)
    if run_state.outer_step < snapshot.facts.outer_step or run_state.tokens_before is None:
        return TokenPlan(whole=None)
    before = run_state.tokens_before + run_state.tokens_until(snapshot.facts.outer_step)
    # The run may have had more replicas until then.
    until_there = max(before, of_step * snapshot.facts.step)
    return TokenPlan(whole=until_there + of_step * (config.training.steps - snapshot.facts.step), before=before)


def _run_state_beside(snapshot: Checkpoint) -> RunState:
    """Return the state after the log of the run that wrote the snapshot; an empty one if it cannot be read."""
    log = next((path for folder in snapshot.path.parents if (path := folder / "events.jsonl").is_file()), None)
    try:
        return RunState.of(read_all(log)) if log is not None else RunState()
    except (OSError, LookupError, TypeError, ValueError):
        logger.exception("%s cannot be read: the tokens before the snapshot are not counted", log)
        return RunState()
