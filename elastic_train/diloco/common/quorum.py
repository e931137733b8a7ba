"""Asks torchft's Lighthouse for a quorum, through its public client, and sets up that quorum's group.

Rank 0 asks, and passes the answer to the other ranks through the replica's store. Each rank does its part in a thread,
so that the replica can train meanwhile. A quorum is only a proposal: the registry decides whether it commits.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, NamedTuple

from torch.distributed import TCPStore
from torchft.coordination import LighthouseClient

from elastic_train import runtime
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import connect_store
from elastic_train.lighthouse.liveness import Heartbeats
from elastic_train.lighthouse.members import Member, ReplicaIds, is_guest, own_slot, replica_name

logger = logging.getLogger(__name__)

_NEVER = timedelta(days=20)
"""The Lighthouse would keep a request that has timed out, and give the next caller a quorum with an absent member."""
_RETRY_S = 0.2
_HEARTBEAT_S = 0.1
"""torchft's own period."""

_FIRST_PAUSE_S = 0.002
_LONG_PAUSE_S = 0.05
_PAUSE_PER_MEMBER_S = 0.001
"""All members poll one store, which so gets at most a thousand requests a second."""

_GROUP_KEY = re.compile(r"(?:present|group)/([0-9]+)/")
"""The start of a key that the members or a library have set for one group."""
_LAST_GROUP = "last_group"

_NAMED_IDS = 4
_ID_CHARACTERS = 80


class QuorumFailed(RuntimeError):
    """The quorum's group was not set up. The caller must request another quorum."""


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
    """Unique, also over restarts of the Lighthouse, and the same on all members."""
    number: int
    """The Lighthouse's, which rises when the members change."""
    members: tuple[Member, ...]
    """In the order of the group's ranks."""
    rank: int
    """This replica's index in ``members``."""


class _Answer(NamedTuple):
    """The Lighthouse's answer, as JSON values. The lists have an entry for each member."""

    key: int
    number: int
    replica_ids: list[str]
    stores: list[str]
    kept_groups: list[Any]


@dataclass(frozen=True, kw_only=True)
class LighthouseSettings:
    """How a replica reaches the Lighthouse."""

    address: str
    member: Member
    token: str
    connect_timeout_s: float
    sends_heartbeats: bool
    """False if the registry sends them in its name."""


class QuorumRequest:
    """The quorum requests of one rank. All ranks of a replica call each method together, but for ``give_up``."""

    def __init__(
        self,
        settings: LighthouseSettings,
        *,
        replica_group: ReplicaGroup,
        store: TCPStore,
        group: Group,
        has_gone: Callable[[Member], bool],
        accepts: Callable[[int, Sequence[Member]], bool | None],
    ) -> None:
        """
        Args:
            store: the replica's own, which rank 0 hosts.
            has_gone: whether a replica is known to have ended, or to have left.
            accepts: as ``RegistryClient.accepts_quorum``.
        """
        self.quorum: Quorum | None = None
        """Of the last request, as soon as it is known. Its group may not be set up."""
        self._settings = settings
        self._ids = ReplicaIds(settings.token)
        self._rank, self._ranks = replica_group.rank, replica_group.ranks
        self._store = store
        self._group = group
        self._has_gone = has_gone
        self._accepts = accepts
        self._client: Any = None
        self._receiver: TCPStore | None = None
        """The other ranks' own connection to the store, since their wait for the answer blocks it."""
        self._heartbeats: Heartbeats | None = None
        self._request: runtime.Future[Quorum] | None = None
        self._requests = 0
        self._grouped: Quorum | None = None
        """The quorum for which the group was set up."""
        self._keeps_group = False
        self._finishing = runtime.Lock()
        self._configuring = runtime.Lock()

    @property
    def pending(self) -> bool:
        """Whether a request was sent, and its quorum not taken yet."""
        return self._request is not None

    @property
    def is_answered(self) -> bool:
        """Whether the pending request has its group, or has failed."""
        return (request := self._request) is not None and request.done()

    @property
    def awaits_peers(self) -> bool:
        """Whether the pending request waits for other replicas, and not just for this one's rank 0."""
        return self.pending and not self.is_answered and (self._rank == 0 or self.quorum is not None)

    def open(self) -> bool:
        """Have the Lighthouse count this replica from now on. Return False on rank 0 if it does not answer."""
        if self._rank != 0:
            return True
        settings = self._settings
        timeout = timedelta(seconds=settings.connect_timeout_s)
        try:
            self._client = self._client or LighthouseClient(settings.address, connect_timeout=timeout)
            self._client.heartbeat(self._own_id, timeout)
        except (RuntimeError, TimeoutError) as error:
            logger.debug("the Lighthouse does not answer: %s", error)
            runtime.Event().wait(_RETRY_S)
            return False
        if settings.sends_heartbeats:
            self._heartbeats = Heartbeats(self._client, lambda: [self._own_id], _HEARTBEAT_S)
        return True

    def rename(self, member: Member) -> None:
        """Send heartbeats and requests in another name. No request must be pending."""
        self._settings = replace(self._settings, member=member)

    def close(self) -> None:
        """Stop the heartbeats, and give a pending request up. It cannot be taken back at the Lighthouse."""
        if self._heartbeats is not None:
            self._heartbeats.close()
        if self._request is not None:
            self.give_up("this replica has left the sync")
            # The request's thread may block this connection for good.
            self._request = self._receiver = None

    def send(self, outer_step: int) -> None:
        """Request a quorum without waiting, unless a request is pending. The Lighthouse's page shows ``outer_step``."""
        if self._request is not None:
            return
        kept_group = self._grouped.key if self._grouped is not None and self._keeps_group else None
        self.quorum, self._request, self._keeps_group = None, runtime.Future(), False
        self._requests += 1
        arguments = self._request, self._requests, outer_step, kept_group
        runtime.Thread(target=self._meet, args=arguments, name="quorum", daemon=True).start()

    def keep_group(self) -> None:
        """Offer the present group to the next quorum, which uses it only if the same members all offer it."""
        self._keeps_group = True

    def wait(self, timeout_s: float) -> bool:
        """Wait for the response. Return False on timeout, and True if it has arrived or was already taken."""
        request = self._request
        return request is None or bool(runtime.wait([request], timeout=timeout_s).done)

    def take(self) -> Quorum:
        """Return the pending request's quorum, with its group ready. Raises QuorumFailed."""
        request, self._request = self._request, None
        assert request is not None, "no request was sent"
        return request.result()

    def give_up(self, reason: str) -> None:
        """End the set-up or the running operation of the present quorum. Any thread may call it."""
        if (request := self._request) is not None:
            self._finish(request, QuorumFailed(reason))
        self._group.abort(reason)

    @property
    def _own_id(self) -> str:
        return self._ids.of(self._settings.member)

    def _meet(self, request: runtime.Future[Quorum], number: int, outer_step: int, kept_group: int | None) -> None:
        try:
            answer = self._ask(request, number, outer_step, kept_group) if self._rank == 0 else self._receive(number)
            if request.done():
                return
            members = self._members_of(answer)
            if len(members) < len(answer.replica_ids):
                raise StrangerInQuorum(*(name for name in answer.replica_ids if self._ids.member(name) is None))
            rank = members.index(self._settings.member)
            quorum = self.quorum = Quorum(key=answer.key, number=answer.number, members=members, rank=rank)
            grouped = self._grouped
            if grouped is None or grouped.members != members or any(key != grouped.key for key in answer.kept_groups):
                self._set_up(request, quorum, answer.stores[self._rank % len(members)])
            self._finish(request, quorum)
        except Exception as error:
            self._finish(request, QuorumFailed(f"the group of the replicas was not set up: {error}"))

    def _finish(self, request: runtime.Future[Quorum], result: Quorum | QuorumFailed) -> None:
        with self._finishing:
            if request.done():
                return
            if isinstance(result, Quorum):
                request.set_result(result)
            else:
                request.set_exception(result)

    def _ask(self, request: runtime.Future[Quorum], number: int, outer_step: int, kept_group: int | None) -> _Answer:
        """Ask until there is a quorum that the registry accepts, also across restarts of both, and pass it on."""
        answer = None
        while not request.done():
            answer = answer or self._ask_lighthouse(outer_step, kept_group)
            is_accepted = answer is not None and self._accepts(answer.key, self._members_of(answer))
            if answer is not None and is_accepted:
                if self._ranks > 1:
                    self._store.set(f"quorum/{number}", json.dumps(answer))
                    self._store.delete_key(f"quorum/{number - 2}")
                return answer
            # Without the registry's answer, the other members may be waiting in this quorum.
            answer = answer if is_accepted is None else None
            runtime.Event().wait(_RETRY_S)
        raise QuorumFailed("the request was given up")

    def _ask_lighthouse(self, outer_step: int, kept_group: int | None) -> _Answer | None:
        try:
            formed = self._client.quorum(
                replica_id=self._own_id,
                timeout=_NEVER,
                store_address=f"{self._store.host}:{self._store.port}",
                step=outer_step,
                world_size=self._ranks,
                data=None if kept_group is None else {"group": kept_group},
            )
        except (RuntimeError, TimeoutError) as error:
            logger.debug("the request for a quorum failed: %s", error)
            return None
        created, members = formed.created, formed.participants
        name = f"{formed.quorum_id} {created.seconds} {created.nanos}".encode()
        return _Answer(
            key=int.from_bytes(hashlib.blake2b(name, digest_size=7).digest(), "big"),
            number=formed.quorum_id,
            replica_ids=[member.replica_id for member in members],
            stores=[member.store_address for member in members],
            kept_groups=[(member.data or {}).get("group") for member in members],
        )

    def _members_of(self, answer: _Answer) -> tuple[Member, ...]:
        return tuple(filter(None, map(self._ids.member, answer.replica_ids)))

    def _receive(self, number: int) -> _Answer:
        if self._receiver is None:
            self._receiver = connect_store(f"{self._store.host}:{self._store.port}", _NEVER.total_seconds())
        return _Answer(*json.loads(self._receiver.get(f"quorum/{number}")))

    def _set_up(self, request: runtime.Future[Quorum], quorum: Quorum, store_address: str) -> None:
        """Wait until the same rank of every member has come, and connect to them.

        If a member died after its request, the set-up would block a thread until its timeout and name no member.

        The members also agree here on a prepared group. Each counts its offer before it counts itself as present, and
        reads the offers once all are present. So all read the same: either all take that group, or none does.
        """
        prepared, slots = self._group.prepared, [member.slot for member in quorum.members]
        offer, counter = prepared.offer([replica_name(slot) for slot in slots]), f"present/{quorum.key}/{self._rank}"
        if self._rank == 0:
            _forget_groups(self._store, quorum.key)
        store = connect_store(store_address, self._settings.connect_timeout_s)
        if offer is not None:
            store.add(f"{counter}/offers/{offer}", 1)
        self._check_in(request, quorum, store, counter)
        is_agreed = offer is not None and store.add(f"{counter}/offers/{offer}", 0) == len(slots)
        if is_agreed:
            logger.info("quorum %d takes the group that was prepared at %s", quorum.number, offer)
        with self._configuring:
            # A set-up that was given up must not replace the next one's group.
            if not request.done():
                self._grouped = quorum
                prepared.agree(quorum.key if is_agreed else None)
                address = f"{store_address}/group/{quorum.key}/{self._rank}"
                self._group.configure(address, "", quorum.rank, len(slots), quorum.key, global_ranks=slots)

    def _check_in(self, request: runtime.Future[Quorum], quorum: Quorum, store: TCPStore, counter: str) -> None:
        """The timeout is the longest time in which no further member comes. So a wait with progress never fails."""
        count, timeout_s = len(quorum.members), self._settings.connect_timeout_s
        store.set(f"{counter}/{self._settings.member.slot}", "")
        present, deadline, pause_s = store.add(counter, 1), runtime.monotonic() + timeout_s, _FIRST_PAUSE_S
        while present < count and not request.done():
            if gone := [member.slot for member in quorum.members if self._has_gone(member)]:
                raise QuorumFailed(f"{name_replicas(gone)} ended first")
            if runtime.monotonic() > deadline:
                missing = [slot for slot, _ in quorum.members if not store.check([f"{counter}/{slot}"])]
                raise QuorumFailed(
                    f"{name_replicas(missing)} did not come within diloco.connect_timeout_s = {timeout_s:g}"
                )
            runtime.Event().wait(pause_s)
            pause_s = min(2 * pause_s, max(_LONG_PAUSE_S, count * _PAUSE_PER_MEMBER_S))
            if (now_present := store.add(counter, 0)) > present:
                present, deadline = now_present, runtime.monotonic() + timeout_s


class QuorumNumbering:
    """Numbers quorums for display: the Lighthouse's number, plus the highest seen before each of its restarts."""

    def __init__(self, base: int = 0, least_base: Callable[[], int] = lambda: 0) -> None:
        """``least_base`` returns ``RegistryStart.quorums_before``."""
        self.base = base
        self._least_base = least_base
        self._last = 0
        self._members = 0

    def record(self, quorum: Quorum) -> None:
        """Record a quorum. A lower number, or the same one for other members, indicates a Lighthouse restart."""
        members = hash(quorum.members)
        if quorum.number < self._last or (quorum.number == self._last and members != self._members):
            self.base += self._last
        self.base, self._last, self._members = max(self.base, self._least_base()), quorum.number, members

    def agree(self, bases: Sequence[int]) -> int:
        """Adopt the highest base among the members, and return the display number."""
        self.base = max(bases)
        return self.base + self._last

    def to_list(self) -> list[int]:
        return [self.base, self._last, self._members]

    def load(self, values: Sequence[int]) -> None:
        """Load a peer's ``to_list``."""
        self.base, self._last, self._members = values


def name_replicas(slots: Sequence[int]) -> str:
    """Return "replica 1" or "replicas 1, 2", for a message."""
    names = (f"{own_slot(slot)}'s successor" if is_guest(slot) else str(slot) for slot in sorted(slots))
    return f"replica{'s' * (len(slots) > 1)} {', '.join(names)}" if slots else "a replica"


def _forget_groups(store: TCPStore, key: int) -> None:
    """Delete the keys of all groups but this quorum's and the last, in which a peer may still be."""
    kept = {str(key), store.get(_LAST_GROUP).decode() if store.check([_LAST_GROUP]) else ""}
    store.set(_LAST_GROUP, str(key))
    for name in store.list_keys():
        if (group := _GROUP_KEY.match(name)) is not None and group[1] not in kept:
            store.delete_key(name)
