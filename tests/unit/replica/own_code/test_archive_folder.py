"""Where a process imports the user's modules from."""

import io
import sys
import tempfile
import zipfile
from pathlib import Path

import pytest

from elastic_train.replica.own_code import archive


@pytest.fixture
def use(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(sys, "path", list(sys.path))
    code = io.BytesIO()
    with zipfile.ZipFile(code, "w") as file:
        file.writestr("mine/model.py", "ours")

    def use():
        archive.use(code.getvalue())
        return Path(sys.path[0])

    return use


def test_all_processes_use_one_private_folder_and_repair_it(use, tmp_path):
    folder = use()
    (folder / "mine/model.py").write_text("changed")

    assert (use(), (folder / "mine/model.py").read_text()) == (folder, "ours")
    assert (folder.parent.parent, folder.parent.stat().st_mode & 0o777) == (tmp_path, 0o700)


def test_a_folder_that_others_can_write_is_not_used(use):
    shared = use().parent
    shared.chmod(0o777)

    assert ((folder := use()).parent != shared, (folder / "mine/model.py").read_text()) == (True, "ours")
