"""What the orchestrator asks of a scheduler.

Hosts are asked for again when none could be had: for as long as somebody wants them, after pauses that grow.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tenacity import AsyncRetrying, RetryCallState, retry_if_exception_type, wait_exponential

PAUSE_S = 1.0
"""Before the second attempt; it doubles with each in a row."""


class HostFailed(Exception):
    """A host does not start what gives it processes; the text says why."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Host:
    """One host of an allocation."""

    name: str
    """For people."""
    mesh: Any
    """Monarch's HostMesh of this host alone."""
    address: str
    """At which other hosts reach what listens there."""
    place: str = ""
    """Name that no other host of any allocation has, for files on it; empty: this machine, whoever it is for."""

    @property
    def is_here(self) -> bool:
        """Whether it is this machine, whose processes can be watched and ended by their pids."""
        return not self.place

    async def lost(self) -> str:
        """Returns once it shows to be lost, and how. Where nothing shows it, never."""
        await asyncio.Event().wait()
        raise AssertionError("nobody sets it")

    def strike(self) -> None:
        """Let it fail, on purpose: everything on it ends at once."""
        raise NotImplementedError("this host may not fail on purpose")


@dataclass(frozen=True, kw_only=True, eq=False)
class Allocation:
    """Hosts that were given for one purpose."""

    name: str
    hosts: tuple[Host, ...]
    """At least one; a replica's ranks are on them in this order."""

    @property
    def host_names(self) -> list[str]:
        return [host.name for host in self.hosts]

    @property
    def is_here(self) -> bool:
        """Whether all of it is this machine."""
        return all(host.is_here for host in self.hosts)


class Scheduler(ABC):
    """Gives hosts and takes them back."""

    @property
    @abstractmethod
    def is_local(self) -> bool:
        """Whether every replica runs on this machine, as processes that the controller can end by their pids."""

    @abstractmethod
    async def allocate(self, name: str) -> Allocation:
        """Hosts for ``name``; waits until there are. One that has failed is given only if no other is free."""

    @abstractmethod
    async def release(self, allocation: Allocation, *, failed: bool = False, within_s: float = 0.0) -> None:
        """End everything that runs there, and give the hosts back.

        Args:
            failed: others are better, for a while.
            within_s: when what runs there will have ended by itself; a lost host, which cannot say that it has, is
                waited for as long.
        """

    async def close(self) -> None:
        """Give back what is still held and would outlive the controller, and stop listening."""
        return


def attempts(*failures: type[Exception], say: Callable[[BaseException], object], pause_max_s: float) -> AsyncRetrying:
    """Calls what it is given until that ends in another way than by one of ``failures``.

    Args:
        say: told of each of them.
    """

    def said(state: RetryCallState) -> None:
        assert state.outcome is not None
        failure = state.outcome.exception()
        assert failure is not None
        say(failure)

    return AsyncRetrying(
        retry=retry_if_exception_type(failures),
        wait=wait_exponential(multiplier=PAUSE_S, max=pause_max_s),
        before_sleep=said,
    )
