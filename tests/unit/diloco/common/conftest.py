from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest


@pytest.fixture
def keep() -> Iterator[Callable[[Any], Any]]:
    """Returns its argument, and closes it after the test."""
    with ExitStack() as stack:
        yield lambda resource: stack.enter_context(closing(resource))
