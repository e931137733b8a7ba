"""Opens torch.distributed's rendezvous store on a single address, and connects to one.

By default a store listens on every address of its host, including networks that the run does not use.
"""

from __future__ import annotations

import socket
from datetime import timedelta

from torch.distributed import DistError, TCPStore

from elastic_train import runtime

_TIMEOUT = timedelta(minutes=5)
"""torch's default timeout of one request to the store."""
_FIRST_TRY_S = 1.0


def open_store(host: str, timeout: timedelta = _TIMEOUT) -> TCPStore:
    """Open a store on a free ``port``. It runs as long as the returned object lives.

    Args:
        host: address or name of this host, at which the store listens and others reach it.
        timeout: of one request to the store.

    Raises:
        OSError: the address cannot be bound.
    """
    family = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][0]
    with socket.create_server((host, 0), family=family) as listener:
        port = listener.getsockname()[1]
        return TCPStore(
            host,
            port,
            is_master=True,
            wait_for_workers=False,
            timeout=timeout,
            # The store owns the socket from here on.
            master_listen_fd=listener.detach(),
        )


def connect_store(address: str, timeout_s: float) -> TCPStore:
    """Connect to the open store at ``host:port``.

    Raises:
        OSError, DistError: the store is gone.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    end, try_s = runtime.monotonic() + timeout_s, _FIRST_TRY_S
    while True:
        # torch retries a refused connection for its whole timeout, also if the store closes right after this check.
        socket.create_connection((host, int(port)), timeout_s).close()
        try:
            store = TCPStore(host, int(port), wait_for_workers=False, timeout=timedelta(seconds=min(try_s, timeout_s)))
        except DistError:
            if runtime.monotonic() > end:
                raise
            try_s *= 2
        else:
            store.set_timeout(timedelta(seconds=timeout_s))
            return store
