"""The rate of heartbeats, and the liveness probe of a Lighthouse: over HTTP and never through a proxy."""

from __future__ import annotations

from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

HEARTBEATS_PER_TIMEOUT = 5
"""Heartbeats that are sent within the time after which their receiver gives the sender up."""
MANAGER_HEARTBEATS_PER_TIMEOUT = 3
"""The same for torchft's Managers. Theirs pass the gate, which costs most of the Lighthouse's time in a large run."""

_PAGE_BYTES = 1 << 20
"""Read of the page at most, whatever length it claims."""


def is_responding(address: str, timeout_s: float) -> bool:
    """Whether the Lighthouse serves its status page, which reads its state of all replicas.

    Args:
        address: ``http://host:port``.
        timeout_s: for each step: connecting, the headers, the body.
    """
    parts = urlsplit(address)
    connection = HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_s)
    try:
        connection.request("GET", "/status")
        connection.getresponse().read(_PAGE_BYTES)
    except (OSError, HTTPException, ValueError):
        return False
    finally:
        connection.close()
    return True
