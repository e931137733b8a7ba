"""Checkpoints at gs://, by the real client against gcp-storage-emulator."""

import contextlib
import socket
import subprocess
import sys
from pathlib import Path

import filelock
import fsspec.config
import pytest

from elastic_train.orchestrator.addresses import ReservedPort
from elastic_train.replica.checkpoint.storage import check, writes_under_way
from elastic_train.storage import store_client, store_path, store_transfer
from elastic_train.storage.store_path import StoreRefused, location
from scripts.testbed.kubernetes_programs import CACHE, run
from tests.support.checkpoints import Writer, steps_in, value_in
from tests.support.replica_groups import group_of_one
from tests.support.waiting import wait_until

EMULATOR = "gcp-storage-emulator==2026.7.19"
LARGE = 12 << 20
"""Bytes of an upload in several parts."""


def install_emulator() -> Path:
    venv = CACHE / f"{EMULATOR.replace('==', '-')}-{sys.implementation.cache_tag}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with filelock.FileLock(f"{venv}.lock"):
        if not (venv / "ready").exists():
            run(sys.executable, "-m", "venv", "--clear", venv)
            run(venv / "bin/pip", "install", EMULATOR, timeout_s=300)
            (venv / "ready").touch()
    return venv / "bin/gcp-storage-emulator"


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(contextlib.closing(ReservedPort("127.0.0.1", 0))).number
        flags = ("--host=127.0.0.1", f"--port={port}", "--in-memory", "--default-bucket=training", "--quiet")
        server = stack.enter_context(subprocess.Popen([install_emulator(), "start", *flags], cwd=tmp_path))
        stack.callback(server.kill)
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        # Otherwise the client looks for this machine's credentials, also at Google's metadata server.
        for scheme in ("gs", "gcs"):
            monkeypatch.setitem(fsspec.config.conf, scheme, {"token": "anon"})
        stack.callback(store_client.renew_clients)

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        wait_until(listens)
        yield location("gs://training")


@pytest.mark.parametrize("tries_parts", [False, True])
def test_checkpoints_are_written_pruned_and_read(bucket, monkeypatch, tries_parts):
    folder = bucket / "run"
    if tries_parts:
        # The emulator then stands for a store that refuses them.
        monkeypatch.setattr(store_path, "has_xml_api", lambda: True)
        monkeypatch.setattr(store_transfer, "ONE_REQUEST_BYTES", LARGE // 2)
        monkeypatch.setattr("gcsfs.retry.is_retriable", lambda error: False)
    assert ("each rank writes over one connection" in "".join(folder.require(writes=True))) == tries_parts
    with pytest.raises(StoreRefused, match="there is no bucket missing"):
        location("gs://missing/run").require(writes=True)

    with group_of_one():
        writer = Writer(folder, keep=2)
        writer.write(1, 2)
        writer.begin(3, value=3, size=LARGE).wait()

        assert (steps_in(folder), writer.notes, writes_under_way(folder)) == ([3, 2], [], None)
        assert {file.parent.name for file in folder.sizes()} == {"step-2", "step-3"}
        assert value_in(check(folder / "step-3").path, size=LARGE) == 3
    assert [(folder / "owner").create(name) for name in (b"first", b"second")] == [True, False]
