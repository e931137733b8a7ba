"""Writes a state that exists only in the replicas' memory, and retries for as long as one of them holds it."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Protocol

from elastic_train.orchestrator.run_context import RunContext
from elastic_train.replica.checkpoint.storage import NotWritten

logger = logging.getLogger(__name__)

_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 30.0
_REMIND_S = 600.0


class StateHolder(Protocol):
    """A replica that has stopped training; see ``ReplicaSlot.save``."""

    async def save(self, *, whole: bool) -> bool: ...


async def write_last_state(
    run: RunContext, holders: Iterable[StateHolder], *, whole: bool, wanted: Callable[[], bool] = lambda: True
) -> bool:
    """Let the holders try in turn, with growing pauses. Return False once none is left, or it is not ``wanted``.

    There is no deadline: the user gives up by a signal, which cancels this call.
    """
    turns, pause_s, remind_at = deque(holders), _FIRST_PAUSE_S, run.clock.monotonic()
    try:
        while turns and wanted():
            holder = turns.popleft()
            try:
                if await holder.save(whole=whole):
                    return True
            except NotWritten as error:
                turns.append(holder)
                run.retries_last_state = True
                logger.warning("%s; the next attempt is in %g s", error, pause_s)
                if run.clock.monotonic() >= remind_at:
                    remind_at = run.clock.monotonic() + _REMIND_S
                    run.log.emit("note", text=f"{error}. {_advice(run)}")
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        return False
    except asyncio.CancelledError:
        if run.retries_last_state and run.draining:
            run.log.emit("note", text="the last state was given up: it is not on the disk")
        raise
    finally:
        run.retries_last_state = False


def _advice(run: RunContext) -> str:
    return (
        f"The state is safe in memory, and the write is retried at least every {_LONGEST_PAUSE_S:g} s: free some room "
        f"or mend the cause. To give the state up, interrupt {'once more' if run.draining else 'twice'}"
    )
