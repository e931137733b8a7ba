"""``elastic-train launch``: a script's own loop through kills, resizing and resumes, against a plain loop."""

import json
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file

from elastic_train.events import read_all
from scripts.testbed.launched_run import ROOT, process_of_rank
from tests.support import own_loop
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags, check_samples

END_S = 240
SCRIPT = own_loop.__file__
# So that the survivors do not finish before a replica is back.
PACED = {"debug.min_step_s": 0.04}


def start(launch, tmp_path, steps, settings, *arguments, **options):
    flags = as_flags({"training.steps": steps, "orchestrator.replicas": 2, **settings})
    return launch(SCRIPT, *flags, arguments=(str(tmp_path / "out.pt"), "--steps", str(steps), *arguments), **options)


def results(run, tmp_path):
    assert run.wait(END_S) == 0, run.tail()
    check_invariants(run)
    assert not named(run, "fenced", "run_split")
    return torch.load(tmp_path / "out.pt")


def assert_as_plain_loop(saved, steps, step_samples):
    expected = own_loop.plain_loop(steps, step_samples)
    # It counts the passes of slot 0, which are more when the batches are divided.
    del expected["calls"], saved["tensors"]["calls"]
    torch.testing.assert_close(saved["tensors"], expected, atol=2e-5, rtol=0)
    assert (saved["steps"], saved["schedule"]) == (steps, steps)
    assert saved["epoch"] == steps * step_samples // own_loop.SAMPLES


def scale(run, replicas):
    reply = run.command("scale", "--replicas", str(replicas))
    assert reply.returncode == 0, reply.stdout + reply.stderr


def test_kills_and_resizing_leave_the_weights_of_one_process(launch, tmp_path):
    settings = {**PACED, "faults.at": '["0.0@5:kill"]', "validation.freq": 100, "orchestrator.max_replicas": 3}
    run = start(launch, tmp_path, 300, settings, "--workers", "1", "--wrap", "ddp", own_server=True)
    run.wait_for_event("joined", END_S, lambda event: event["replica"] == 0)
    scale(run, 3)
    scale(run, 1)

    saved = results(run, tmp_path)

    # Replica 0 has written it, after a restart. Without a pass in a step, its script would have missed that step.
    assert_as_plain_loop(saved, 300, 2 * own_loop.BATCH)
    assert not saved["torchtitan"]
    assert [event["text"] for event in named(run, "script_printed")] == ["saved"]
    losses = {event["inner_step"]: event["loss"] for event in named(run, "validated")}
    assert list(losses) == [0, 100, 200, 300]
    assert losses[300] < losses[0] / 2
    # A joiner may log a step before it has had a batch.
    trained = [record for record in read_all(run.run_dir / "metrics.jsonl") if record["tokens"]]
    assert {record["figures"]["rows"] for record in trained} > {own_loop.BATCH}
    assert "trained on 2.4 k of 2.4 k samples (100 %)" in run.tail(40)


@pytest.mark.slow
@pytest.mark.parametrize("wrap", ["fsdp", pytest.param("ddp", marks=pytest.mark.extended)])
def test_replicas_of_two_ranks_survive_a_kill_and_a_resume(launch, tmp_path, wrap):
    settings = {**PACED, "faults.at": '["0.1@5:kill"]', "orchestrator.procs_per_replica": 2}
    settings |= {"diloco.overlap_backward": "true"}
    arguments = ("--wrap", wrap, "--accumulate", "2")
    first = start(launch, tmp_path, 150, settings, *arguments)
    first.wait_for_event("joined", END_S)
    first.process.send_signal(signal.SIGTERM)
    assert first.wait(END_S) == 130, first.tail()
    assert not (tmp_path / "out.pt").exists()

    resumed = {"resume": first.run_dir, "faults.at": "[]", "debug.min_step_s": 0}
    saved = results(start(launch, tmp_path, 150, resumed, *arguments, name="resumed"), tmp_path)

    assert_as_plain_loop(saved, 150, 8 * own_loop.BATCH)


@pytest.mark.slow
def test_a_fence_a_hang_a_move_and_a_shorter_run_leave_those_weights_too(launch, tmp_path):
    settings = {**PACED, "scheduler.kind": "process", "faults.at": '["0.0@5:nan", "0.0@40:hang"]'}
    settings |= {"recovery.silence_timeout_s": 6, "checkpoint.enable": "true", "checkpoint.interval": 100}
    settings |= {"checkpoint.keep_latest_k": 0, "alerts.command": json.dumps(["tee", "-a", str(tmp_path / "alerts")])}
    run = start(launch, tmp_path, 100_000, settings)
    run.wait_for_event("joined", END_S, lambda event: event["incarnation"] == 1)
    assert run.command("drain", "--replica", "1").returncode == 0
    run.wait_for_event("joined", END_S, lambda event: event["replica"] == 1)
    run.wait_for_event("checkpoint_saved", END_S)
    assert run.command("set", "--training.steps", str(run.metrics()[-1]["step"] + 200)).returncode == 0

    assert run.wait(END_S) == 0, run.tail()

    check_invariants(run)
    assert [event["replica"] for event in named(run, "fenced")] == [0]
    assert [event["cause"] for event in named(run, "failure_detected", replica=0)] == ["hang"]
    assert "succeeded" in (tmp_path / "alerts").read_text()
    saved = torch.load(tmp_path / "out.pt")
    assert saved["steps"] == named(run, "run_finished")[0]["inner_step"] < 100_000
    assert run.command("export", "--step", "100", "--out", str(tmp_path / "exported")).returncode == 0
    exported = load_file(tmp_path / "exported" / "model.safetensors")
    for steps, tensors in ((saved["steps"], saved["tensors"]), (100, exported)):
        expected = own_loop.plain_loop(steps, 2 * own_loop.BATCH, planned_steps=100_000)
        torch.testing.assert_close(tensors["head.weight"], expected["head.weight"], atol=1e-4, rtol=0)


@pytest.mark.slow
def test_a_replica_for_which_no_sample_is_left_keeps_up_with_two_optimizers(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(
        textwrap.dedent("""
            import sys, torch, elastic_train
            torch.manual_seed(0)
            model, data = torch.nn.Linear(3, 1), torch.randn(64, 3)
            optimizers = [torch.optim.SGD([model.weight], 0.001, 0.9), torch.optim.Adam([model.bias])]
            with elastic_train.join(model, optimizers, steps=300) as run:
                for batch in run.batches(data, 1):
                    optimizers[1].param_groups[0]["lr"] = 0.01 / run.step_number
                    (loss := (model(batch) - 1).square().mean()).backward()
                    run.step(loss)
                torch.save(model.state_dict(), sys.argv[1])
        """)
    )
    settings = {**PACED, "training.steps": 300, "orchestrator.replicas": 1, "orchestrator.max_replicas": 2}
    run = launch(str(script), *as_flags(settings), arguments=(str(tmp_path / "out.pt"),))
    run.wait_for_event("first_step", END_S)
    scale(run, 2)
    run.wait_for_event("joined", END_S)
    psutil.Process(process_of_rank(run.events(), 0, 0).pid).kill()
    subprocess.run([sys.executable, script, tmp_path / "alone.pt"], check=True, timeout=END_S)

    torch.testing.assert_close(results(run, tmp_path), torch.load(tmp_path / "alone.pt"))
    assert (len(named(run, "failure_detected")), named(run, "run_restored")) == (1, [])


@pytest.mark.slow
def test_heads_that_a_step_does_not_use_stay_as_in_a_plain_loop_with_a_negative_loss(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(
        textwrap.dedent("""
            import copy, sys, torch, elastic_train
            from elastic_train.data.own_dataset import indices_at
            from elastic_train.diloco.gradients import piecewise_heal
            # So that even this model heals in several pieces.
            piecewise_heal.FIRST_PIECE_SHARE = 1 << 60
            torch.manual_seed(0)
            model, data = torch.nn.ModuleList(torch.nn.Linear(3, 1) for _ in range(8)), torch.randn(64, 3)
            plain = copy.deepcopy(model)
            optimizer, plain_optimizer = (torch.optim.AdamW(m.parameters(), 0.01) for m in (model, plain))

            def loss_of(heads, samples, step):
                # One head is first used long after the heal, and one never.
                chosen = [heads[sample % (6 + (step > 100))] for sample in samples]
                return torch.cat([head(data[k]) - 1 for head, k in zip(chosen, samples)]).square().mean() - 10

            with elastic_train.join(model, optimizer) as run:
                for batch in run.batches(range(64), 1):
                    (loss := loss_of(model, batch.tolist(), run.step_number)).backward()
                    run.step(loss)
            for step in range(run.steps):
                loss_of(plain, indices_at(range(2 * step, 2 * step + 2), 64, 0), step + 1).backward()
                plain_optimizer.step()
                plain_optimizer.zero_grad()
            torch.save([model.state_dict(), plain.state_dict()], sys.argv[1])
        """)
    )
    settings = {**PACED, "training.steps": 150, "diloco.sync_every": 5, "faults.at": '["0.0@5:kill"]'}
    run = launch(str(script), *as_flags(settings), arguments=(str(tmp_path / "out.pt"),))

    torch.testing.assert_close(*results(run, tmp_path))
    assert named(run, "heal_finished", replica=0)
    assert (len(named(run, "failure_detected")), named(run, "loss_spiked")) == (1, [])


@pytest.mark.slow
@pytest.mark.extended
def test_after_its_loop_a_script_has_its_own_timeouts_again(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(
        textwrap.dedent("""
            import datetime, pathlib, sys, torch, torch.distributed as dist, elastic_train
            dist.init_process_group("gloo")
            group = dist.new_group(timeout=datetime.timedelta(seconds=5))
            model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
            with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1)) as run:
                for batch in run.batches(torch.ones(64, 3), 1):
                    (loss := model(batch).sum()).backward()
                    run.step(loss)
                if run.is_first:
                    try:
                        dist.all_reduce(torch.ones(1), group=group)
                    except RuntimeError as error:
                        pathlib.Path(sys.argv[1]).write_text(str(error))
        """)
    )
    settings = {"training.steps": 2, "orchestrator.replicas": 1, "orchestrator.procs_per_replica": 2}
    run = launch(str(script), *as_flags(settings), arguments=(str(tmp_path / "error.txt"),))

    assert run.wait(END_S) == 0, run.tail()
    assert "Timed out" in (tmp_path / "error.txt").read_text()


def test_diloco_heals_a_script_and_keeps_its_schedule_at_the_run_s_step(launch, tmp_path):
    settings = {**PACED, "diloco.averaging": "updates", "diloco.sync_every": 20, "faults.at": '["0.0@25:kill"]'}
    run = start(launch, tmp_path, 120, {**settings, "validation.freq": 60, "diloco.fragments": 2})

    saved = results(run, tmp_path)

    assert named(run, "heal_finished", replica=0)
    # The restarted replica has skipped steps.
    assert saved["steps"] < saved["schedule"] == 120
    assert 2 * 0.995**120 - 1e-4 < saved["tensors"]["temperature"] < 2 * 0.995**60
    first, *_, last = named(run, "validated")
    assert last["loss"] < first["loss"] / 2
    reply = run.command("export", "--out", str(tmp_path / "exported"))
    assert reply.returncode == 0, reply.stderr
    exported = load_file(tmp_path / "exported" / "model.safetensors")
    torch.testing.assert_close(exported, {name: saved["tensors"][name] for name in exported}, atol=0, rtol=0)
    assert exported.keys() == saved["tensors"].keys() - {"average"}


@pytest.mark.slow
def test_the_classifier_of_the_examples_learns_through_a_kill(launch, tmp_path):
    script = ROOT / "examples" / "own_loop" / "classifier.py"
    settings = {"training.steps": 300, "validation.freq": 300, "faults.at": '["1.0@50:kill"]'}
    run = launch(str(script), *as_flags(settings), arguments=(str(tmp_path / "out.pt"),))

    assert "1.running_var" in results(run, tmp_path)
    assert named(run, "heal_finished", replica=1)
    assert float(named(run, "script_printed")[-1]["text"].removeprefix("accuracy: ").rstrip("%")) > 90
    assert len(script.read_text().splitlines()) < 50


def write_script(folder: Path, body: str, *, before: str = "", after: str = "") -> str:
    lines = [
        "import os, sys, torch, elastic_train",
        "model, data = torch.nn.Linear(3, 1), torch.randn(64, 3)",
        textwrap.dedent(before),
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)",
        "with elastic_train.join(model, optimizer) as run:",
        "    for batch in run.batches(data, 2):",
        "        loss = model(batch).square().mean()",
        "        loss.backward()",
        textwrap.indent(textwrap.dedent(body), 8 * " "),
        textwrap.dedent(after),
    ]
    (script := folder / "train.py").write_text("\n".join(lines))
    return str(script)


def test_an_exception_shows_the_traceback_of_the_script_as_it_was_launched(launch, tmp_path):
    (tmp_path / "helper.py").write_text("def check(step):\n    return 1 / (3 - step)\n")
    script = write_script(tmp_path, "helper.check(run.step_number)\nrun.step(loss)", before="import helper")
    run = launch(script, "--training.steps", "9", "--orchestrator.replicas", "1")

    assert run.wait(END_S) == 1, run.tail()
    (failure,) = named(run, "failure_detected")
    frames = [line.strip() for line in failure["traceback"].splitlines() if line.startswith("  File")]
    assert frames == [f'File "{script}", line 9, in <module>', f'File "{tmp_path / "helper.py"}", line 2, in check']
    assert "    helper.check(run.step_number)\n" in run.tail(40)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "before", "message"),
    [
        ("pass", "", "run.step(loss) was not called for the last batch"),
        ("run.step(loss)\nif run.step_number == 3: break", "", "the script has left its loop at step 3 of 9"),
        ("run.step(loss)", "import argparse; argparse.ArgumentParser().parse_args(['-x'])", "arguments: -x"),
        ("run.step(loss)", "sys.exit()", "train.py has ended without training"),
    ],
    ids=["no step", "break", "wrong arguments", "no join"],
)
def test_a_mistake_ends_the_run_at_once_and_is_named(launch, tmp_path, body, before, message):
    run = launch(write_script(tmp_path, body, before=before), "--training.steps", "9", "--orchestrator.replicas", "1")

    assert run.wait(END_S) == 2, run.tail()
    assert message in run.tail()
    assert not named(run, "restart_scheduled")


@pytest.mark.slow
def test_a_replica_with_another_model_is_named_and_left_out(launch, tmp_path):
    # The first of the three to get there.
    other = f"""
        try:
            os.mkdir({str(tmp_path / "taken")!r})
            model.extra = torch.nn.Parameter(torch.zeros(5))
        except FileExistsError:
            pass
    """
    run = launch(write_script(tmp_path, "run.step(loss)", before=other), *as_flags({"training.steps": 50, **PACED}),
                 "--orchestrator.replicas", "3")  # fmt: skip

    assert run.wait(END_S) == 0, run.tail()
    (failure,) = named(run, "failure_detected")
    assert "other parameter shapes than most of its peers" in failure["error"]
    assert "has built another model or batch than the first one: parameters" in run.tail(60)


@pytest.mark.slow
def test_the_lines_after_the_loop_run_once_and_again_after_a_failure(launch, tmp_path):
    room, done = tmp_path / "room", tmp_path / "room" / "done"
    after = f"open({str(done)!r}, 'a').write(f'{{run.step_number}} {{run.is_first}};')"
    # A break after the last step is harmless.
    script = write_script(tmp_path, "if run.step(loss) and run.step_number == run.steps: break", after=after)
    flags = ("--training.steps", "9", "--orchestrator.replicas", "2", "--auto_resume")
    first = launch(script, *flags)
    assert first.wait(END_S) == 1, first.tail()
    assert "the script failed after its loop: FileNotFoundError" in first.tail()
    assert [event["replica"] for event in named(first, "failure_detected")] == [0, 1]

    room.mkdir()
    for _ in range(2):
        again = launch(script, *flags)
        assert again.wait(END_S) == 0, again.tail()
    assert done.read_text() == "9 True;"


@pytest.mark.slow
def test_what_real_scripts_do_gives_the_weights_of_the_run(launch, tmp_path):
    """It has channels_last, a fused optimizer, noise on two ranks, state that `evaluate` changes, and a last break."""
    (script := tmp_path / "train.py").write_text(
        textwrap.dedent("""
            import sys, torch, elastic_train
            torch.distributed.init_process_group("gloo")
            model = torch.nn.Conv2d(3, 2, 2).to(memory_format=torch.channels_last)
            wrapped, best = torch.nn.parallel.DistributedDataParallel(model), {}
            optimizer = torch.optim.AdamW(model.parameters(), fused=True)
            def evaluate():
                return best.setdefault("loss", 1.0)
            with elastic_train.join(wrapped, optimizer, state={"best": best}, evaluate=evaluate) as run:
                for batch in run.batches(torch.randn(50, 3, 4, 4), 2):
                    noise = torch.rand(())
                    loss = (wrapped(batch) - noise).square().mean()
                    loss.backward()
                    if run.step(loss) and run.step_number == run.steps:
                        break
                torch.save((run.is_first, model.state_dict(), noise), f"{sys.argv[1]}/{torch.distributed.get_rank()}")
        """)
    )
    settings = {"orchestrator.procs_per_replica": 2, "lighthouse.min_replicas": 2, "faults.at": '["0.0@6:kill"]'}
    settings |= {"diloco.averaging": "updates", "diloco.sync_every": 5, "training.steps": 20, "validation.freq": 20}
    run = launch(str(script), *as_flags(settings), "--checkpoint.enable", arguments=(str(tmp_path),))

    assert run.wait(END_S) == 0, run.tail()
    assert named(run, "heal_finished")
    assert any("`evaluate` has changed the script's state" in note["text"] for note in named(run, "note"))
    (is_first, weights, noise), (is_second_first, _, other_noise) = (torch.load(tmp_path / rank) for rank in "01")
    assert (is_first, is_second_first, bool(noise == other_noise)) == (True, False, False)
    assert run.command("export", "--out", str(tmp_path / "exported")).returncode == 0
    torch.testing.assert_close(load_file(tmp_path / "exported" / "model.safetensors"), dict(weights), atol=0, rtol=0)


@pytest.mark.slow
def test_a_script_reads_the_run_s_texts_on_other_hosts_that_lack_its_files(launch, tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "bigram.py").write_text("import torch\nmodel = torch.nn.Embedding(2048, 2048)\n")
    (script := code / "train.py").write_text(
        textwrap.dedent("""
            import torch, elastic_train
            from bigram import model
            optimizer = torch.optim.Adam(model.parameters(), lr=0.3)
            with elastic_train.join(model, optimizer) as run:
                for batch in run.batches(batch_size=4):
                    loss = torch.nn.functional.cross_entropy(model(batch["input"]).mT, batch["labels"])
                    loss.backward()
                    run.step(loss)
        """)
    )
    settings = {"training.dataset": "stdlib", "training.seq_len": 64, "training.dataloader.log_samples": "true"}
    settings |= {"scheduler.kind": "process", "orchestrator.replicas": 2, "lighthouse.min_replicas": 2}
    run = launch(str(script), *as_flags({**settings, "training.steps": 20, "faults.at": '["1.0@5:kill"]'}))
    run.wait_for_event("run_started", END_S)
    for file in code.iterdir():
        file.unlink()

    assert run.wait(END_S) == 0, run.tail()
    check_invariants(run)
    assert named(run, "heal_finished")
    first, *_, last = read_all(run.run_dir / "metrics.jsonl")
    assert last["loss"] < first["loss"] - 0.5
    assert "trained on 10.2 k of 10.2 k tokens" in run.tail(40)
    assert check_samples(run)[1]["failed"] == []


@pytest.mark.slow
@pytest.mark.parametrize("averaging", ["gradients", pytest.param("updates", marks=pytest.mark.extended)])
def test_a_script_heals_on_accelerators(launch, simulated, tmp_path, averaging):
    settings = {"diloco.averaging": averaging, "diloco.sync_every": 2, "diloco.backend": "nccl"}
    settings |= {"faults.at": '["0.0@4:kill"]', "lighthouse.min_replicas": 2, "validation.freq": 4}
    run = start(launch, tmp_path, 12, settings, machine=simulated(devices=2))

    saved = results(run, tmp_path)

    assert {event["device"] for event in named(run, "first_step")} == {"cuda"}
    assert len(named(run, "failure_detected")) == len(named(run, "heal_finished")) == 1
    if averaging == "gradients":
        assert_as_plain_loop(saved, 12, 2 * own_loop.BATCH)
