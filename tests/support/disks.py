"""A file system that a test can stall."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from scripts.testbed.stalling_disk import NoStallingDisk, StallingDisk, stalling_disk
from tests.support.skipping import skip_outside_ci


@contextmanager
def disk_or_skip(folder: Path, *, fuse: bool | None = None) -> Iterator[StallingDisk]:
    """As ``stalling_disk``. The test is skipped where nothing can be mounted, except in CI."""
    with ExitStack() as mounted:
        try:
            disk = mounted.enter_context(stalling_disk(folder, fuse=fuse))
        except NoStallingDisk as error:
            skip_outside_ci(str(error))
        yield disk
