"""Requests a quorum from the Lighthouse, and waits for it.

torchft's Manager sends the request and configures the group. This module adds a request that can be polled, the
quorum's members, and ids that stay unique across Lighthouse restarts. While it waits, a replica looks for a peer that
got ahead, which will never join this quorum.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch.distributed import TCPStore
from torchft.manager import Manager

from elastic_train import runtime
from elastic_train.diloco.common.peers import NO_PEER, PeerState
from elastic_train.diloco.engine import COLD_START_STEP, SyncFailed
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.exchange.prepared_groups import PreparedGroups
from elastic_train.exchange.store import connect_store

logger = logging.getLogger(__name__)

_STEP_BITS = 24
_STAMP_BITS = 38
"""Both together are torchft's signed 64-bit step."""

SLOW_POLL_S = 1.0
FAST_POLL_S = 0.2
"""The period after a failed attempt, in which a peer may have got ahead."""
_POLL_S = 0.1
_WAIT, _GO, _CATCH_UP, _GIVE_UP = range(4)


_FIRST_PAUSE_S = 0.002
_LONG_PAUSE_S = 0.05
_PAUSE_PER_MEMBER_S = 0.001
"""All members poll one store, which so gets at most a thousand requests a second."""

_GROUP_KEY = re.compile(r"(?:present|torchft)/([0-9]+)/")
"""The start of a key that ``await_members`` or a library has set for one group."""
_LAST_GROUP = "last_group"

_NAMED_IDS = 4
_ID_CHARACTERS = 80


def replica_name(slot: int) -> str:
    """Return the part of torchft's replica id before its colon."""
    return f"replica_{slot}"


class QuorumFailed(RuntimeError):
    """The quorum request or the group's set-up failed. The caller must request another quorum."""


class StrangerInQuorum(QuorumFailed):
    """The quorum has a member that is not of this run.

    The replicas cannot leave it out: the Lighthouse has counted it, and may have chosen its store and its step.
    """

    def __init__(self, *replica_ids: str) -> None:
        # The ids are a stranger's text.
        named = ", ".join(ascii(replica_id[:_ID_CHARACTERS]) for replica_id in replica_ids[:_NAMED_IDS])
        super().__init__(
            f"the sync includes {named}, which this run did not start: stop that client, or give this run a "
            "lighthouse.address of its own"
        )


@dataclass(frozen=True, kw_only=True)
class Quorum:
    """A quorum as one rank sees it."""

    key: int
    """Unique over restarts of the Lighthouse, the same on all members."""
    number: int
    """The Lighthouse's number for this quorum."""
    replica_ids: tuple[str, ...]
    """torchft's ids of the members, which stay the same over incarnations, in the order of the group's ranks."""
    rank: int
    """This replica's index in ``replica_ids``."""


Rendezvous = Callable[[Quorum, str], None]
"""Called with a quorum and its store's address before a new group is set up; raises if that cannot succeed."""


class _Membership(NamedTuple):
    """The Lighthouse's number for a quorum, and its members."""

    number: int
    replica_ids: tuple[str, ...]


class UniqueQuorumClient:
    """Wraps torchft's ManagerClient: makes quorum ids unique, and keeps the last response.

    Either all members must keep their process group, or all must rebuild it. torchft rebuilds it when the quorum's id
    changes, but the Lighthouse's number cannot serve as that id:

    1. Replicas 0 and 1 share a group under number 1.
    2. Replica 1 and the Lighthouse restart. The replica keeps its id, and the Lighthouse counts from 1 again.
    3. The next quorum has the same number and the same members. Replica 0 would keep its dead group, while replica 1
       waits for it to set up a new one.

    So a member *stamps* its request, unless all members committed its last attempt in an intact group. The stamp is a
    random number above the bits of the outer step, because the Lighthouse tells every member the greatest step. All
    hash that into the same new key, which torchft gets as the id. The Lighthouse's page shows such steps as very large.

    Without any stamp, a member rebuilds its group if the quorum differs from its last, or if it is behind. Then all do:
    if replica 2 has missed a commit of replicas 0 and 1, it is behind, and a quorum of all three is new to those two.
    """

    def __init__(
        self,
        client: Any,
        rendezvous: Rendezvous | None = None,
        *,
        draw: Callable[[], int] = lambda: runtime.chance.getrandbits(_STAMP_BITS) | 1,
    ) -> None:
        """
        Args:
            draw: returns a new positive stamp of at most 38 bits.
        """
        self._client = client
        self._rendezvous = rendezvous
        self._draw = draw
        self._key = 0
        self._membership: _Membership | None = None
        self._stamp = 0
        self.quorum: Quorum | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def stamp(self, broken: bool) -> None:
        """Set whether the next request forces a new group, even with the same members."""
        self._stamp = self._draw() if broken else 0

    def _quorum(self, **request: Any) -> Any:
        step, stamp = request["step"], self._stamp
        # A commit failure makes the Lighthouse increment the quorum number that users see.
        response = self._client._quorum(
            **{**request, "step": stamp << _STEP_BITS | step, "commit_failures": int(stamp > 0)}
        )
        members = tuple(response.replica_ids)
        membership = _Membership(response.quorum_id, members)
        before = self._key
        if membership != self._membership or response.max_step > step:
            # A plain tuple keeps the names of the class and its fields out of the key.
            text = repr((tuple(membership), response.max_step)).encode()
            self._key = int.from_bytes(hashlib.blake2b(text, digest_size=7).digest(), "big")
            self._membership = membership
        self.quorum = Quorum(key=self._key, number=response.quorum_id, replica_ids=members, rank=response.replica_rank)
        if self._key != before and self._rendezvous is not None:
            self._rendezvous(self.quorum, response.store_address)
        response.quorum_id = self._key
        response.max_step &= (1 << _STEP_BITS) - 1
        return response


class QuorumRequest:
    """The quorum requests of one rank. All ranks of a replica send them together."""

    def __init__(
        self, manager: Manager, rendezvous: Rendezvous | None = None, on_shutdown: Callable[[], None] = lambda: None
    ) -> None:
        """``manager`` is in asynchronous quorum mode and has no state functions, so it never heals."""
        self._manager = manager
        self._client = UniqueQuorumClient(manager._client, rendezvous)
        self._on_shutdown = on_shutdown
        manager._client = self._client
        self._request: runtime.Future[None] | None = None
        # The others may have had this replica's last incarnation in their group, under the same id.
        self.rebuild_group(broken=True)

    @property
    def pending(self) -> bool:
        """Whether a request was sent, and its quorum not taken yet."""
        return self._request is not None

    @property
    def is_answered(self) -> bool:
        """Whether the pending request was answered, or failed."""
        return self._request is not None and self._request.done()

    def send(self, outer_step: int) -> None:
        """Request a quorum at ``outer_step`` without waiting, unless a request is pending."""
        self._manager.load_state_dict({"step": outer_step + COLD_START_STEP, "batches_committed": 0})
        if self._request is None:
            self._manager.start_quorum(allow_heal=False)
            self._request = self._manager._quorum_future

    def wait(self, timeout_s: float) -> bool:
        """Wait for the response. Return False on timeout, and True if it has arrived or was already taken."""
        request = self._request
        return request is None or bool(runtime.wait([request], timeout=timeout_s).done)

    def take(self) -> Quorum:
        """Return the pending request's quorum, with its group ready.

        Raises:
            QuorumFailed: the request failed, or the group could not be set up.
        """
        request, self._request = self._request, None
        assert request is not None, "no request was sent"
        error = request.exception()
        if error is not None:
            # torchft would raise it again in every later request.
            self._manager._quorum_future = None
            raise QuorumFailed(f"the replicas did not meet: {error}") from error
        setup_error = self._manager.errored()
        if setup_error is not None:
            raise QuorumFailed(f"the group of the replicas was not set up: {setup_error.original_exception}")
        assert self._client.quorum is not None
        return self._client.quorum

    def rebuild_group(self, broken: bool) -> None:
        """Set whether the next quorum must rebuild its group, even with the same members.

        It must, unless all members committed the last attempt in an intact group, and this replica is still there.
        """
        self._client.stamp(broken)

    def abandon(self, abort_group: Callable[[], None]) -> None:
        """Abort the group of the pending request once it is set up. Its other members would wait for this one."""
        assert self._request is not None, "no request was sent"
        self._request.add_done_callback(lambda _: abort_group())

    def shutdown(self) -> None:
        """Leave the quorum and stop sending heartbeats."""
        self._manager.shutdown(wait=False)
        self._on_shutdown()


class QuorumNumbering:
    """Numbers quorums for display: the Lighthouse's number, plus the highest seen before each of its restarts."""

    def __init__(self, base: int = 0) -> None:
        self.base = base
        self._last = 0
        self._key = 0

    def record(self, quorum: Quorum) -> None:
        """Record a quorum. A lower number, or the same one for another group, indicates a Lighthouse restart."""
        is_another_group = quorum.number == self._last and self._key not in (0, quorum.key)
        if quorum.number < self._last or is_another_group:
            self.base += self._last
        self._last, self._key = quorum.number, quorum.key

    def agree(self, bases: Sequence[int]) -> int:
        """Adopt the highest base among the members, and return the display number."""
        self.base = max(bases)
        return self.base + self._last

    def to_list(self) -> list[int]:
        return [self.base, self._last, self._key]

    def load(self, values: Sequence[int]) -> None:
        """Load a peer's ``to_list``."""
        self.base, self._last, self._key = values


class QuorumPoll(NamedTuple):
    """The state of a request for a quorum, as all ranks see it."""

    has_quorum: bool
    peer_ahead: PeerState | None


class QuorumWaiter:
    """Waits for the quorum, or for a peer that is ahead. Rank 0 polls and broadcasts the result."""

    def __init__(
        self,
        replica_group: ReplicaGroup,
        find_ahead: Callable[[], PeerState | None],
        on_wait: Callable[[], None] = lambda: None,
    ) -> None:
        """
        Args:
            find_ahead: finds a peer that is ahead; it may take a while, and is called in a thread.
            on_wait: called several times a second while this rank waits.
        """
        self._replica_group = replica_group
        self._find_ahead = find_ahead
        self._on_wait = on_wait
        self._poller: PeerPoller | None = None

    def start(self, period_s: float) -> None:
        """Look for a peer that is ahead every ``period_s``, and discard earlier results."""
        self.stop()
        if self._replica_group.rank == 0:
            self._poller = PeerPoller(self._find_ahead, period_s)

    def stop(self) -> None:
        if self._poller is not None:
            self._poller.stop()
            self._poller = None

    def poll(self, request: QuorumRequest, outer_step: int) -> QuorumPoll:
        """Return at once whether rank 0 has the quorum, and any peer that is ahead."""
        peer_ahead = self._peer_ahead(outer_step)
        has_quorum, *peer_ints = self._replica_group.broadcast(
            [int(request.is_answered), *(peer_ahead or NO_PEER).to_ints()]
        ).wait()
        ahead = PeerState.from_ints(peer_ints)
        return QuorumPoll(bool(has_quorum), ahead if ahead.outer_step > outer_step else None)

    def wait(self, request: QuorumRequest, outer_step: int, deadline: float) -> PeerState | None:
        """Wait until rank 0 has the quorum (return None) or finds a peer that is ahead (return the peer).

        Raises:
            SyncFailed: neither came before ``deadline`` (seconds of the monotonic clock).
        """
        while True:
            message = [_WAIT, *NO_PEER.to_ints()]
            if self._replica_group.rank == 0:
                peer_ahead = self._peer_ahead(outer_step)
                if request.wait(_POLL_S):
                    message[0] = _GO
                elif peer_ahead is not None:
                    message = [_CATCH_UP, *peer_ahead.to_ints()]
                elif runtime.monotonic() > deadline:
                    message[0] = _GIVE_UP
            decision, *peer_ints = self._replica_group.broadcast(message).wait()
            if decision == _GIVE_UP:
                raise SyncFailed("the replicas did not meet within diloco.quorum_timeout_s")
            if decision != _WAIT:
                return None if decision == _GO else PeerState.from_ints(peer_ints)
            self._on_wait()

    def hold_back(self, attempt_s: float) -> None:
        """Wait until the next attempt, which takes about ``attempt_s``, has been made without this replica.

        The Lighthouse waits for all replicas only until its oldest request is ``lighthouse.join_timeout_ms`` old. After
        that a bare majority gets a quorum at once. If an attempt takes longer, the members can miss each other forever:

        1. Replicas 0 and 1 get a quorum without replica 2. Until the guard has stopped it, replica 2's request ages.
        2. Replica 0 asks again, and at once gets a quorum with replica 2. Replica 1 asks a moment too late.
        3. Until the guard has stopped that attempt too, replica 1's request ages, and so on.

        So replica 1 does not ask in step 2 (``MemberGuard.should_hold_back``). After that attempt no old request is
        pending, and the Lighthouse waits for all three again.
        """
        deadline, pause = runtime.monotonic() + runtime.chance.uniform(2, 3) * attempt_s, runtime.Event()
        while self._replica_group.any(runtime.monotonic() < deadline):
            self._on_wait()
            pause.wait(_LONG_PAUSE_S)

    def _peer_ahead(self, outer_step: int) -> PeerState | None:
        peer_ahead = self._poller.peer_ahead if self._poller is not None else None
        return peer_ahead if peer_ahead is not None and peer_ahead.outer_step > outer_step else None


class PeerPoller:
    """Polls for a peer that is ahead, in a background thread."""

    def __init__(self, find_ahead: Callable[[], PeerState | None], period_s: float) -> None:
        self._find_ahead = find_ahead
        self._period_s = period_s
        self._stop = runtime.Event()
        self.peer_ahead: PeerState | None = None
        self._thread = runtime.Thread(target=self._run, name="peer_poller", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop polling, without waiting for a running poll."""
        self._stop.set()

    def _run(self) -> None:
        while not self._stop.wait(self._period_s):
            try:
                self.peer_ahead = self._find_ahead() or self.peer_ahead
            except Exception:
                logger.exception("polling for a peer that is ahead failed")


def await_members(
    quorum: Quorum,
    store_address: str,
    *,
    rank: int,
    ended: Callable[[Sequence[str]], Sequence[str]],
    timeout_s: float,
    run: str = "",
    own_store: TCPStore | None = None,
    prepared: PreparedGroups | None = None,
) -> None:
    """Wait until the same rank of every member has called, before the group is set up.

    If a member died after its request, the set-up would block a thread until its timeout and name no member.

    The members also agree here on a prepared group. Each counts its offer before it counts itself as present, and
    reads the offers once all are present. So all read the same: either all take that group, or none does.

    Args:
        store_address: ``host:port`` of the store in which the group will be set up. A member hosts it.
        rank: of the caller, within its replica.
        ended: returns those of some replica ids whose processes are known to have ended.
        timeout_s: the longest time in which no further member calls. So a wait that makes progress never fails.
        own_store: the replica's store. Rank 0 clears it of the keys of earlier groups.
        run: the end of every member's id; empty: any, as with torchft's own ids.
        prepared: the caller's prepared groups.

    Raises:
        QuorumFailed: a member is of another run, has ended, or did not call in time.
        OSError, DistError: the store is gone.
    """
    if strangers := [member for member in quorum.replica_ids if run and member.partition(":")[2] != run]:
        raise StrangerInQuorum(*strangers)
    if own_store is not None and rank == 0:
        _forget_groups(own_store, quorum.key)
    store = connect_store(store_address, timeout_s)
    counter, agreed = f"present/{quorum.key}/{rank}", None
    offer = prepared.offer([member.partition(":")[0] for member in quorum.replica_ids]) if prepared else None
    try:
        if offer is not None:
            store.add(f"{counter}/offers/{offer}", 1)
        _check_in(quorum, store, counter, ended, timeout_s)
        if offer is not None and store.add(f"{counter}/offers/{offer}", 0) == len(quorum.replica_ids):
            logger.info("quorum %d takes the group that was prepared at %s", quorum.number, offer)
            agreed = quorum.key
    finally:
        if prepared is not None:
            prepared.agree(agreed)


def _check_in(
    quorum: Quorum, store: TCPStore, counter: str, ended: Callable[[Sequence[str]], Sequence[str]], timeout_s: float
) -> None:
    count = len(quorum.replica_ids)
    store.set(f"{counter}/{quorum.replica_ids[quorum.rank]}", "")
    pause, pause_s = runtime.Event(), _FIRST_PAUSE_S
    present, deadline = store.add(counter, 1), runtime.monotonic() + timeout_s
    while present < count:
        # Members usually arrive within milliseconds, so look for deaths only after that.
        if pause_s >= _LONG_PAUSE_S and (dead := ended(quorum.replica_ids)):
            raise QuorumFailed(f"{', '.join(dead)} ended before the group was set up")
        if runtime.monotonic() > deadline:
            missing = ", ".join(member for member in quorum.replica_ids if not store.check([f"{counter}/{member}"]))
            raise QuorumFailed(f"{missing or 'a replica'} did not come within diloco.connect_timeout_s = {timeout_s:g}")
        pause.wait(pause_s)
        pause_s = min(2 * pause_s, max(_LONG_PAUSE_S, count * _PAUSE_PER_MEMBER_S))
        if (now_present := store.add(counter, 0)) > present:
            present, deadline = now_present, runtime.monotonic() + timeout_s


def _forget_groups(store: TCPStore, key: int) -> None:
    """Delete the keys of all groups but this quorum's and the last, in which a peer may still be."""
    kept = {str(key), store.get(_LAST_GROUP).decode() if store.check([_LAST_GROUP]) else ""}
    store.set(_LAST_GROUP, str(key))
    for name in store.list_keys():
        if (group := _GROUP_KEY.match(name)) is not None and group[1] not in kept:
            store.delete_key(name)
