"""Fixtures that unit tests of several packages share."""

import pytest

from elastic_train.orchestrator.monarch_env import SETTINGS


@pytest.fixture
def clean_monarch_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Monarch's settings are put into the environment, and must not stay there for other tests."""
    for name in (*SETTINGS, "RES_OPTIONS"):
        # Set first, so that it is taken out again at the end.
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)
