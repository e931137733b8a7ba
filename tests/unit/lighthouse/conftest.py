from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from tests.support.identities import TOKEN


@pytest.fixture
def keep() -> Iterator[Callable[[Any], Any]]:
    """Returns its argument, and closes it after the test. A client that stays open reconnects for ever."""
    with ExitStack() as stack:
        yield lambda resource: stack.enter_context(closing(resource))


@pytest.fixture
def server(keep) -> RegistryServer:
    return keep(RegistryServer("127.0.0.1", 0, TOKEN))


@pytest.fixture
def client(keep, server: RegistryServer) -> RegistryClient:
    return keep(RegistryClient(server.url, TOKEN))
