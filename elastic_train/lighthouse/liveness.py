"""Liveness probe of a Lighthouse, over HTTP."""

from __future__ import annotations

from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit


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
        connection.getresponse().read()
    except (OSError, HTTPException):
        return False
    finally:
        connection.close()
    return True
