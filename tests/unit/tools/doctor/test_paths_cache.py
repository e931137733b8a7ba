"""The doctor finds a cache that a run would refuse, and leaves nothing in it."""

import errno
import tempfile
from pathlib import Path

import pytest

from elastic_train.config import RunConfig
from elastic_train.data.host_cache.folder import CACHE_VARIABLE
from elastic_train.tools.doctor.diagnosis import checks_of
from elastic_train.tools.doctor.finding import Finding, Level


def judged(cache: Path, monkeypatch: pytest.MonkeyPatch) -> Finding:
    monkeypatch.setenv(CACHE_VARIABLE, str(cache))
    (finding,) = next(check for check in checks_of(RunConfig()) if check.name == "cache").examine()
    return finding


def test_cache_check_creates_no_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert judged(tmp_path / "new" / "cache", monkeypatch).level is Level.OK
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["file", "file/cache", "link"])
def test_cache_that_cannot_be_created_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("gone")

    finding = judged(tmp_path / name, monkeypatch)

    assert finding.level is Level.ERROR
    assert CACHE_VARIABLE in finding.remedy


@pytest.mark.parametrize("part", ["", "data"])
def test_read_only_cache_is_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str) -> None:
    (tmp_path / "data").mkdir()
    create = tempfile.TemporaryFile

    # Permissions would not stop root.
    def refusing(dir: Path) -> object:
        if dir == tmp_path / part:
            raise OSError(errno.EROFS, "Read-only file system")
        return create(dir=dir)

    monkeypatch.setattr(tempfile, "TemporaryFile", refusing)
    finding = judged(tmp_path, monkeypatch)

    assert finding.level is Level.WARNING
    assert f"({tmp_path / part}: Read-only file system)" in finding.text
    assert CACHE_VARIABLE in finding.remedy
