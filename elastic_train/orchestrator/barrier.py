"""The cold start: replicas that are ready wait here and are released together.

A replica that is ready after the release is a joiner: it gets its state from a peer, never from scratch.
"""

from __future__ import annotations

import asyncio


class StartBarrier:
    """The one release of a run."""

    def __init__(self, slots: int) -> None:
        self._expected = set(range(slots))
        self._ready: set[int] = set()
        self._release = asyncio.Event()
        self._change = asyncio.Event()
        self._held_up: set[int] = set()
        self._had_their_time: set[int] = set()
        self._is_prolonged = False
        self.released_slots: frozenset[int] = frozenset()

    @property
    def released(self) -> bool:
        return self._release.is_set()

    async def arrive(self, slot: int) -> None:
        """Say that ``slot`` is ready; returns at the release."""
        self._ready.add(slot)
        self._change.set()
        await self.wait()

    async def wait(self) -> None:
        """Wait for the release."""
        await self._release.wait()

    def hold_up(self, slot: int) -> None:
        """``slot`` cannot start before it has hosts with the run's data, which may take any time."""
        self._held_up.add(slot)

    def let_start(self, slot: int) -> None:
        """``slot`` can start, or waits no more. The first time it then has the whole time limit."""
        self._held_up.discard(slot)
        if slot not in self._had_their_time:
            self._had_their_time.add(slot)
            self._is_prolonged = True
            self._change.set()

    def give_up(self, slot: int) -> None:
        """Nobody waits for ``slot`` any more: it was retired."""
        self._ready.discard(slot)
        self._expected.discard(slot)
        self._change.set()

    async def release_when_ready(self, timeout_s: float, least: int) -> frozenset[int]:
        """Wait until all slots are ready, then release them; after the timeout, release those that are. If they are too
        few because others are held up, the time begins anew.

        Returns:
            The slots that start together.

        Raises:
            TimeoutError: fewer than ``least`` are ready when the time is up.
        """
        while True:
            try:
                async with asyncio.timeout(timeout_s) as limit:
                    while not (self._expected and self._ready >= self._expected):
                        if self._is_prolonged:
                            self._is_prolonged = False
                            limit.reschedule(asyncio.get_running_loop().time() + timeout_s)
                        self._change.clear()
                        await self._change.wait()
                break
            except TimeoutError:
                if len(self._ready) >= least:
                    break
                if not self._held_up & self._expected:
                    raise
        self.released_slots = frozenset(self._ready)
        self._release.set()
        return self.released_slots
