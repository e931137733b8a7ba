"""Serves the registry to the ranks of one host, over their ReplicaActor's one link.

So the registry's load does not grow with the ranks. They get its changes from here, and their calls are passed on.
"""

from __future__ import annotations

from http import HTTPStatus

from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.lighthouse.registry_link import LINK_ROUTE
from elastic_train.lighthouse.registry_link_server import LinkServer
from elastic_train.net.forwarding import LOOPBACK
from elastic_train.net.http_server import HttpRequest, TokenServer
from elastic_train.net.tls import Tls


class RegistryMirror:
    """Listens on loopback with the registry's token and TLS, until ``close``."""

    def __init__(self, registry: str, token: str, tls: Tls | None) -> None:
        self.client = RegistryClient(registry, token, tls=tls)
        self._links = LinkServer(self.client.state, self.client.send)
        self._server = TokenServer(LOOPBACK, 0, token, self._respond, tls=tls)
        self.url = self._server.address
        """What the ranks take for the registry's address."""

    def close(self) -> None:
        """End all links. Idempotent."""
        self._server.close()
        self._links.close()
        self.client.close()

    def _respond(self, request: HttpRequest) -> None:
        if (request.method, request.path) == ("GET", LINK_ROUTE):
            self._links.adopt(request.upgrade())
        else:
            request.refuse(HTTPStatus.NOT_FOUND, f"this mirror of the registry has only GET {LINK_ROUTE}")
