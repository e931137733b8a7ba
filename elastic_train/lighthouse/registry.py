"""The registry: the incarnation in each slot, its ranks' addresses, ended incarnations, and available donors.

The Lighthouse sees only heartbeats. They give no addresses, no states, and no proof that a process is gone. Ranks
report addresses and states here; the process that observes an end reports it. Nothing is stored on disk: a restarted
registry gets the controller's copy, and clients resend the rest.
"""

from __future__ import annotations

from dataclasses import replace
from http import HTTPStatus
from typing import Any, NamedTuple

from elastic_train import runtime
from elastic_train.clock import Clock, SystemClock
from elastic_train.lighthouse.donor_choice import DonorRequest, HeldState, Holder, Leases, choose_donors
from elastic_train.lighthouse.grace_window import GraceWindow
from elastic_train.lighthouse.members import (
    Changes,
    DonorList,
    HeartbeatReport,
    ListedDonor,
    Member,
    Membership,
    PeerEntry,
    Readiness,
    ReplicaProgress,
    Retirement,
    StateReport,
    parse,
)
from elastic_train.lighthouse.registry_link_server import LinkListener
from elastic_train.lighthouse.versioned_state import VersionedState
from elastic_train.net.http_client import RequestRefused
from elastic_train.net.tls import Tls

_STATES_SERVED = 2
"""Outer steps that a replica serves at once."""


class IncarnationEnded(ValueError):
    """A dead incarnation tried to register, to offer a state or to request one."""


class _LastHeartbeat(NamedTuple):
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
        self._heartbeats: dict[int, _LastHeartbeat] = {}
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
                valid_until = self._clock.monotonic() + valid_ms / 1000
                self._heartbeats[slot] = _LastHeartbeat(incarnation, replica_id, valid_until)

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
    """Serves a registry over the links that its clients open (``registry_link``)."""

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
        self._listener = LinkListener(host, port, token, tls, state=self._registry.state, answer=self._answer)

    @property
    def url(self) -> str:
        """``http://host:port``; with ``tls``: ``https://host:port``."""
        return self._listener.url

    def alive(self, window: GraceWindow | None = None) -> list[str]:
        """As ``Registry.alive``."""
        return self._registry.alive(window)

    def close(self) -> None:
        """Stop listening. Idempotent."""
        self._listener.close()

    def _answer(self, target: str, body: Any) -> runtime.Future[Any]:
        future: runtime.Future[Any] = runtime.Future()
        try:
            future.set_result(self._dispatch(target, body))
        except ValueError as error:
            status = HTTPStatus.CONFLICT if isinstance(error, IncarnationEnded) else HTTPStatus.BAD_REQUEST
            future.set_exception(RequestRefused(f"{status.value} {error}"))
        return future

    def _dispatch(self, target: str, body: Any) -> dict[str, Any] | None:
        """Carry out a call. Only ``/donors`` has an answer, since the link itself sends what has changed.

        Raises:
            IncarnationEnded: the caller's incarnation has ended.
            ValueError: the target is unknown, or the body is invalid.
        """
        registry = self._registry
        match target:
            case "/roll":
                # The caller only waits for the changes that precede the result.
                pass
            case "/register":
                registry.register(parse(Member, body).slot, parse(PeerEntry, body))
            case "/ended":
                registry.record_ended(*parse(Member, body))
            case "/suspect":
                registry.record_suspect(*parse(Member, body))
            case "/retired":
                registry.record_retired(parse(Retirement, body).slot)
            case "/heartbeat":
                registry.record_heartbeat(*parse(HeartbeatReport, body))
            case "/progress":
                registry.record_progress(parse(Member, body).slot, parse(ReplicaProgress, body))
            case "/readiness":
                registry.record_readiness(parse(Member, body).slot, parse(Readiness, body))
            case "/held":
                report = parse(StateReport, body)
                state = HeldState(outer_step=report.outer_step, state_hash=report.state_hash)
                registry.record_state(report.slot, report.incarnation, state, host=report.host, load=report.load)
            case "/donors":
                return registry.assign_donors(parse(DonorRequest, body)).to_json()
            case "/taken":
                registry.release_donors(*parse(Member, body))
            case _:
                raise ValueError(f"there is no {target!a:.80}")
        return None
