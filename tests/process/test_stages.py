"""A script with several loops, through kills and resumes, against plain PyTorch."""

import signal
import textwrap

import pytest
import torch

from elastic_train.run_state.run_log import read_events_state
from elastic_train.run_state.state import RunState
from tests.support import staged_loop
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags

END_S = 240


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_two_stages_end_with_the_plain_weights_through_a_kill_and_a_resume(launch, tmp_path, ranks):
    out = tmp_path / "out.pt"
    settings = {"orchestrator.replicas": 2, "orchestrator.procs_per_replica": ranks, "debug.min_step_s": 0.1}
    settings |= {"checkpoint.enable": "true", "checkpoint.interval": 3, "checkpoint.keep_latest_k": 2}
    first = launch(staged_loop.__file__, *as_flags({**settings, "faults.at": '["0.0@20:kill"]'}), arguments=(str(out),))
    first.wait_for_event("joined", END_S)
    first.process.send_signal(signal.SIGTERM)
    assert first.wait(END_S) == 130, first.tail()

    check_invariants(first)
    pids = {(event["replica"], event["incarnation"]): event["pids"] for event in named(first, "procs_started")}
    assert pids[1, 0] == pids[1, 1] != pids[0, 0] == pids[0, 1] != pids[0, 2]
    assert [event["step"] for event in named(first, "failure_detected")] == [20]
    assert not named(first, "run_restored")
    assert [view.restarts for view in read_events_state(first.run_dir, RunState).replicas.values()] == [1, 0]
    assert [event["text"] for event in named(first, "script_printed")] == ["stage 1 has ended at its step 10"]

    moved = first.run_dir.rename(tmp_path / "moved")
    flags = as_flags({"resume": moved, "faults.at": "[]", "debug.min_step_s": 0, "checkpoint.interval": 100})
    resumed = launch(staged_loop.__file__, *flags, arguments=(str(out),), name="resumed")
    assert resumed.wait(END_S) == 0, resumed.tail()

    check_invariants(resumed)
    saved = torch.load(out)
    torch.testing.assert_close(saved["weights"], staged_loop.plain_stages(2 * ranks), atol=1e-5, rtol=0)
    assert saved["steps"] == 210
    assert [event["text"] for event in named(resumed, "script_printed")] == ["stage 2 has ended at its step 200"]
    assert "210 of 210 steps" in resumed.tail(40)
    samples = f"{1.28 * ranks:g} k"
    assert f"trained on {samples} of {samples} samples (100 %)" in resumed.tail(40)


@pytest.mark.slow
@pytest.mark.extended
def test_a_lone_replica_that_is_killed_between_and_in_stages_goes_on_in_the_right_one(launch, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        textwrap.dedent(
            """
            import os, pathlib, sys, torch, elastic_train
            model = torch.nn.Linear(1, 1, bias=False)
            torch.nn.init.zeros_(model.weight)
            for rate in (1.0, 100.0):
                with elastic_train.join(model, torch.optim.SGD(model.parameters(), rate)) as run:
                    for _ in run.batches(range(50), 2):
                        (loss := -model.weight.sum()).backward()
                        run.step(loss)
                if not (mark := pathlib.Path(sys.argv[1])).exists():
                    mark.touch()
                    os.kill(os.getpid(), 9)
            print(model.weight.item())
            """
        )
    )
    flags = as_flags({"orchestrator.replicas": 1, "training.steps": 6, "faults.at": '["0.0@9:kill"]'})
    run = launch(str(script), *flags, arguments=(str(tmp_path / "mark"),))

    assert run.wait(END_S) == 0, run.tail()
    assert [event["inner_step"] for event in named(run, "run_restored")] == [6, 6]
    assert [event["text"] for event in named(run, "script_printed")] == ["606.0"]


@pytest.mark.slow
@pytest.mark.extended
def test_a_replica_that_fails_after_a_finished_stage_is_told_why_and_its_peer_keeps_the_batch(launch, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        textwrap.dedent(
            """
            import torch, elastic_train
            model, late = torch.nn.Linear(1, 1), []
            for steps in (4, 100_000):
                with elastic_train.join(model, torch.optim.SGD(model.parameters()), steps=steps) as run:
                    for batch in run.batches(torch.ones(50, 1), 2):
                        (loss := model(batch).sum()).backward()
                        if run.step(loss) and run.step_number > 2:
                            # The run cannot carry these, and the list is only printed.
                            late.append(slice(loss.item()))
                print(sum(each.stop for each in late) / len(late))
            """
        )
    )
    run = launch(str(script), *as_flags({"debug.min_step_s": 0.1, "faults.at": '["1.0@9:kill"]'}))

    failure = run.wait_for_event("failure_detected", END_S, lambda event: event["cause"] == "exception")
    known = named(run, "sync_committed")[-1]["inner_step"]
    run.wait_for_event("sync_committed", END_S, lambda event: event["inner_step"] > known + 20)
    run.process.send_signal(signal.SIGTERM)

    assert run.wait(END_S) == 130, run.tail()
    assert "ZeroDivisionError: division by zero; the loop before had only one batch" in failure["error"]
    assert "/ len(late)" in failure["traceback"]
    assert "the batch shrinks" not in run.tail(200)
