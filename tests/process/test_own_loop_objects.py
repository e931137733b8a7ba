"""A script's buffers, gradients and state through a kill and a resume, against a plain loop."""

import signal
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from elastic_train.data.own_dataset import indices_at
from tests.support import buffer_zoo
from tests.support.buffer_zoo import DATA, PASSES, ROWS
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags

END_S = 240
STEPS = 120


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "ranks"), [(3, 1), pytest.param(2, 2, marks=pytest.mark.extended)])
def test_buffers_end_as_under_ddp_through_a_kill_and_a_resume(launch, tmp_path, replicas, ranks):
    def start(settings, **options):
        layout = {"training.steps": STEPS, "orchestrator.replicas": replicas, "orchestrator.procs_per_replica": ranks}
        return launch(buffer_zoo.__file__, *as_flags(layout | settings), arguments=(str(tmp_path),), **options)

    first = start({"debug.min_step_s": 0.15, "faults.at": '["0.0@5:kill"]'})
    first.wait_for_event("joined", END_S)
    first.process.send_signal(signal.SIGTERM)
    assert first.wait(END_S) == 130, first.tail()
    resumed = start({"resume": first.run_dir, "faults.at": "[]", "debug.min_step_s": 0}, name="resumed")
    assert resumed.wait(END_S) == 0, resumed.tail()

    check_invariants(resumed)
    assert not named(first, "fenced") + named(resumed, "fenced")
    readers = replicas * ranks
    samples = DATA[indices_at(range(STEPS * ROWS * PASSES * readers), len(DATA), 0)]
    expected = buffer_zoo.plain_loop(samples.view(STEPS, ROWS, PASSES, readers, -1).permute(0, 3, 2, 1, 4))
    for rank in range(ranks):
        steps = {"steps": torch.tensor([STEPS * (1.0 + rank)])}
        torch.testing.assert_close(torch.load(tmp_path / f"{rank}.pt"), expected | steps, atol=1e-4, rtol=1e-4)
    export = ["export", str(resumed.run_dir), "--out", str(tmp_path / "export")]
    subprocess.run([sys.executable, "-m", "elastic_train", *export], check=True, timeout=END_S)
    exported, saved = load_file(tmp_path / "export/model.safetensors"), torch.load(tmp_path / "0.pt")
    for name in ("pointer", "history", "temperature", "norm.num_batches_tracked"):
        assert torch.equal(exported[name], saved[name])
    assert "calls" not in exported
