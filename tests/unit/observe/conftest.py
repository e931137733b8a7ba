"""Fixtures that the tests of the views share."""

from pathlib import Path

import pytest

from elastic_train.observe.history import RunHistory
from tests.support import walkthrough


@pytest.fixture
def history(tmp_path: Path) -> RunHistory:
    return RunHistory.of(walkthrough.write(tmp_path))
