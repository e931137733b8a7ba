import os
from collections.abc import Iterator

import pytest

from elastic_train.system_calls import memfd_create


@pytest.fixture
def file() -> Iterator[int]:
    """The descriptor of a memory file, as a ReplicaActor makes one."""
    descriptor = memfd_create("test")
    yield descriptor
    os.close(descriptor)
