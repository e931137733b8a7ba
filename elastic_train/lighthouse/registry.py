"""The registry: the incarnation in each slot, its ranks' addresses, ended incarnations, and available donors.

The Lighthouse sees only heartbeats. They give no addresses, no states, and no proof that a process is gone. Ranks
report addresses and states here; the process that observes an end reports it. Nothing is stored on disk: a restarted
registry gets the controller's copy, and clients resend the rest.
"""

from __future__ import annotations

from dataclasses import replace
from http import HTTPStatus
from typing import Any, NamedTuple, TypeGuard

from elastic_train import runtime
from elastic_train.clock import Clock, SystemClock
from elastic_train.event_types import REPLICA_LIMIT
from elastic_train.lighthouse.donor_choice import DonorRequest, HeldState, Holder, Leases, choose_donors
from elastic_train.lighthouse.grace_window import GraceWindow
from elastic_train.lighthouse.members import (
    INT64,
    TEXT_LIMIT,
    Changes,
    DonorList,
    ListedDonor,
    Member,
    Membership,
    PeerEntry,
    Readiness,
    ReplicaProgress,
)
from elastic_train.lighthouse.registry_link import LINK_ROUTE
from elastic_train.lighthouse.registry_link_server import LinkServer
from elastic_train.lighthouse.versioned_state import VersionedState
from elastic_train.net.http_client import RequestRefused
from elastic_train.net.http_server import BadRequest, HttpRequest, TokenServer
from elastic_train.net.tls import Tls

_STATES_SERVED = 2
"""Outer steps that a replica serves at once."""
_POSTS = (
    "/register", "/suspect", "/ended", "/retired", "/held", "/taken", "/heartbeat", "/progress", "/readiness",
    "/donors",
)  # fmt: skip


class IncarnationEnded(ValueError):
    """A dead incarnation tried to register, to offer a state or to request one."""


class _Heartbeat(NamedTuple):
    incarnation: int
    replica_id: str
    """torchft's id."""
    valid_until: float


class Registry:
    """The registry's state; thread-safe."""

    def __init__(self, clock: Clock | None = None, membership: Membership | None = None) -> None:
        """
        Args:
            clock: times leases and heartbeats.
            membership: the initial membership; None: empty.
        """
        self._clock = clock or SystemClock()
        self.state = VersionedState(membership)
        self._holders: dict[int, Holder] = {}
        self._leases = Leases()
        self._heartbeats: dict[int, _Heartbeat] = {}
        """By slot."""
        self._lock = runtime.Lock()

    @property
    def membership(self) -> Membership:
        return self.state.membership

    def register(self, slot: int, entry: PeerEntry) -> None:
        """Put a replica into its slot, replacing an older incarnation.

        Raises:
            IncarnationEnded: it has ended, or a newer one has replaced it.
        """
        with self._lock:
            self._check_not_ended(slot, entry.incarnation)
            self._add(Membership(peers={slot: entry}))

    def record_ended(self, slot: int, incarnation: int) -> None:
        """Record that no process of an incarnation is left, nor of one before it."""
        with self._lock:
            self._add(Membership(ended={slot: incarnation}))

    def record_suspect(self, slot: int, incarnation: int) -> None:
        """Record that an incarnation has failed, and that its data may be the cause."""
        with self._lock:
            self._add(Membership(suspects={slot: incarnation}))

    def record_heartbeat(self, slot: int, incarnation: int, replica_id: str, valid_ms: int) -> None:
        """Count a replica as alive for ``valid_ms`` from now, unless its end is reported."""
        with self._lock:
            if not self.membership.is_dead(slot, incarnation):
                self._heartbeats[slot] = _Heartbeat(incarnation, replica_id, self._clock.monotonic() + valid_ms / 1000)

    def alive(self, window: GraceWindow | None = None) -> list[str]:
        """Return torchft's ids of the replicas that count as alive; with a ``window``, of those that it awaits."""
        with self._lock:
            now = self._clock.monotonic()
            living = {
                slot: heartbeat.replica_id
                for slot, heartbeat in self._heartbeats.items()
                if now < heartbeat.valid_until and not self.membership.is_dead(slot, heartbeat.incarnation)
            }
        return [living[slot] for slot in (window.awaited(living, self.state.progress, now) if window else living)]

    def record_retired(self, slot: int) -> None:
        """Record that a replica is permanently retired."""
        with self._lock:
            if slot not in self.membership.retired:
                self._add(Membership(retired=(*self.membership.retired, slot)))

    def record_progress(self, slot: int, progress: ReplicaProgress) -> None:
        """Record how far a replica is, unless it has ended."""
        self.state.apply(Changes(progress={slot: progress}))

    def record_readiness(self, slot: int, readiness: Readiness) -> None:
        """Record a replica's stage and plans, unless a later report has come."""
        self.state.apply(Changes(readiness={slot: readiness}))

    def record_state(self, slot: int, incarnation: int, state: HeldState, *, host: str, load: int) -> None:
        """Record that a replica serves a state, as the newest of its last two.

        Args:
            host: where it runs.
            load: joiners that it serves now.

        Raises:
            IncarnationEnded: it has ended, or a newer one has replaced it.
        """
        with self._lock:
            self._check_not_ended(slot, incarnation)
            # A replica that serves a state is no longer fetching one.
            self._leases.end(Member(slot, incarnation))
            holder = self._holders.get(slot)
            held: tuple[HeldState, ...] = ()
            if holder is not None and holder.incarnation == incarnation:
                held = tuple(older for older in holder.held if older.outer_step != state.outer_step)
            self._holders[slot] = Holder(
                slot=slot, incarnation=incarnation, host=host, held=(*held, state)[-_STATES_SERVED:], load=load
            )

    def assign_donors(self, request: DonorRequest) -> DonorList:
        """Choose donors for a joiner, which count as busy with it from now on.

        Raises:
            IncarnationEnded: the joiner has ended, or a newer one has replaced it.
        """
        with self._lock:
            self._check_not_ended(request.slot, request.incarnation)
            if not request.replaces:
                # The joiner is done with its earlier donors, so it no longer adds to their load.
                self._leases.end(request.member)
            choice = choose_donors(request, self._living())
            if choice is None:
                return DonorList()
            self._leases.grant(request.member, (donor.member for donor in choice.donors), self._clock.monotonic())
            return DonorList(
                outer_step=choice.state.outer_step,
                state_hash=choice.state.state_hash,
                donors=tuple(
                    ListedDonor(
                        slot=donor.slot,
                        incarnation=donor.incarnation,
                        addresses=self.membership.peers[donor.slot].addresses,
                    )
                    for donor in choice.donors
                ),
            )

    def release_donors(self, slot: int, incarnation: int) -> None:
        """Record that a joiner no longer needs its donors."""
        with self._lock:
            self._leases.end(Member(slot, incarnation))

    def _add(self, update: Membership) -> None:
        self.state.apply(Changes(membership=update))

    def _check_not_ended(self, slot: int, incarnation: int) -> None:
        if self.membership.is_dead(slot, incarnation):
            raise IncarnationEnded(f"incarnation {incarnation} of replica {slot} has ended")

    def _living(self) -> list[Holder]:
        """Return the registered holders, with leases included in their load."""
        leases = self._leases.load(self.membership.is_dead, self._clock.monotonic())
        return [
            # A running transfer appears in both counts.
            replace(holder, load=max(holder.load, leases.get(holder.member, 0)))
            for slot, holder in self._holders.items()
            if slot in self.membership.peers and self.membership.peers[slot].incarnation == holder.incarnation
        ]


class RegistryServer:
    """Serves a registry over HTTP, and over the links that ``GET /link`` opens (``registry_link``).

    ``GET /roll`` and ``POST /register``, ``/ended``, ``/retired``, ``/held`` and ``/taken`` return the membership.
    ``POST /donors`` returns the chosen donors. ``POST /heartbeat``, ``/progress``, ``/readiness`` and ``/suspect``
    return an empty object.
    """

    def __init__(
        self,
        host: str,
        port: int,
        token: str,
        *,
        clock: Clock | None = None,
        tls: Tls | None = None,
        membership: Membership | None = None,
    ) -> None:
        """
        Args:
            port: 0: any that is free.
            clock: as for ``Registry``, as well as ``membership``.
            tls: None: in plain text.

        Raises:
            OSError: it cannot listen there.
            ValueError: the token is empty.
        """
        self._registry = Registry(clock, membership)
        self._links = LinkServer(self._registry.state, self._answer)
        try:
            self._server = TokenServer(host, port, token, self._respond, tls=tls)
        except (OSError, ValueError):
            self._links.close()
            raise

    @property
    def url(self) -> str:
        """``http://host:port``; with ``tls``: ``https://host:port``."""
        return self._server.address

    def alive(self, window: GraceWindow | None = None) -> list[str]:
        """As ``Registry.alive``."""
        return self._registry.alive(window)

    def close(self) -> None:
        """Stop listening. Idempotent."""
        self._server.close()
        self._links.close()

    def _respond(self, request: HttpRequest) -> None:
        match request.method, request.path:
            case "GET", path if path == LINK_ROUTE:
                self._links.adopt(request.upgrade())
            case "GET", "/roll":
                request.answer(self._registry.membership.to_json())
            case "POST", path if path in _POSTS:
                try:
                    answer = self._dispatch(path, request.read_json())
                except IncarnationEnded as error:
                    request.refuse(HTTPStatus.CONFLICT, str(error))
                else:
                    request.answer(self._registry.membership.to_json() if answer is None else answer)
            case method, path:
                request.refuse(HTTPStatus.NOT_FOUND, f"there is no {method} {path}")

    def _answer(self, target: str, body: Any) -> runtime.Future[Any]:
        """Answer a link's call. It has the membership already."""
        future: runtime.Future[Any] = runtime.Future()
        try:
            future.set_result(None if target == "/roll" else self._dispatch(target, body))
        except (IncarnationEnded, BadRequest) as error:
            status = HTTPStatus.BAD_REQUEST if isinstance(error, BadRequest) else HTTPStatus.CONFLICT
            future.set_exception(RequestRefused(f"{status.value} {error}"))
        return future

    def _dispatch(self, target: str, value: Any) -> dict[str, Any] | None:
        """Return the answer; None: it is the membership. Raises BadRequest and IncarnationEnded."""
        body = _object(value)
        match target:
            case "/register":
                self._register(body)
            case "/ended":
                self._registry.record_ended(*_member(body))
            case "/suspect":
                self._registry.record_suspect(*_member(body))
                return {}
            case "/retired":
                self._registry.record_retired(_slot(body))
            case "/held":
                self._record_state(body)
            case "/taken":
                self._registry.release_donors(*_member(body))
            case "/heartbeat":
                self._registry.record_heartbeat(*_member(body), _text(body, "id"), _number(body, "valid_ms"))
                return {}
            case "/progress":
                self._registry.record_progress(_slot(body), _progress(body))
                return {}
            case "/readiness":
                self._registry.record_readiness(_slot(body), _readiness(body))
                return {}
            case "/donors":
                return self._registry.assign_donors(_donor_request(body)).to_json()
            case _:
                raise BadRequest(f"there is no {target!a:.80}")
        return None

    def _register(self, body: dict[str, Any]) -> None:
        slot, incarnation = _member(body)
        addresses = body.get("addresses")
        if not isinstance(addresses, list) or not addresses or not all(map(_is_text, addresses)):
            raise BadRequest(f"addresses must be a list of strings, at least one, of at most {TEXT_LIMIT} characters")
        self._registry.register(slot, PeerEntry(incarnation=incarnation, addresses=tuple(addresses)))

    def _record_state(self, body: dict[str, Any]) -> None:
        state_hash = body.get("state_hash")
        if type(state_hash) is not int or not -INT64 <= state_hash < INT64:
            raise BadRequest("state_hash must be a signed 64-bit number")
        state = HeldState(outer_step=_number(body, "outer_step"), state_hash=state_hash)
        self._registry.record_state(*_member(body), state, host=_text(body, "host"), load=_number(body, "load"))


def _object(body: Any) -> dict[str, Any]:
    """Return a request's JSON object. This and the parsers below raise BadRequest."""
    if not isinstance(body, dict):
        raise BadRequest("the body must be a JSON object")
    return body


def _progress(body: dict[str, Any]) -> ReplicaProgress:
    at_sync, left = body.get("at_sync"), body.get("left")
    if not isinstance(at_sync, bool) or not isinstance(left, bool):
        raise BadRequest("at_sync and left must be true or false")
    voters = _number(body, "voters") if "voters" in body else 0
    return ReplicaProgress(_number(body, "incarnation"), _number(body, "outer_step", least=-1), at_sync, left, voters)


def _readiness(body: dict[str, Any]) -> Readiness:
    try:
        return Readiness.from_json(body)
    except ValueError as error:
        raise BadRequest(str(error)) from error


def _donor_request(body: dict[str, Any]) -> DonorRequest:
    slot, incarnation = _member(body)
    among, avoid = body.get("among"), body.get("avoid")
    if among is not None and not (isinstance(among, list) and all(type(slot) is int for slot in among)):
        raise BadRequest("among must be a list of slots, or null")
    if not isinstance(avoid, list) or not all(_is_member(member) for member in avoid):
        raise BadRequest("avoid must be a list of pairs, each a slot and an incarnation")
    return DonorRequest(
        slot=slot,
        incarnation=incarnation,
        host=_text(body, "host"),
        at_least=_number(body, "at_least"),
        at_most=None if body.get("at_most") is None else _number(body, "at_most"),
        count=_number(body, "count", least=1),
        among=None if among is None else frozenset(among),
        avoid=frozenset(Member(slot, incarnation) for slot, incarnation in avoid),
    )


def _member(body: dict[str, Any]) -> Member:
    return Member(_slot(body), _number(body, "incarnation"))


def _slot(body: dict[str, Any]) -> int:
    return _number(body, "slot", below=REPLICA_LIMIT)


def _is_member(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2 and all(type(part) is int for part in value)


def _number(body: dict[str, Any], name: str, *, least: int = 0, below: int = INT64) -> int:
    value = body.get(name)
    if type(value) is not int or not least <= value < below:
        raise BadRequest(f"{name} must be a whole number, {least} or more and below {below}")
    return value


def _text(body: dict[str, Any], name: str) -> str:
    value = body.get(name)
    if not _is_text(value):
        raise BadRequest(f"{name} must be a string of at most {TEXT_LIMIT} printable characters")
    return value


def _is_text(value: Any) -> TypeGuard[str]:
    return isinstance(value, str) and len(value) <= TEXT_LIMIT and value.isprintable()
