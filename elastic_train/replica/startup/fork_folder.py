"""The private folder of this host's fork server: its socket, and the exit statuses of its ranks."""

from __future__ import annotations

import os
from pathlib import Path

SERVER_VARIABLE = "ELASTIC_TRAIN_FORK_SERVER"
"""Holds the path of the fork server's socket, in all processes that may start ranks."""
GIVEN_UP = "given_up"
"""A file of this name beside the socket says that no further server is started."""


def server_socket() -> Path | None:
    """Return where this host's fork server listens once it is ready; None if there is no server."""
    path = os.environ.get(SERVER_VARIABLE)
    return Path(path) if path else None


def is_importing() -> bool:
    """Return whether there is a fork server that is not ready yet."""
    server = server_socket()
    return server is not None and not is_gone(server) and not server.exists()


def is_gone(server: Path) -> bool:
    """Return whether no server will listen at this socket again."""
    return not server.parent.exists() or server.with_name(GIVEN_UP).exists()


def exit_file(pid: int) -> Path | None:
    """Return the file for a forked rank's wait status. It is written only if the ReplicaActor created it."""
    server = server_socket()
    return None if server is None else server.with_name(f"{pid}.exit")
