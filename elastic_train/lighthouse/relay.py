"""Lets the Lighthouse drop a replica as soon as its end is known, and not before ``heartbeat_timeout_ms`` otherwise.

torchft's Lighthouse cannot be told of a death: it only sees heartbeats stop. So it runs with a short timeout, and this
relay beside it sends heartbeats for each replica that the registry counts as alive.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from datetime import timedelta

from elastic_train.lighthouse.native import load_native

logger = logging.getLogger(__name__)

_PERIOD_S = 0.05
_CALL = timedelta(seconds=5)


class HeartbeatRelay:
    """Sends from a thread of its own until it is closed."""

    def __init__(self, lighthouse: str, alive: Callable[[], Iterable[str]]) -> None:
        """
        Args:
            lighthouse: its address, ``http://host:port``.
            alive: returns torchft's ids of the replicas that count as alive now.
        """
        self._client = load_native().LighthouseClient(lighthouse, connect_timeout=_CALL)
        self._alive = alive
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._send, name="heartbeat relay", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop sending."""
        self._closed.set()
        self._thread.join()

    def _send(self) -> None:
        while not self._closed.wait(_PERIOD_S):
            try:
                for replica_id in self._alive():
                    self._client.heartbeat(replica_id, _CALL)
            except (RuntimeError, TimeoutError) as error:
                logger.warning("a heartbeat did not reach the Lighthouse: %s", error)
