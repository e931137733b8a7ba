import errno
import os
from pathlib import Path

import psutil
import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.data.host_cache import arrow_conversion
from elastic_train.data.host_cache.conversion_worker import ConversionPart
from elastic_train.data.sources import Source

SOURCE = Source(kind="json", name="data")


@pytest.fixture
def endless(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[ConversionPart, Path]:
    """A part whose worker waits for ever, since nothing reads its target."""
    monkeypatch.setattr(arrow_conversion, "usable_cores", lambda: 2)
    os.mkfifo(tmp_path / "pipe")
    return part_of(tmp_path / "endless.jsonl", '{"text": "one"}'), tmp_path / "pipe"


def part_of(path: Path, content: str) -> ConversionPart:
    path.write_text(content)
    return ConversionPart(first=0, paths=(str(path),), size=len(content))


def test_a_workers_error_of_the_disk_keeps_its_number_and_ends_the_others(tmp_path: Path, endless) -> None:
    before = set(psutil.Process().children())
    parts = {0: endless, 1: (part_of(tmp_path / "a.jsonl", '{"text": "one"}'), Path("/dev/full"))}
    with pytest.raises(OSError, match="No space") as full:
        next(arrow_conversion._convert_parts(SOURCE, parts, print))
    assert full.value.errno == errno.ENOSPC
    assert set(psutil.Process().children()) <= before


def test_a_killed_worker_is_named_with_its_file(tmp_path: Path, endless) -> None:
    before = set(psutil.Process().children())
    parts = {0: endless, 1: (part_of(tmp_path / "a.jsonl", '{"text": "one"}'), tmp_path / "a")}
    results = arrow_conversion._convert_parts(SOURCE, parts, print)
    number, result = next(results)
    assert (number, result["documents"], result["text_bytes"]) == (1, 1, 3)
    for worker in set(psutil.Process().children()) - before:
        worker.kill()
    with pytest.raises(EnvironmentProblem, match=r"converts \S+endless.jsonl was killed: it may lack memory"):
        next(results)
