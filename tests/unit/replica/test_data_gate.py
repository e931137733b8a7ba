"""Ranks of a replica that wait for each other's data, outside of any collective operation."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import chain
from pathlib import Path
from threading import Event

import pytest
import torch.distributed as dist

from elastic_train.config import OrchestratorConfig, RunConfig
from elastic_train.data.run_data import RunData
from elastic_train.data.sources import Source
from elastic_train.exchange.store import open_store
from elastic_train.replica.data_gate import DataGate
from elastic_train.replica.health.heartbeat import Heartbeat, HeartbeatReader, Phase
from tests.support.ranks import make_incarnation
from tests.support.waiting import wait_until


def test_a_rank_with_its_batch_waits_for_one_that_waits_for_the_hub(tmp_path: Path) -> None:
    store = open_store("127.0.0.1")
    client = dist.TCPStore("127.0.0.1", store.port, is_master=False, timeout=timedelta(seconds=60))
    heartbeats = [Heartbeat(tmp_path / str(rank)) for rank in range(2)]
    hub = Event()

    def slow():
        yield 10
        hub.wait()
        yield 11

    def seen(rank: int) -> Phase | None:
        sample = HeartbeatReader(tmp_path / str(rank)).read()
        return sample and sample.phase

    for heartbeat in heartbeats:
        heartbeat.record_progress(Phase.STEP)
    keys = store.num_keys()
    with ThreadPoolExecutor(2) as ranks:
        # Each of these batches comes from another loader.
        gate = DataGate(store, 2, heartbeats[0])
        quick = chain(gate.batches([0]), gate.batches([1]))
        others = ranks.submit(list, DataGate(client, 2, heartbeats[1]).batches(slow()))
        assert next(quick) == 0
        waiting = ranks.submit(next, quick)
        wait_until(lambda: seen(0) is Phase.DATA)
        assert not waiting.done()
        hub.set()
        assert (waiting.result(60), others.result(60)) == (1, [10, 11])
    assert (seen(0), seen(1)) == (Phase.STEP, Phase.STEP)
    # Only those of the last batch are left.
    assert store.num_keys() == keys + 2
    for heartbeat in heartbeats:
        heartbeat.close()


@pytest.mark.parametrize(
    ("kind", "ranks", "gated"), [("hub", 2, True), ("hub", 1, False), ("tokens", 2, True), ("stdlib", 2, False)]
)
def test_only_ranks_whose_data_may_be_late_pass_a_gate(tmp_path: Path, kind: str, ranks: int, gated: bool) -> None:
    incarnation = make_incarnation(
        config=RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=ranks)),
        run_dir=tmp_path,
        lighthouse="",
        hosts=("a",),
        data=RunData(training=(Source(kind=kind, name="corpus"),)),
    )
    own = [1, 2]
    heartbeat = Heartbeat(tmp_path / "heartbeat")
    assert (DataGate.of(incarnation, dist.HashStore(), heartbeat).batches(own) is not own) is gated
    heartbeat.close()
