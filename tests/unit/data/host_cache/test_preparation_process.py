"""The run's data is prepared in a process that can be ended at any moment."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import filelock
import psutil
import pytest

from elastic_train.config import RunConfig
from elastic_train.data.host_cache.arrow_conversion import _cache_entry, ensure_prepared
from elastic_train.data.host_cache.preparation_process import DataNotReady, prepare_in_subprocess
from elastic_train.data.run_data import RunData, pin_data

END_S = 60


@pytest.fixture
def data(tmp_path: Path) -> RunData:
    path = tmp_path / "texts.jsonl"
    path.write_text("".join(json.dumps({"text": f"document {number}"}) + "\n" for number in range(3)))
    config = RunConfig()
    return pin_data(replace(config, training=replace(config.training, dataset=str(path))))


def test_the_subprocess_fills_the_hosts_cache(data: RunData, monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.run(asyncio.wait_for(prepare_in_subprocess(data, print), END_S))
    monkeypatch.setattr("elastic_train.data.host_cache.arrow_conversion._Preparation.run", None)
    assert ensure_prepared(data.training[0], print).documents == 3


def test_a_problem_in_the_subprocess_raises_data_not_ready(data: RunData) -> None:
    path = Path(data.training[0].path, data.training[0].files[0].name)
    path.write_text("changed")
    with pytest.raises(DataNotReady, match=r"texts.jsonl is not what it was when the run began"):
        asyncio.run(asyncio.wait_for(prepare_in_subprocess(data, print), END_S))


def test_cancelling_the_preparation_ends_the_subprocess(data: RunData) -> None:
    entry = _cache_entry(data.training[0])
    entry.parent.mkdir(parents=True, exist_ok=True)
    lock = entry.with_name(f"{entry.name}.lock")

    async def play() -> psutil.Process:
        # Earlier tests may have left multiprocessing's fork server.
        others = set(psutil.Process().children())
        preparing = asyncio.ensure_future(prepare_in_subprocess(data, print))
        # The second thread waits for the end of its input.
        while not (children := [child for child in {*psutil.Process().children()} - others if child.num_threads() > 1]):
            assert not preparing.done()
            await asyncio.sleep(0.01)
        preparing.cancel()
        await asyncio.wait({preparing})
        return children[0]

    # Another process seems to be at it, so this one waits.
    with filelock.FileLock(lock):
        process = asyncio.run(asyncio.wait_for(play(), END_S))
        assert not process.is_running()
