"""A rank's client of its peers: polls their status and fetches their snapshots."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import urlencode

import torch

from elastic_train.net.http_client import Connection, RequestFailed, request_json
from elastic_train.net.tls import Tls
from elastic_train.peer_ckpt.transfer import (
    Destination,
    Donor,
    Fetched,
    OnProgress,
    Replace,
    Transfer,
    TransferFailed,
    Unwanted,
)

__all__ = ["Allocate", "Destination", "Donor", "Fetched", "PeerClient", "TransferFailed", "Unwanted"]

logger = logging.getLogger(__name__)

Allocate = Callable[[tuple[int, ...], torch.dtype], torch.Tensor]
"""Returns a contiguous host tensor of that shape, with any content."""

_STREAMS = 2
"""Connections to a donor: while the chunks of one are checked, those of the other arrive."""
_IDLE_S = 10.0
_INT64 = 2**63


def _allocate_on_host(shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
    return torch.empty(shape, dtype=dtype)


def _no_donors(lost: Collection[Donor]) -> Sequence[Donor]:
    return ()


def _ignore_progress(received: int, total: int, by_donor: Mapping[Donor, int]) -> None:
    return


class PeerClient:
    """Client of any number of peers; thread-safe."""

    def __init__(self, token: str, *, channel_device: torch.device | None = None, tls: Tls | None = None) -> None:
        """
        Args:
            channel_device: device of the channels' tensors; None: fetch over HTTP only.
        """
        self._token = token
        self._channel_device = channel_device
        self._tls = tls

    def status(
        self, address: str, attempt: str = "", dead: Iterable[int] = (), timeout_s: float = 0.5
    ) -> dict[str, Any] | None:
        """Return the status of the peer at ``address``; None if it does not answer, which does not prove it dead.

        Args:
            attempt: the attempt to report on.
            dead: slots known to be dead in that attempt.
        """
        query = urlencode({"attempt": attempt, "dead": ",".join(map(str, sorted(dead)))})
        try:
            answer = request_json(address, f"/status?{query}", self._token, timeout_s=timeout_s, tls=self._tls)
        except RequestFailed:
            return None
        return answer if isinstance(answer, dict) else None

    def replica_status(
        self, address: str, attempt: str = "", dead: Iterable[int] = (), timeout_s: float = 0.5
    ) -> dict[str, Any] | None:
        """As ``status``, but None also if the fields that describe a replica are missing or invalid."""
        if (status := self.status(address, attempt, dead, timeout_s)) is None:
            return None
        numbers = ("incarnation", "outer_step", "state_hash")
        invalid = [
            name for name in numbers if type(status.get(name)) is not int or not -_INT64 <= status[name] < _INT64
        ]
        invalid += [name for name in ("left", "at_sync") if not isinstance(status.get(name), bool)]
        if invalid:
            logger.warning("the status of the peer at %s has no valid %s", address, invalid[0])
            return None
        return status

    def fetch(
        self,
        donors: Sequence[Donor],
        sections: Sequence[str],
        *,
        want: int,
        timeout_s: float,
        shared: Collection[str] = (),
        joiner: str = "",
        streams: int = _STREAMS,
        idle_s: float = _IDLE_S,
        replace: Replace = _no_donors,
        on_progress: OnProgress = _ignore_progress,
        alive: Callable[[], None] = lambda: None,
        into: Allocate = _allocate_on_host,
        destination: Destination | None = None,
    ) -> Fetched:
        """Fetch the state after an outer step into host tensors, from all donors that have it.

        A donor is dropped if it is unreachable, times out, sends corrupt data or overwrites the snapshot. It is also
        dropped if its tensors differ from the first responder's, or it has passed that outer step. The fetch waits for
        a donor that has not reached the step yet.

        Args:
            donors: the same rank of several replicas; the first one that lives is the primary.
            sections: the sections to fetch, in order.
            want: the outer step.
            timeout_s: for the whole fetch.
            shared: sections that are equal on all donors, and come from all of them. The others come from the
                primary alone, and so does the header.
            joiner: "<slot>.<incarnation>" of the caller; needed for ``taken``.
            streams: connections to each donor.
            idle_s: idle timeout of each donor.
            replace: called in this thread for new donors whenever some were lost.
            on_progress: called in this thread, at least five times a second, even if nothing arrives. Progress can
                decrease when the primary is replaced.
            alive: called like ``on_progress``; an exception ends the transfer.
            into: called in this thread for the memory of each tensor.
            destination: replaces ``into``, and also gets the tensor's section and name.

        Raises:
            Unwanted: all donors have gone past that outer step.
            TransferFailed: the state did not arrive completely.
            ValueError: the arguments are invalid.
        """

        def connect(address: str) -> Connection:
            return Connection(address, self._token, idle_s=idle_s, tls=self._tls)

        transfer = Transfer(
            connect,
            sections,
            want=want,
            shared=shared,
            joiner=joiner,
            timeout_s=timeout_s,
            idle_s=idle_s,
            streams=streams,
            into=destination or (lambda spec: into(spec.shape, spec.dtype)),
            channel_device=self._channel_device,
        )
        return transfer.run(donors, replace, on_progress, alive)

    def taken(self, donor: Donor, outer_step: int, joiner: str, timeout_s: float = 1.0) -> bool:
        """Notify a donor that its state is loaded and verified. Return whether the donor acknowledged it.

        Args:
            joiner: as it was named in the transfer.
        """
        query = urlencode({"outer_step": outer_step, "for": joiner})
        try:
            request_json(donor.address, f"/taken?{query}", self._token, timeout_s=timeout_s, body={}, tls=self._tls)
        except RequestFailed:
            return False
        return True
