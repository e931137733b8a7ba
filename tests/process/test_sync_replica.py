"""The replicas of the benchmark of outer syncs, as it starts them."""

import pytest

from tests.support.programs import run_program

# In a program of its own, because the server that forks the replicas lives as long as its parent.
_PROGRAM = """
from scripts.benchmarks.sync_replica import ReplicaFailed, Replicas, SyncSetup

with Replicas(2, 3000, 4096, SyncSetup(by_torchft=True)) as replicas:
    assert replicas.torchft_s() > 0

with Replicas(2, 3000, 4096, SyncSetup(connections=2, connection_mbit=1000)) as replicas:
    assert replicas.check("none") < 1e-6
    assert 0.01 < replicas.check("int4") < 0.3
    exact, coarse = replicas.sync("none"), replicas.sync("int4")
    assert coarse[0].bytes < 0.2 * exact[0].bytes
    assert min(replicas.stages()[0].values()) > 0
    processes = list(replicas.processes)
    processes[1].kill()
    try:
        replicas.sync("none")
    except ReplicaFailed as error:
        print("lost:", error)
assert not any(process.is_alive() for process in processes)
"""


@pytest.mark.slow
@pytest.mark.extended
def test_replicas_compute_the_same_and_end_when_one_is_lost() -> None:
    completed = run_program(_PROGRAM)
    assert completed.returncode == 0, completed.stderr
    assert completed.stdout.startswith("lost:")
