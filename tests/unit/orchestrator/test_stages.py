"""What the controller learns from a script, stage by stage. The fault simulator plays the change between two."""

import asyncio
from dataclasses import replace

import pytest

from elastic_train.config.length import STEPS
from elastic_train.config.live import SYNC_EVERY, with_settings
from elastic_train.config.script import with_steps
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.observe.messages import tokens_trained
from elastic_train.orchestrator import go_back
from elastic_train.orchestrator.go_back import GoBack
from elastic_train.orchestrator.restore import begin_run_attempt
from elastic_train.orchestrator.stages import Stages
from elastic_train.replica.checkpoint.storage import check
from elastic_train.replica.stage import Stage
from elastic_train.run_state.state import RunState
from tests.support.contexts import context_in
from tests.unit.orchestrator.test_auto_resume import FACTS, save
from tests.unit.replica.test_stage import SCRIPT

OPEN = with_settings(with_steps(SCRIPT, OPEN_LENGTH), {"training.seq_len": 1, "recovery.on_spike": "go_back"})


def make_run(folder):
    run = context_in(folder, config=OPEN)
    assert run.changes.planned_end == OPEN_LENGTH
    return run


def join(run, replica=0, **fields):
    usual = {"stage": 1, "steps": 20, "batch_size": 8, "accumulate": 1, "samples": 64, "data_digest": "a"}
    run.log.emit("script_joined", replica=replica, **usual | {"tokens": 320, "step_tokens": 16} | fields)


def begin_second_stage(run):
    save(run.folder.path, replace(FACTS, tokens=320))
    checkpoint = check(run.folder.path / "checkpoint" / "step-20")
    begin_run_attempt(run, [], checkpoint, (), Stage(finished=(checkpoint,), first_attempt=1))


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"data_digest": "b"}, "the datasets of replicas 0 and 1 differ in their content"),
        ({"samples": 63}, "differ in size (64, 63)"),
        ({"steps": 21}, "would end at steps 20 and 21"),
        ({}, None),
        ({"stage": 2, "data_digest": "b"}, None),
    ],
)
def test_replicas_whose_scripts_disagree_do_not_begin(tmp_path, other, words):
    run = make_run(tmp_path)
    Stages(run, None, None)
    join(run)
    join(run, 1, **other)

    async def opens():
        barrier = run.run_attempt.barrier
        tasks = [asyncio.ensure_future(work) for work in (*map(barrier.arrive, (0, 1)), barrier.open_when_ready(60, 1))]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        return barrier.is_open

    request = run.run_attempt.restore_request
    assert asyncio.run(opens()) == (words is None) == (request is None)
    assert words is None or (request.cause == "config_error" and words in request.reason)


def test_each_stage_has_the_end_that_its_script_names_and_keeps_the_other_changes(tmp_path):
    run = make_run(tmp_path)
    join(run, steps=50)
    assert run.changes.committed.schedule.steps == run.changes.wanted.training.steps == 50
    run.changes.set({STEPS: 20, SYNC_EVERY: 5})

    begin_second_stage(run)
    # Of a replica that was behind.
    join(run, steps=50)
    assert run.changes.planned_end == OPEN_LENGTH
    join(run, stage=2, steps=27)

    live = run.changes.committed
    assert (live.schedule.first_step, live.schedule.steps, live.config.diloco.sync_every) == (20, 27, 5)
    assert run.changes.wanted.training.steps == 27


def test_going_back_skips_the_script_s_steps_and_stays_within_the_stage(tmp_path, monkeypatch):
    monkeypatch.setattr(go_back, "samples_by_shard", lambda path: [160, 160])
    run = make_run(tmp_path)
    watch = GoBack(run)
    join(run)
    save(tmp_path, replace(FACTS, step=10))
    assert asyncio.run(watch.plan_skip(check(tmp_path / "checkpoint/step-10"), "non_finite", 13)).samples == (3 * 16,)

    begin_second_stage(run)
    join(run, stage=2, steps=40, batch_size=3)
    checkpoint = asyncio.run(watch.choose_checkpoint())
    skip = asyncio.run(watch.plan_skip(checkpoint, "non_finite", 25))

    assert (checkpoint.info.step, skip.at, skip.samples) == (20, (0, 0), (5 * 6,))


@pytest.mark.parametrize(
    ("units", "unit"),
    [((None, None), "samples"), (("batches", "batches"), "batches"), (("batches", None), "samples and batches")],
)
def test_the_views_count_through_the_stages(tmp_path, units, unit):
    run, state = make_run(tmp_path), RunState()
    run.log.subscribe(state.apply)
    run.log.emit("run_started", replicas=2, unit="samples", script="train.py")
    commit = {"replica": 0, "participants": [0, 1]}
    join(run, unit=units[0])
    run.log.emit("sync_committed", **commit, outer_step=1, inner_step=20, all_tokens=320)
    begin_second_stage(run)
    assert (state.stage, state.steps) == (2, None)
    join(run, stage=2, steps=30, tokens=60, step_tokens=6, unit=units[1])
    run.log.emit("sync_committed", **commit, outer_step=2, inner_step=30, all_tokens=60)

    assert (state.steps, tokens_trained(state)) == (30, f"trained on 380 of 380 {unit} (100 %)")
