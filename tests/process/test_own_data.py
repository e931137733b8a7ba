"""``launch`` with loaders, streams and samples that cannot be read, against plain loops."""

import signal
import textwrap

import psutil
import pytest
import torch

from scripts.testbed.launched_run import process_of_rank
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags

END_S = 240
PACED = {"debug.min_step_s": 0.04}

MODEL = """
import copy, itertools, os, sys, torch, elastic_train
torch.manual_seed(0)
model, rows = torch.nn.Linear(3, 1), torch.randn(203, 3)
plain = copy.deepcopy(model)
optimizer, plain_optimizer = (torch.optim.SGD(each.parameters(), 0.01, 0.5) for each in (model, plain))

def loss_of(module, batch):
    return (module(batch) - batch.sin().sum(1, keepdim=True)).square().mean()

def train_plainly(steps):
    for batches in steps:
        for batch in batches:
            (loss_of(plain, batch) / len(batches)).backward()
        plain_optimizer.step()
        plain_optimizer.zero_grad()
"""


def write(tmp_path, text):
    (script := tmp_path / "train.py").write_text(MODEL + textwrap.dedent(text))
    return str(script)


def notes(run):
    return "\n".join(event["text"] for event in named(run, "note"))


@pytest.mark.slow
def test_a_shuffled_stream_keeps_its_order_through_a_kill_a_resize_and_a_resume(launch, tmp_path):
    script = write(
        tmp_path,
        """
        import datasets
        def loader(workers):
            stream = datasets.Dataset.from_dict({"x": rows.tolist()}).to_iterable_dataset(num_shards=4)
            collate = lambda samples: torch.tensor([sample["x"] for sample in samples])
            stream = stream.shuffle(0, buffer_size=16)
            return torch.utils.data.DataLoader(stream, 4, collate_fn=collate, num_workers=workers)
        def epochs(loader):
            for epoch in itertools.count():
                loader.dataset.set_epoch(epoch)
                yield from loader
        with elastic_train.join(model, optimizer) as run:
            for batch in run.batches(loader(1), repeat=2):
                (loss := loss_of(model, batch)).backward()
                run.step(loss)
        batches = epochs(loader(0))
        train_plainly(step for _ in range(run.steps // 2) for step in [[next(batches), next(batches)]] * 2)
        torch.save([model.state_dict(), plain.state_dict()], sys.argv[1])
        """,
    )
    settings = {**PACED, "training.steps": 600, "faults.at": '["0.0@41:kill"]', "orchestrator.replicas": 2}
    arguments = (str(tmp_path / "out.pt"),)
    first = launch(script, *as_flags(settings), arguments=arguments)
    first.wait_for_event("joined", END_S)
    assert first.command("scale", "--replicas", "1").returncode == 0
    first.process.send_signal(signal.SIGTERM)
    assert first.wait(END_S) == 130, first.tail()

    settings = {"resume": first.run_dir, "faults.at": "[]", "debug.min_step_s": 0}
    resumed = launch(script, *as_flags(settings), arguments=arguments, name="resumed")

    assert resumed.wait(END_S) == 0, resumed.tail()
    check_invariants(first)
    torch.testing.assert_close(*torch.load(tmp_path / "out.pt"))


@pytest.mark.slow
def test_samples_that_raise_crash_a_worker_or_fail_in_the_pass_are_skipped_and_named(launch, tmp_path):
    script = write(
        tmp_path,
        """
        import ctypes, resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        class Images:
            def __len__(self):
                return 100_000
            def __getitem__(self, index):
                if index == 40:
                    raise OSError("image file is truncated")
                if index == 81:
                    ctypes.string_at(0)
                return index
        with elastic_train.join(model, optimizer) as run:
            for batch in run.batches(torch.utils.data.DataLoader(Images(), 2, num_workers=1)):
                assert 900 not in batch, "a label is out of range"
                (loss := loss_of(model, rows[batch % 203])).backward()
                run.step(loss)
        """,
    )
    run = launch(script, *as_flags({**PACED, "training.steps": 100_000, "orchestrator.replicas": 3}))
    run.wait_for_event("note", END_S, lambda event: "the batch with the samples 900, 901 is skipped" in event["text"])
    step = named(run, "failure_detected")[-1]["step"]
    run.wait_for_event("sync_committed", END_S, lambda e: e["inner_step"] > step and len(e["participants"]) == 3)
    assert run.command("set", "--training.steps", str(run.metrics()[-1]["step"] + 100)).returncode == 0

    assert run.wait(END_S) == 0, run.tail()
    assert "sample 40 of the dataset cannot be read, and is skipped (OSError: image file is truncated)" in notes(run)
    assert "sample 81 of the dataset is skipped from now on" in notes(run)
    records = {failure["record"] for failure in named(run, "failure_detected")}
    assert records == {"sample 81 of the dataset", "the batch with the samples 900, 901"}
    assert not named(run, "run_restored", "replica_retired")


@pytest.mark.slow
def test_a_mistake_in_the_middle_ends_the_run_with_a_checkpoint(launch, tmp_path):
    script = write(
        tmp_path,
        """
        replay = list(rows)
        with elastic_train.join(model, optimizer) as run:
            for batch in run.batches(replay, 2):
                (loss := loss_of(model, batch)).backward()
                if run.step(loss) and run.step_number == 10:
                    replay.append(batch[0])
        """,
    )
    run = launch(script, *as_flags({"training.steps": 1000, "orchestrator.replicas": 2}))

    assert run.wait(END_S) == 2, run.tail()
    assert "had 203 samples and now has 204" in run.tail()
    assert 10 <= named(run, "checkpoint_saved")[-1]["inner_step"] < 15


@pytest.mark.slow
def test_a_restarted_script_makes_its_first_pass_while_its_peer_trains_on(launch, tmp_path):
    script = write(
        tmp_path,
        """
        import pathlib, time
        reached, is_compiled = pathlib.Path(sys.argv[1]), False
        with elastic_train.join(model, optimizer) as run:
            for batch in run.batches(rows, 2, accumulate=2):
                # A compilation that ends only if the peer has made twenty steps meanwhile.
                while not is_compiled and run.step_number > 1 and not (reached / str(run.step_number + 20)).exists():
                    time.sleep(0.01)
                is_compiled = True
                (loss := loss_of(model, batch)).backward()
                if run.step(loss):
                    (reached / str(run.step_number)).touch()
        """,
    )
    settings = {**PACED, "training.steps": 100_000, "orchestrator.replicas": 2, "faults.at": '["1.0@5:kill"]'}
    run = launch(script, *as_flags(settings), arguments=(str(tmp_path),))
    run.wait_for_event("joined", END_S)
    run.wait_for_event("first_step", END_S, lambda event: event["incarnation"] == 1)
    run.process.send_signal(signal.SIGTERM)

    assert run.wait(END_S) == 130, run.tail()
    assert len(named(run, "failure_detected")) == 1


@pytest.mark.slow
def test_a_script_that_leaves_its_loop_at_a_preemption_is_drained_and_returns(launch, tmp_path):
    script = write(
        tmp_path,
        """
        import signal
        warnings = []
        signal.signal(signal.SIGTERM, lambda *_: warnings.append(1))
        with elastic_train.join(model, optimizer) as run:
            for batch in run.batches(torch.utils.data.DataLoader(rows, 7)):
                (loss := loss_of(model, batch)).backward()
                run.step(loss)
                if warnings:
                    break
        batches = itertools.cycle(rows.split(7))
        train_plainly([next(batches), next(batches)] for _ in range(run.steps))
        torch.save([model.state_dict(), plain.state_dict()], sys.argv[1])
        """,
    )
    settings = {**PACED, "training.steps": 150, "orchestrator.replicas": 2, "lighthouse.min_replicas": 2}
    run = launch(script, *as_flags(settings), arguments=(str(tmp_path / "out.pt"),))
    run.wait_for_event("sync_committed", END_S)
    psutil.Process(process_of_rank(run.events(), 1, 0).pid).terminate()

    assert run.wait(END_S) == 0, run.tail()
    assert [failure["cause"] for failure in named(run, "failure_detected")] == ["preempted"]
    torch.testing.assert_close(*torch.load(tmp_path / "out.pt"))
