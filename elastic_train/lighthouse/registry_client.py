"""The registry's client, with a local copy of the membership.

Training must not depend on the registry. During an outage the local copy stays valid: dead incarnations stay dead, and
a stale address is just an unreachable peer. The client resends what a restarted registry lacks.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from elastic_train.clock import Clock, SystemClock
from elastic_train.lighthouse.members import DonorList, Membership, PeerEntry
from elastic_train.peer_ckpt.http_client import RequestFailed, RequestRefused, request_json
from elastic_train.peer_ckpt.tls import Tls

logger = logging.getLogger(__name__)

_REMINDER_S = 60.0

_POLL_TIMEOUT_S = 1.0
"""Timeout of requests that delay training."""
_DONORS_TIMEOUT_S = 5.0
"""Timeout of a request for donors. The fallback, polling the peers, is slower."""
_REPORT_TIMEOUT_S = 10.0
"""Timeout of reports."""


class RegistryUnreachable(RuntimeError):
    """Registration timed out, so peers cannot find this replica."""


class RegistrationRefused(RuntimeError):
    """The registry rejected this incarnation because it is recorded as ended."""


class RegistryClient:
    """One process's client of the registry; thread-safe."""

    def __init__(self, url: str, token: str, *, tls: Tls | None = None) -> None:
        """
        Args:
            url: the registry's, ``http://host:port``; with ``tls``: ``https://host:port``.
        """
        self._url = url
        self._token = token
        self._tls = tls
        self._known = Membership()
        self._registered: dict[str, Any] | None = None
        """This replica's registration, kept for resending."""
        self._outage = OutageLogger("the registry of the replicas", logger)
        self._guard = threading.Lock()

    def register(self, slot: int, incarnation: int, addresses: Sequence[str]) -> bool:
        """Register the addresses of a replica's ranks, in rank order.

        Returns:
            False if the registry did not answer.

        Raises:
            RegistrationRefused: the incarnation is recorded as ended.
        """
        body = {"slot": slot, "incarnation": incarnation, "addresses": list(addresses)}
        try:
            self._report("/register", body)
        except RequestRefused as error:
            raise RegistrationRefused(f"replica {slot} could not be registered: {error}") from error
        except RequestFailed:
            return False
        self._registered = body
        return True

    def ended(self, slot: int, incarnation: int) -> bool:
        """Report that an incarnation and all earlier ones have ended. Return False if the request failed.

        The end is recorded locally in any case, and ``refresh`` resends it.
        """
        with self._guard:
            self._known = self._known.with_end(slot, incarnation)
        try:
            self._report("/ended", {"slot": slot, "incarnation": incarnation})
        except RequestFailed as error:
            logger.debug("cannot report the end of replica %d's incarnation %d: %s", slot, incarnation, error)
            return False
        return True

    def heartbeat(self, slot: int, incarnation: int, replica_id: str, valid_ms: int) -> None:
        """Report a replica as alive for ``valid_ms``; 0: no longer alive. A lost heartbeat is not retried."""
        body = {"slot": slot, "incarnation": incarnation, "id": replica_id, "valid_ms": valid_ms}
        try:
            self._request("/heartbeat", body, timeout_s=_POLL_TIMEOUT_S)
        except RequestFailed as error:
            logger.debug("replica %d's heartbeat did not reach the registry: %s", slot, error)

    def vacant(self) -> set[int]:
        """Return the slots whose replica has ended and has no successor yet; none if the registry does not answer."""
        return set(self._known.ended) - set(self._known.peers) if self.refresh() else set()

    def retired(self, slot: int) -> bool:
        """Report that a replica is permanently retired. Return False if the request failed.

        Earlier retirements are sent first, so that a restarted registry gets the same order.
        """
        return self._report_retired((*self._known.retired, slot))

    def held(self, slot: int, incarnation: int, *, outer_step: int, state_hash: int, host: str, load: int = 0) -> None:
        """Report the newest of the two states that a replica serves. A failed report is not retried.

        Args:
            state_hash: over all its ranks, signed 64 bit.
            host: where it runs; a joiner on the same host is sent to it first.
            load: joiners that it serves now.
        """
        body = {
            "slot": slot,
            "incarnation": incarnation,
            "outer_step": outer_step,
            "state_hash": state_hash,
            "host": host,
            "load": load,
        }
        try:
            remote = self._report("/held", body, timeout_s=_POLL_TIMEOUT_S)
        except RequestFailed as error:
            logger.debug("cannot report that replica %d holds outer step %d: %s", slot, outer_step, error)
            return
        self._resend_missing(remote)

    def donors(
        self,
        slot: int,
        incarnation: int,
        host: str,
        *,
        at_least: int,
        count: int,
        at_most: int | None = None,
        among: Collection[int] | None = None,
        avoid: Collection[tuple[int, int]] = (),
    ) -> DonorList | None:
        """Request donors. They count as busy until ``taken`` or the next request.

        Args:
            host: where we run; donors on the same host are preferred.
            at_least: lowest acceptable outer step.
            count: maximum number of donors, at least 1.
            at_most: highest acceptable outer step; None: any. A donor lost mid-transfer must be replaced by one with
                the same step.
            among: slots that may be named; None: all.
            avoid: slot and incarnation of donors that have failed.

        Returns:
            The newest available outer step and its donors, best first; no donors if no peer holds such a state.
            None: the registry does not answer, or records this incarnation as ended.
        """
        body = {
            "slot": slot,
            "incarnation": incarnation,
            "host": host,
            "at_least": at_least,
            "at_most": at_most,
            "count": count,
            "among": None if among is None else sorted(among),
            "avoid": sorted(avoid),
        }
        try:
            return DonorList.from_json(self._request("/donors", body, timeout_s=_DONORS_TIMEOUT_S))
        except (RequestFailed, ValueError) as error:
            logger.debug("replica %d's request for donors failed: %s", slot, error)
            return None

    def taken(self, slot: int, incarnation: int) -> None:
        """Release this joiner's donors. If the request fails, they count as busy a while longer."""
        try:
            self._report("/taken", {"slot": slot, "incarnation": incarnation}, timeout_s=_POLL_TIMEOUT_S)
        except RequestFailed as error:
            logger.debug("cannot report that replica %d has its state: %s", slot, error)

    def refresh(self) -> bool:
        """Update the membership, and resend what the registry lacks. Return False if it does not answer."""
        try:
            self._resend_missing(self._merge(self._request("/roll", timeout_s=_POLL_TIMEOUT_S)))
        except RequestFailed as error:
            logger.debug("cannot update the membership: %s", error)
            return False
        return True

    def roll(self) -> Membership:
        """Fetch the membership. Return the local copy if the registry does not answer."""
        try:
            self._merge(self._request("/roll", timeout_s=_POLL_TIMEOUT_S))
        except RequestFailed as error:
            logger.debug("cannot update the membership: %s", error)
        return self._known

    @property
    def known(self) -> Membership:
        """The local copy of the membership; sends no request."""
        return self._known

    def peers(self) -> Mapping[int, PeerEntry]:
        """Fetch the registered replicas by slot, including this one."""
        return self.roll().peers

    def is_dead(self, slot: int, incarnation: int) -> bool:
        """Whether certainly no process of that incarnation is left."""
        return self._known.is_dead(slot, incarnation) or self.roll().is_dead(slot, incarnation)

    def _report(self, target: str, body: Mapping[str, Any], *, timeout_s: float = _REPORT_TIMEOUT_S) -> Membership:
        """Send a report and return the registry's membership. Raises RequestFailed."""
        return self._merge(self._request(target, body, timeout_s=timeout_s))

    def _request(self, target: str, body: Mapping[str, Any] | None = None, *, timeout_s: float) -> Any:
        try:
            answer = request_json(self._url, target, self._token, timeout_s=timeout_s, body=body, tls=self._tls)
        except RequestRefused as error:
            self._outage.is_over()
            logger.warning("%s", error)
            raise
        except RequestFailed as error:
            self._outage.goes_on(error)
            raise
        self._outage.is_over()
        return answer

    def _report_retired(self, slots: Sequence[int]) -> bool:
        for slot in slots:
            try:
                self._report("/retired", {"slot": slot})
            except RequestFailed as error:
                logger.debug("cannot report that replica %d is retired: %s", slot, error)
                return False
        return True

    def _resend_missing(self, remote: Membership) -> None:
        """Resend what the registry lacks: ended incarnations, this registration and retired slots."""
        known = self._known
        for slot, incarnation in known.ended.items():
            if remote.ended.get(slot, -1) < incarnation:
                self.ended(slot, incarnation)
        mine, retired = self._registered, known.retired
        if (
            mine is not None
            and mine["slot"] not in remote.peers
            and not known.is_dead(mine["slot"], mine["incarnation"])
        ):
            try:
                self.register(mine["slot"], mine["incarnation"], mine["addresses"])
            except RegistrationRefused as error:
                logger.warning("%s", error)
        if retired[: len(remote.retired)] == remote.retired:
            self._report_retired(retired[len(remote.retired) :])

    def _merge(self, answer: object) -> Membership:
        """Merge a response into the local copy, and return the response's membership. Raises RequestFailed."""
        try:
            remote = Membership.from_json(answer)
        except ValueError as error:
            raise RequestFailed(f"{self._url}: {error}") from error
        with self._guard:
            # Responses may arrive out of order, and a restarted registry has less.
            self._known = self._known.merged(remote)
        return remote


class OutageLogger:
    """Logs the start and the end of a server's outage, with occasional reminders; thread-safe.

    Several threads retry at least once a second, so a line per failure would flood the log.
    """

    def __init__(self, name: str, logger: logging.Logger, clock: Clock | None = None) -> None:
        self._name = name
        self._logger = logger
        self._clock = clock or SystemClock()
        self._since: float | None = None
        self._logged_at = 0.0
        self._guard = threading.Lock()

    def goes_on(self, error: object) -> None:
        """Record a failed request."""
        with self._guard:
            now = self._clock.monotonic()
            if self._since is None:
                self._since = self._logged_at = now
                self._logger.warning("%s does not answer; retrying: %s", self._name, error)
            elif now - self._logged_at >= _REMINDER_S:
                self._logged_at = now
                self._logger.warning("%s has not answered for %.0f s: %s", self._name, now - self._since, error)

    def is_over(self) -> None:
        """Record an answered request."""
        with self._guard:
            if self._since is not None:
                since, self._since = self._since, None
                self._logger.info("%s answers again, after %.1f s", self._name, self._clock.monotonic() - since)
