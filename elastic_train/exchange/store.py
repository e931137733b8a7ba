"""The store of torch.distributed in which processes meet, opened at one address.

By itself a store listens at every address of its host, also where nobody of the run is.
"""

from __future__ import annotations

import socket
from datetime import timedelta

from torch.distributed import TCPStore

_TIMEOUT = timedelta(minutes=5)
"""torch's own, on one question to the store."""


def open_store(host: str, timeout: timedelta = _TIMEOUT) -> TCPStore:
    """The store, which lives as long as what is returned; its ``port`` is a free one.

    Args:
        host: address or name of this host, at which the store listens and others reach it.
        timeout: of one question to the store.

    Raises:
        OSError: nothing can listen there.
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
            # It is the store's from here on.
            master_listen_fd=listener.detach(),
        )
