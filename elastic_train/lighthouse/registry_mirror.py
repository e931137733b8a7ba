"""Serves the registry to the ranks of one host, over their ReplicaActor's one link.

So the registry's load does not grow with the ranks. They get its changes from here, and their calls are passed on.
"""

from __future__ import annotations

from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.lighthouse.registry_link_server import LinkListener
from elastic_train.net.forwarding import LOOPBACK
from elastic_train.net.tls import Tls


class RegistryMirror:
    """Listens on loopback with the registry's token and TLS, until ``close``."""

    def __init__(self, registry: str, token: str, tls: Tls | None) -> None:
        self.client = RegistryClient(registry, token, tls=tls)
        self._listener = LinkListener(LOOPBACK, 0, token, tls, state=self.client.state, answer=self.client.send)
        self.url = self._listener.url
        """What the ranks take for the registry's address."""

    def close(self) -> None:
        """End all links. Idempotent."""
        self._listener.close()
        self.client.close()
