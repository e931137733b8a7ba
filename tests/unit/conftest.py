"""Fixtures that unit tests of several packages share."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.orchestrator.monarch_env import SETTINGS
from tests.support.identities import TOKEN


@pytest.fixture
def clean_monarch_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Monarch's settings are put into the environment, and must not stay there for other tests."""
    for name in (*SETTINGS, "RES_OPTIONS"):
        # Set first, so that it is taken out again at the end.
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)


@pytest.fixture
def registry() -> Iterator[RegistryServer]:
    with closing(RegistryServer("127.0.0.1", 0, TOKEN)) as server:
        yield server
