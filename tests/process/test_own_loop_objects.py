"""A script's buffers, gradients and state through a kill and a resume, against a plain loop."""

import itertools
import runpy
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from elastic_train.data.own_dataset import indices_at
from elastic_train.replica.checkpoint.content import fill
from elastic_train.replica.checkpoint.tensor_files import tensor_reader
from tests.support import buffer_zoo
from tests.support.buffer_zoo import DATA, PASSES, ROWS
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags

END_S = 240
STEPS = 120


def through_a_kill_and_a_resume(launch, script, settings, *, step_s, further_steps=None, **options):
    """Stop a run once its killed replica is back, and resume it. Return both runs."""
    first = launch(script, *as_flags(settings | {"debug.min_step_s": step_s, "faults.at": '["0.0@5:kill"]'}), **options)
    first.wait_for_event("joined", END_S)
    first.process.send_signal(signal.SIGTERM)
    assert first.wait(END_S) == 130, first.tail()
    if further_steps:
        settings = settings | {"training.steps": named(first, "checkpoint_saved")[-1]["inner_step"] + further_steps}
    again = settings | {"resume": first.run_dir, "faults.at": "[]", "debug.min_step_s": 0}
    resumed = launch(script, *as_flags(again), name="resumed", **options)
    assert resumed.wait(END_S) == 0, resumed.tail()
    return first, resumed


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "ranks"), [(3, 1), pytest.param(2, 2, marks=pytest.mark.extended)])
def test_buffers_end_as_under_ddp_through_a_kill_and_a_resume(launch, tmp_path, replicas, ranks):
    layout = {"training.steps": STEPS, "orchestrator.replicas": replicas, "orchestrator.procs_per_replica": ranks}
    first, resumed = through_a_kill_and_a_resume(
        launch, buffer_zoo.__file__, layout, step_s=0.15, arguments=(str(tmp_path),)
    )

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


STEPS_AFTER_EACH_BATCH = """
    import sys, torch, elastic_train
    model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    total = torch.zeros(1, 2, dtype=torch.float64)
    try:
        with elastic_train.join(model, optimizer, state={"schedule": schedule, "total": total}) as run:
            for batch in run.batches(range(50), 2):
                if sys.argv[1:]:
                    optimizer.param_groups[0]["lr"] = 1 / (1 + batch.sum().item())
                (loss := -model.weight.sum()).backward()
                run.step(loss)
                schedule.step()
                total += model.weight.detach()
    finally:
        if run.is_first:
            print(total[0, 0].item())
"""


@pytest.mark.slow
def test_a_schedule_and_an_average_that_follow_each_batch_move_once_in_a_step_also_on_a_survivor(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(STEPS_AFTER_EACH_BATCH))
    settings = {"training.steps": 40, "orchestrator.replicas": 2, "debug.min_step_s": 0.1}
    run = launch(str(script), *as_flags({**settings, "faults.at": '["0.0@5:kill"]'}))

    assert run.wait(END_S) == 0, run.tail()
    assert [float(event["text"]) for event in named(run, "script_printed")] == [
        pytest.approx(sum(itertools.accumulate(0.99**step for step in range(40))))
    ]


@pytest.mark.slow
@pytest.mark.extended
def test_a_rate_that_follows_the_batch_ends_the_run_with_a_checkpoint(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(STEPS_AFTER_EACH_BATCH))
    settings = {"training.steps": 100_000, "orchestrator.replicas": 2}
    run = launch(str(script), *as_flags(settings), arguments=("by batch",))

    assert run.wait(END_S) == 2, run.tail()
    assert "different learning rates for the batches of step" in run.tail()
    assert 1 <= named(run, "checkpoint_saved")[-1]["inner_step"] < 5


FORGETS_ITS_AVERAGE = """
    import copy, sys, torch, elastic_train
    from torch.distributed.fsdp import fully_shard

    def main():
        torch.distributed.init_process_group("gloo")
        # Its single row leaves the second rank an empty shard.
        model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
        torch.nn.init.zeros_(model.weight)
        total = fully_shard(copy.deepcopy(model).requires_grad_(False))
        fully_shard(model)
        count = 0
        with elastic_train.join(model, torch.optim.SGD(model.parameters(), 1.0)) as run:
            for batch in run.batches(torch.ones(50, 2, dtype=torch.float64), 1):
                (loss := -model(batch).mean()).backward()
                if run.step(loss):
                    total.weight += model.weight.detach()
                    count += 1
        torch.save(total.weight.full_tensor() / count, sys.argv[1] + str(torch.distributed.get_rank()))

    main()
"""


@pytest.mark.slow
def test_a_sharded_average_that_is_not_in_the_state_outlasts_a_kill_and_a_resume(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(FORGETS_ITS_AVERAGE))
    layout = {"training.steps": STEPS, "orchestrator.replicas": 2, "orchestrator.procs_per_replica": 2}
    first, _ = through_a_kill_and_a_resume(
        launch, str(script), layout, step_s=0.3, arguments=(str(tmp_path / "total"),)
    )

    assert torch.load(tmp_path / "total0").tolist() == [[pytest.approx((STEPS + 1) / 2)] * 2]
    assert any("changes `total`" in event["text"] for event in named(first, "note"))


CHANGES_ITS_WEIGHTS = """
    import torch, elastic_train
    model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1, 0.9, weight_decay=0.01)) as run:
        for _ in run.batches(range(50), 2):
            (loss := model.weight.sum()).backward()
            if run.step(loss):
                model.weight.data.mul_(1.001)
        print(model.weight[0, 0].item())
"""


@pytest.mark.slow
def test_a_joiner_gets_the_weights_that_a_script_has_changed_after_each_step(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(CHANGES_ITS_WEIGHTS))
    layout = {"training.steps": 100_000, "orchestrator.replicas": 2}
    run, resumed = through_a_kill_and_a_resume(launch, str(script), layout, step_s=0.02, further_steps=1)

    last_step = named(run, "checkpoint_saved")[-1]["inner_step"] + 1
    weight = torch.zeros((), dtype=torch.float64)
    weight.grad, optimizer = torch.ones_like(weight), torch.optim.SGD([weight], 0.1, 0.9, weight_decay=0.01)
    for _ in range(last_step):
        optimizer.step()
        weight.mul_(1.001)
    assert not named(run, "fenced")
    assert [float(event["text"]) for event in named(resumed, "script_printed")] == [pytest.approx(weight.item())]


HAS_QUANTIZED_PARTS = """
    import sys, torch, elastic_train
    from torch import nn
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    def build():
        torch.manual_seed(0)
        model, teacher = (nn.Sequential(nn.Embedding(8, 32), nn.Linear(32, 32), nn.Linear(32, 32)) for _ in range(2))
        for frozen in (model[1], teacher):
            quantize_(frozen.requires_grad_(False), Int8WeightOnlyConfig())
        optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.1)
        return model, teacher, optimizer

    if __name__ == "__main__":
        model, teacher, optimizer = build()
        with elastic_train.join(model, optimizer) as run:
            for batch in run.batches(torch.utils.data.DataLoader(range(8), 4)):
                (loss := (model(batch) - teacher(batch)).square().mean()).backward()
                run.step(loss)
        torch.save(model[2].weight, sys.argv[1])
"""


@pytest.mark.slow
def test_frozen_weights_and_a_teacher_may_be_quantized(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(HAS_QUANTIZED_PARTS))
    layout, saved = {"training.steps": 100_000, "orchestrator.replicas": 2}, tmp_path / "weight.pt"
    run, _ = through_a_kill_and_a_resume(
        launch, str(script), layout, step_s=0.05, further_steps=3, arguments=(str(saved),)
    )

    model, teacher, optimizer = runpy.run_path(str(script))["build"]()
    for _ in range(named(run, "checkpoint_saved")[-1]["inner_step"] + 3):
        (model(torch.arange(8)) - teacher(torch.arange(8))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(torch.load(saved), model[2].weight)


TRAINS_A_CRITIC = """
    import torch, elastic_train
    model, critic = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    critic_optimizer = torch.optim.SGD(critic.parameters(), 0.1)
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1)) as run:
        for batch in run.batches(torch.ones(50, 1), 2):
            (loss := critic(model(batch)).sum()).backward()
            if run.step(loss):
                critic_optimizer.step()
"""


MAKES_ITS_AVERAGE_IN_THE_LOOP = """
    import torch, elastic_train
    def main():
        model, average = torch.nn.Linear(4, 4), None
        with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1)) as run:
            for batch in run.batches(torch.randn(50, 4), 2):
                (loss := model(batch).sin().sum()).backward()
                if run.step(loss) and run.step_number > 20:
                    average = average or torch.optim.swa_utils.AveragedModel(model)
                    average.update_parameters(model)
    main()
"""


KEEPS_THE_BEST = """
    import copy, torch, elastic_train
    model, best = torch.nn.Linear(4, 4), None
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1)) as run:
        for batch in run.batches(torch.randn(50, 4), 2):
            (loss := model(batch).sin().sum()).backward()
            if run.step(loss) and run.step_number % 10 == 0:
                also_saved = copy.deepcopy(model.state_dict())
                best = copy.deepcopy(also_saved)
    model.load_state_dict(best)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "message"),
    [
        (TRAINS_A_CRITIC, "with another optimizer (SGD)"),
        (MAKES_ITS_AVERAGE_IN_THE_LOOP, "in `average`"),
        (KEEPS_THE_BEST, "in `best`"),
    ],
    ids=["an optimizer", "an average", "the best weights"],
)
def test_what_join_cannot_keep_equal_ends_the_run_with_a_checkpoint(launch, tmp_path, source, message):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(source))
    run = launch(str(script), *as_flags({"training.steps": 100_000, "orchestrator.replicas": 2}))

    assert run.wait(END_S) == 2, run.tail()
    assert message in run.tail()
    assert named(run, "checkpoint_saved")


KEEPS_THE_BEST_IN_ITS_STATE = """
    import copy, math, sys, torch, elastic_train
    model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    best = {"weights": None, "loss": math.inf}
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 1.0), state={"best": best}) as run:
        for _ in run.batches(range(50), 2):
            (loss := -model.weight.sum()).backward()
            if run.step(loss) and (held_out := abs(model.weight[0, 0].item() - 3)) < best["loss"]:
                best.update(weights=copy.deepcopy(model.state_dict()), loss=held_out)
    model.load_state_dict(best["weights"])
    print(model.weight[0, 0].item())
"""


@pytest.mark.slow
def test_the_best_weights_in_the_state_outlast_a_kill_and_a_resume(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(KEEPS_THE_BEST_IN_ITS_STATE))
    layout = {"training.steps": 100_000, "orchestrator.replicas": 2}
    _, resumed = through_a_kill_and_a_resume(launch, str(script), layout, step_s=0.02, further_steps=1)

    assert [event["text"] for event in named(resumed, "script_printed")] == ["3.0"]


REMEMBERS_IN_VARIABLES = """
    import math, sys, torch, elastic_train
    def main():
        model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
        torch.nn.init.zeros_(model.weight)
        lowest, batches = math.inf, 0
        with elastic_train.join(model, torch.optim.SGD(model.parameters(), 1.0)) as run:
            for _ in run.batches(range(50), 2):
                batches += 1
                (loss := -model.weight.sum() * batches).backward()
                if run.step(loss) and (held_out := abs(model.weight[0, 0].item() - 3)) < lowest:
                    lowest, best_step = held_out, run.step_number
                    if run.is_first:
                        torch.save(model.state_dict(), sys.argv[1])
        print(best_step, model.weight[0, 0].item())
    main()
"""


@pytest.mark.slow
def test_the_lowest_loss_and_a_count_in_plain_variables_outlast_a_kill_and_a_resume(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(REMEMBERS_IN_VARIABLES))
    layout, best = {"training.steps": 100_000, "orchestrator.replicas": 2}, tmp_path / "best.pt"
    run, resumed = through_a_kill_and_a_resume(
        launch, str(script), layout, step_s=0.02, further_steps=2, arguments=(str(best),)
    )

    steps = named(run, "checkpoint_saved")[-1]["inner_step"] + 2
    assert [event["text"] for event in named(resumed, "script_printed")] == [f"2 {steps * (steps + 1) / 2}"]
    assert torch.load(best)["weight"].tolist() == [[3.0, 3.0]]
    assert any("`batches`, `best_step`, `lowest`" in event["text"] for event in named(run, "note"))


HIDES_ITS_CHANGES = """
    import collections, functools, torch, elastic_train
    class Meter:
        total = 0
        def add(self, x):
            self.total += x
            return self.total
    model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    meters, count = collections.defaultdict(Meter), functools.partial((counter := Meter()).add, 1)
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 1.0)) as run:
        for _ in run.batches(range(50), 2):
            (loss := -model.weight.sum() * count()).backward()
            if run.step(loss):
                meters[run.step_number % 2].add(run.step_number)
    print(float(sum(each.total for each in meters.values())), model.weight[0, 0].item())
"""


@pytest.mark.slow
def test_changes_that_the_source_does_not_show_outlast_a_kill_and_a_resume(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(HIDES_ITS_CHANGES))
    layout = {"training.steps": 100_000, "orchestrator.replicas": 2}
    run, resumed = through_a_kill_and_a_resume(launch, str(script), layout, step_s=0.02, further_steps=2)

    total = float(sum(range(named(run, "checkpoint_saved")[-1]["inner_step"] + 3)))
    assert [event["text"] for event in named(resumed, "script_printed")] == [f"{total} {total}"]


SETS_UP_AND_RESETS = """
    import torch, elastic_train
    model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    torch.distributed.init_process_group("gloo")
    wrapped, last, count, bar = torch.nn.parallel.DistributedDataParallel(model), -1, 0, None
    with elastic_train.join(wrapped, torch.optim.SGD(model.parameters(), 1.0)) as run:
        for _ in run.batches(range(50), 2):
            if (run.step_number - 1) // 7 != last:
                last, count, bar = (run.step_number - 1) // 7, 0, slice(1)
            (loss := -wrapped(torch.ones(2, dtype=torch.float64)).sum() * (count + bar.stop)).backward()
            if run.step(loss):
                count += 1
    if run.is_first:
        print(model.weight[0, 0].item())
"""


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_a_block_that_sets_up_each_epoch_resets_its_count_once_through_a_kill_and_a_resume(launch, tmp_path, ranks):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(SETS_UP_AND_RESETS))
    layout = {"training.steps": 100_000, "orchestrator.replicas": 2, "orchestrator.procs_per_replica": ranks}
    run, resumed = through_a_kill_and_a_resume(launch, str(script), layout, step_s=0.02, further_steps=2)

    steps = named(run, "checkpoint_saved")[-1]["inner_step"] + 2
    assert [event["text"] for event in named(resumed, "script_printed")] == [
        f"{sum(1.0 + at % 7 for at in range(steps))}"
    ]


DIES_AS_IT_SAVES = """
    import os, sys, torch, elastic_train
    from pathlib import Path
    out = Path(sys.argv[1])
    model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    history = []

    def save(step):
        with open(out / "savers", "a") as savers:
            print(step, file=savers)
        if step == 20 and not (out / "20.pt").exists():
            (out / "20.pt").write_text("half of it")
            os.kill(os.getpid(), 9)
        torch.save(model.state_dict(), out / f"{step}.pt")

    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 1.0)) as run:
        for _ in run.batches(range(50), 2):
            BEFORE
            (loss := -model.weight.sum()).backward()
            if run.step(loss):
                history.append(loss.detach())
                AFTER
    torch.save(history, out / "history")
"""
SAVE = "if (step := {}) % 10 == 0 and run.is_first: save(step)"


@pytest.mark.slow
@pytest.mark.parametrize("place", ["after", pytest.param("before", marks=pytest.mark.extended)])
def test_another_replica_saves_for_a_first_that_dies_in_its_step_or_its_save(launch, tmp_path, place):
    before = SAVE.format("run.step_number - 1") if place == "before" else "pass"
    after = SAVE.format("run.step_number") if place == "after" else "pass"
    source = textwrap.dedent(DIES_AS_IT_SAVES).replace("BEFORE", before).replace("AFTER", after)
    (script := tmp_path / "train.py").write_text(source)
    kill = f'["0.0@{10 + (place == "before")}:kill"]'
    settings = {"training.steps": 31, "orchestrator.replicas": 3, "faults.at": kill}
    run = launch(str(script), *as_flags(settings), arguments=(str(tmp_path),))

    assert run.wait(END_S) == 0, run.tail()
    for step in (10, 20, 30):
        assert torch.load(tmp_path / f"{step}.pt")["weight"].tolist() == [[step, step]]
    # Before the step a replica saves again with each batch that it takes over.
    assert place == "before" or (tmp_path / "savers").read_text().split() == ["10", "20", "20", "30"]
    assert [loss.item() for loss in torch.load(tmp_path / "history")] == [-2.0 * step for step in range(31)]


@pytest.mark.slow
@pytest.mark.extended
def test_a_replica_of_two_ranks_saves_for_a_first_that_hangs_in_its_save(launch, tmp_path):
    source = (
        textwrap.dedent(DIES_AS_IT_SAVES).replace("BEFORE", "pass").replace("AFTER", SAVE.format("run.step_number"))
    )
    source = source.replace("os.kill(os.getpid(), 9)", "__import__('threading').Event().wait()").replace(
        "history = []",
        "history = []\ntorch.distributed.init_process_group('gloo')\n"
        "wrapped = torch.nn.parallel.DistributedDataParallel(model)",
    )
    (script := tmp_path / "train.py").write_text(source.replace("join(model,", "join(wrapped,"))
    layout = {"orchestrator.replicas": 2, "orchestrator.procs_per_replica": 2}
    settings = {"training.steps": 25, "recovery.hang_timeout_s": 10, "diloco.grace_s": 2}
    run = launch(str(script), *as_flags(layout | settings), arguments=(str(tmp_path),))

    assert run.wait(END_S) == 0, run.tail()
    assert torch.load(tmp_path / "20.pt")["weight"].tolist() == [[20, 20]]
    assert [event["replica"] for event in named(run, "failure_detected")] == [0]


@pytest.mark.slow
def test_a_lowest_loss_that_only_one_replica_knows_is_refused_before_the_first_step(launch, tmp_path):
    source = REMEMBERS_IN_VARIABLES.replace("run.step(loss) and", "run.step(loss) and run.is_first and")
    (script := tmp_path / "train.py").write_text(textwrap.dedent(source))
    run = launch(str(script), "--orchestrator.replicas", "2", arguments=(str(tmp_path / "best.pt"),))

    assert run.wait(END_S) == 2, run.tail()
    assert "needs `lowest` for the weights that it saves" in run.tail()
    assert not (tmp_path / "best.pt").exists()


@pytest.mark.slow
@pytest.mark.parametrize("averaging", ["gradients", "updates"])
def test_a_copy_of_the_last_step_but_one_ends_the_run(launch, tmp_path, averaging):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(KEEPS_THE_BEST))
    run = launch(
        str(script),
        *as_flags(
            {
                "training.steps": 11,
                "diloco.averaging": averaging,
                "diloco.sync_every": 1 if averaging == "gradients" else 11,
            }
        ),
    )

    assert run.wait(END_S) == 2, run.tail()
    assert "in `best`" in run.tail()


GATHERS_SNAPSHOTS = """
    import torch, elastic_train
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
    torch.distributed.init_process_group("gloo")
    model, snapshots = torch.distributed.fsdp.fully_shard(torch.nn.Linear(4, 5)), []
    on_first_rank = StateDictOptions(full_state_dict=True, cpu_offload=True)
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.001)) as run:
        for batch in run.batches(torch.randn(50, 4), 2):
            (loss := model(batch).sin().sum()).backward()
            if run.step(loss) and run.step_number == 3:
                snapshots.append(get_model_state_dict(model, options=on_first_rank))
"""


@pytest.mark.slow
def test_a_gathered_copy_on_one_rank_ends_the_run(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(GATHERS_SNAPSHOTS))
    layout = {"training.steps": 100_000, "orchestrator.replicas": 1, "orchestrator.procs_per_replica": 2}
    run = launch(str(script), *as_flags(layout))

    assert run.wait(END_S) == 2, run.tail()
    assert "in `snapshots`" in run.tail()


HAS_A_SHARDED_REFERENCE = """
    import copy, torch, elastic_train
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
    torch.distributed.init_process_group("gloo")
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 4))
    reference = copy.deepcopy(model).requires_grad_(False)
    for each in (model[0], model, reference[0], reference):
        fully_shard(each, mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.001)) as run:
        for batch in run.batches(torch.randn(50, 8), 2):
            with torch.no_grad():
                target = reference(batch)
            (loss := (model(batch) - target).float().sin().sum()).backward()
            run.step(loss)
"""


@pytest.mark.slow
def test_a_reference_that_fsdp_leaves_gathered_is_no_new_copy(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(HAS_A_SHARDED_REFERENCE))
    layout = {"training.steps": 10, "orchestrator.replicas": 1, "orchestrator.procs_per_replica": 2}
    run = launch(str(script), *as_flags(layout))

    assert run.wait(END_S) == 0, run.tail()
    assert not any("`reference`" in event["text"] for event in named(run, "note"))


REPLACES_ITS_TARGET = """
    import copy, sys, torch, elastic_train
    model = torch.nn.Linear(4, 4)
    target, state = copy.deepcopy(model), {"more": {}} if "more" in sys.argv else {}
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1), state=state) as run:
        for batch in run.batches(torch.randn(50, 4), 2):
            (loss := (model(batch) - target(batch)).sin().sum()).backward()
            if run.step(loss) and run.step_number % 12 == 0:
                if sys.argv[1:]:
                    left_over = copy.deepcopy(model.state_dict())
                    target.load_state_dict(left_over)
                else:
                    target = copy.deepcopy(model)
"""


@pytest.mark.slow
def test_a_run_that_has_ended_for_a_replaced_copy_is_resumed_once_that_changes_in_place(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(REPLACES_ITS_TARGET))
    run = launch(str(script), *as_flags({"training.steps": 100_000, "orchestrator.replicas": 2}))
    assert run.wait(END_S) == 2, run.tail()
    assert "like the weights in `target`" in run.tail()
    flags = as_flags({"resume": run.run_dir, "training.steps": named(run, "checkpoint_saved")[-1]["inner_step"] + 20})

    with_more = launch(str(script), *flags, arguments=("more",), name="with_more")
    assert with_more.wait(END_S) == 2, with_more.tail()
    assert "give join the state that it had" in with_more.tail()

    mended = launch(str(script), *flags, arguments=("mended",), name="mended")
    assert mended.wait(END_S) == 0, mended.tail()
    assert any("changes `target`" in event["text"] for event in named(mended, "note"))


BUFFERS_OF_EACH_RANK = """
    import torch, elastic_train
    torch.distributed.init_process_group("gloo")
    model = torch.nn.Linear(1, 1)
    for name in "abcdef":
        model.register_buffer(name, torch.zeros(100))
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    with elastic_train.join(wrapped, torch.optim.SGD(model.parameters(), 0.1)) as run:
        for batch in run.batches(torch.ones(50, 1), 2):
            (loss := wrapped(batch).sum()).backward()
            for buffer in model.buffers():
                buffer.fill_(1 + torch.distributed.get_rank())
            run.step(loss)
"""


@pytest.mark.slow
def test_with_diloco_a_checkpoint_has_all_buffers_of_the_first_rank(launch, tmp_path):
    (script := tmp_path / "train.py").write_text(textwrap.dedent(BUFFERS_OF_EACH_RANK))
    settings = {"training.steps": 8, "orchestrator.replicas": 1, "orchestrator.procs_per_replica": 2}
    settings |= {"diloco.averaging": "updates", "diloco.sync_every": 4}
    run = launch(str(script), *as_flags(settings))
    assert run.wait(END_S) == 0, run.tail()

    stored = {f"module.{name}": torch.zeros(100) for name in "abcdef"}
    fill(stored, tensor_reader(Path(named(run, "checkpoint_saved")[-1]["path"])))

    assert torch.stack(list(stored.values())).unique().tolist() == [1.0]
