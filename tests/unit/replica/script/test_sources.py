import io
import zipfile
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import ConfigError
from elastic_train.replica.script.sources import pack_script


def packed(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return sorted(zipfile.ZipFile(io.BytesIO(pack_script(folder / "train.py"))).namelist())


def test_a_script_takes_along_the_modules_beside_it_that_it_may_import(tmp_path):
    used = {
        "train.py": "import torch, model\ndef main():\n    from tools.data import read\n    import package",
        "model.py": "from layers import *\nimport old",
        "layers.py": "import model",
        "old.py": "print 'Python 2'",
        "tools/data.py": "from . import text",
        "tools/text.py": "",
        "package/__init__.py": "",
        "package/lazy.py": "",
    }

    assert packed(tmp_path, {**used, "other.py": "", "tools/other.py": "", "data.bin": ""}) == sorted(used)


@pytest.mark.parametrize("content", [b"\xef\xbb\xbfimport model\r\n", b"# coding: latin-1\nimport model  # \xe9\n"])
def test_a_script_is_read_as_python_reads_it(tmp_path, content):
    assert packed(tmp_path, {"train.py": content, "model.py": ""}) == ["model.py", "train.py"]


@pytest.mark.parametrize(
    ("files", "message"),
    [({}, "train.py is no Python script"), ({"train.py": "\nfor"}, r"not valid Python: .*train.py, line 2")],
)
def test_what_is_no_script_is_refused(tmp_path, files, message):
    with pytest.raises(ConfigError, match=message):
        packed(tmp_path, files)


@given(st.binary() | st.lists(st.sampled_from(["import ", "from ", "train", ".", "a", " ", "\n", "*"])).map("".join))
def test_fuzz_any_file_is_packed_or_refused(tmp_path_factory, content):
    with suppress(ConfigError):
        assert packed(tmp_path_factory.mktemp("script"), {"train.py": content}) == ["train.py"]
