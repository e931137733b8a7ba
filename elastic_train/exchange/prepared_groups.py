"""Groups that connect in advance, beside the present one. A sync uses one only if all its members offer it complete.

Until then it carries no data and shares nothing with another group, so losing it costs only the usual set-up.

NCCL forbids parallel operations from two threads on one device. So in the rank's own process a prepared group only
creates its communicator. In a library process it also runs a first all-reduce.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from enum import Enum
from typing import NamedTuple

import torch

from elastic_train import runtime
from elastic_train.exchange.communicator import Collective, ExchangeError, Operation
from elastic_train.exchange.session import Session

logger = logging.getLogger(__name__)


class PreparedState(Enum):
    CONNECTING = "connecting"
    READY = "ready"
    FAILED = "failed"
    SPENT = "spent"
    """A quorum of its members has formed. That quorum uses it, or has closed it and made its own."""


class _OpenGroup(NamedTuple):
    """A group that is connecting or ready."""

    members: tuple[str, ...]
    session: Session


class PreparedGroups:
    """One rank's prepared groups, by their addresses; thread-safe."""

    def __init__(self, make_session: Callable[[str, int, int], Session]) -> None:
        """``make_session`` gets an address, a rank and the number of members."""
        self._make_session = make_session
        self._states: dict[str, PreparedState] = {}
        self._open: dict[str, _OpenGroup] = {}
        self._offered: Session | None = None
        self._agreed: int | None = None
        self._lock = runtime.Lock()

    @property
    def states(self) -> dict[str, PreparedState]:
        with self._lock:
            return dict(self._states)

    def start(self, address: str, members: Sequence[str], rank: int, on_end: Callable[[], None]) -> None:
        """Connect a group in the background.

        Args:
            address: as in ``Setup``.
            members: their names, in the order of their ranks.
            on_end: called from another thread, once it is no longer connecting.
        """
        session = self._make_session(address, rank, len(members))
        with self._lock:
            self._states[address] = PreparedState.CONNECTING
            self._open[address] = _OpenGroup(tuple(members), session)
        arguments = address, session, on_end
        runtime.Thread(target=self._connect, args=arguments, name="exchange_prepare", daemon=True).start()

    def abandon(self, address: str) -> None:
        """Close a group and forget it. One that was offered stays open for its quorum."""
        with self._lock:
            del self._states[address]
            group = self._open.pop(address, None)
        if group is not None:
            group.session.fail("the prepared group was abandoned")

    def offer(self, members: Sequence[str]) -> str | None:
        """Reserve a ready group for a quorum of these members, and return its address. Close their other groups."""
        self.agree(None)
        with self._lock:
            addresses = sorted(address for address, group in self._open.items() if group.members == tuple(members))
            chosen = next((address for address in addresses if self._states[address] is PreparedState.READY), None)
            sessions = {address: self._open.pop(address).session for address in addresses}
            self._states.update(dict.fromkeys(addresses, PreparedState.SPENT))
            self._offered = None if chosen is None else sessions.pop(chosen)
        for session in sessions.values():
            session.fail("the prepared group came too late")
        return chosen

    def agree(self, quorum_id: int | None) -> None:
        """Record the quorum all of whose members have offered the same group. None: close the offered group."""
        with self._lock:
            self._agreed = quorum_id
            refused, self._offered = (self._offered, None) if quorum_id is None else (None, self._offered)
        if refused is not None:
            refused.fail("not all replicas have the prepared group")

    def take(self, quorum_id: int) -> Session | None:
        """Hand over the group that this quorum has agreed on, if there is one."""
        with self._lock:
            session, self._offered = (self._offered, None) if quorum_id == self._agreed else (None, self._offered)
        self.agree(None)
        return session

    def _connect(self, address: str, session: Session, on_end: Callable[[], None]) -> None:
        state = PreparedState.READY
        try:
            # A library's set-up may hang without a member, so it begins only when gloo has found all.
            session.connect().wait()
            session.connect_library().wait()
            # A joiner enters a quorum as soon as it is ready, so its peers must be ready by then.
            session.start(Operation(Collective.ALL_REDUCE, torch.zeros(1)), metadata=True).wait()
        except ExchangeError as error:
            logger.info("the group at %s was not prepared: %s", address, error)
            state = PreparedState.FAILED
        with self._lock:
            if address in self._open:
                self._states[address] = state
                if state is PreparedState.FAILED:
                    del self._open[address]
        on_end()
