import os
import resource

import pytest

from elastic_train.storage.atomic_file import write_atomically


def test_a_write_to_a_full_disk_leaves_the_old_file(tmp_path):
    file = tmp_path / "index.html"
    write_atomically(file, b"before")
    # A file that may not grow stands for a full disk; the signal would end the process.
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, hard))
    try:
        with pytest.raises(OSError, match=r"File too large.*index\.html"):
            write_atomically(file, b"x" * 8192)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert file.read_bytes() == b"before"
    assert os.listdir(tmp_path) == ["index.html"]
