"""Under ``launch`` a script has its process as under torchrun."""

import gzip
import json
import subprocess
import sys
import textwrap

import psutil
import pytest

from scripts.testbed.launched_run import ROOT
from tests.support import process_probe
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags

END_S = 240
pytestmark = pytest.mark.slow


def starts_in(folder):
    return [json.loads(path.read_text()) for path in folder.glob("*.json")]


def work_at_exit(folder):
    texts = [(folder / name).read_text() for name in ("thread", "executor", "handler", "file")]
    return {*texts, gzip.decompress((folder / "packed").read_bytes()).decode()}


def lives(pid):
    try:
        return psutil.Process(pid).cmdline() == ["sleep", "600"]
    except psutil.NoSuchProcess:
        return False


def test_a_script_finds_its_process_as_under_torchrun_through_a_kill_and_a_preemption(launch, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    plain, launched = tmp_path / "plain", tmp_path / "launched"
    plain.mkdir()
    launched.mkdir()
    settings = {"training.steps": 12, "orchestrator.replicas": 2, "lighthouse.min_replicas": 2, "debug.min_step_s": 0.1}
    settings |= {"scheduler.kind": "process", "faults.at": '["1.0@2:kill"]'}
    run = launch(process_probe.__file__, *as_flags(settings), arguments=[str(launched)], own_server=True)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--rdzv_backend=c10d", "--rdzv_endpoint=127.0.0.1:0"]
    torchrun += ["--local_addr=127.0.0.1", process_probe.__file__, plain]
    subprocess.run(torchrun, cwd=ROOT, check=True, timeout=END_S)
    (expected,) = starts_in(plain)
    psutil.Process(expected["helper"]).kill()

    assert run.wait(END_S) == 0, run.tail()

    check_invariants(run)
    starts = starts_in(launched)
    assert [start["view"] for start in starts] == [expected["view"]] * 4
    assert len({start["hash"] for start in starts}) == 1
    assert work_at_exit(launched) == {"done"}
    assert not [start["helper"] for start in starts if lives(start["helper"])]
    # The script's handler has run and has tried to exit, and the replica has drained all the same.
    assert (launched / "terminated").exists()
    assert [event["cause"] for event in named(run, "drain_started")] == ["preempted"]
    assert [event["replica"] for event in named(run, "failure_detected") if event["cause"] != "preempted"] == [1]


COMPILES_LATE = """
    import os, sys, time, torch, elastic_train

    def slow_compiler(graph, inputs):
        os.mkdir(sys.argv[1])
        time.sleep(10)
        return graph.forward

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    torch.compiler.reset()
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), lr=0.1)) as run:
        is_slow = False
        for batch in run.batches(torch.ones(8, 4), batch_size=2):
            is_slow = is_slow or (run.step_number == 1 and run.is_first)
            square = lambda outputs: outputs.square().sum()
            if is_slow and run.step_number == 3:
                square = torch.compile(square, backend=slow_compiler)
            loss = square(model(batch))
            loss.backward()
            run.step(loss)
"""


@pytest.mark.parametrize("hosts", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_ranks_and_peers_wait_for_a_rank_that_compiles_in_a_later_step(launch, tmp_path, hosts):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(COMPILES_LATE))
    settings = {"training.steps": 5, "orchestrator.replicas": 2, "orchestrator.procs_per_replica": 2}
    settings |= {"recovery.hang_timeout_s": 7, "diloco.timeout_s": 4}
    if hosts > 1:
        settings |= {"scheduler.kind": "process", "orchestrator.hosts_per_replica": hosts}
    run = launch(str(script), *as_flags(settings), arguments=[str(tmp_path / "compiled")])

    assert run.wait(END_S) == 0, run.tail()

    assert (tmp_path / "compiled").exists()
    assert not named(run, "failure_detected", "fenced")


CHOOSES_ITS_GPU = """
    import os, sys, torch, elastic_train
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    assert not torch.cuda.is_initialized()
    device, model = torch.device("cuda", int(os.environ["LOCAL_RANK"])), torch.nn.Linear(4, 4)
    if sys.argv[1] == "mesh":
        fully_shard(model, mesh=init_device_mesh("cuda", (2,)))
        assert model.weight.device == device
    else:
        torch.distributed.init_process_group("nccl")
        # The simulated NCCL works on the current device. Afterwards that is the first one again.
        with torch.cuda.device(device):
            model = torch.nn.parallel.DistributedDataParallel(model.to(device))
    with elastic_train.join(model, torch.optim.AdamW(model.parameters())) as run:
        for batch in run.batches(torch.ones(16, 4), batch_size=2):
            loss = model(batch.to(device)).sum()
            loss.backward()
            run.step(loss)
"""


@pytest.mark.parametrize("way", ["mesh", pytest.param("to", marks=pytest.mark.extended)])
def test_a_script_that_selects_no_device_gets_that_of_its_rank_also_after_a_restart(launch, simulated, tmp_path, way):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(CHOOSES_ITS_GPU))
    settings = {"training.steps": 5, "orchestrator.replicas": 2, "orchestrator.procs_per_replica": 2}
    settings |= {"faults.at": '["1.0@3:kill"]', "lighthouse.min_replicas": 2}
    run = launch(str(script), *as_flags(settings), arguments=[way], machine=simulated(devices=4), own_server=True)

    assert run.wait(END_S) == 0, run.tail()

    assert len(named(run, "failure_detected")) == 1
