"""The checkpoints of a script's finished stages: they stay, a resume finds them, and they say where a stage ends."""

import shutil
from dataclasses import replace

import pytest

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.length import STEPS
from elastic_train.config.live import ConfigHistory
from elastic_train.config.script import with_steps
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.orchestrator.inherited_changes import inherit
from elastic_train.replica.checkpoint.manifest_file import MANIFEST, StageEnd
from elastic_train.replica.checkpoint.storage import check
from elastic_train.replica.stage import find_stage, last_step_of, mark_concluded
from tests.support.checkpoints import steps_in
from tests.unit.orchestrator.test_auto_resume import FACTS, begin_run, save

SCRIPT = replace(with_steps(RunConfig(), 20), job=replace(RunConfig().job, script=("train.py",)))
SECOND = replace(FACTS, step=30, state_hash="b", stage_ends=(StageEnd(20, "a"),))


def test_a_stage_s_last_checkpoint_stays_through_the_runs_of_a_job_and_does_not_count(tmp_path):
    first = begin_run(tmp_path / "job")
    for info in (replace(FACTS, step=10), FACTS, SECOND):
        save(first, info, keep=2)
    second = begin_run(tmp_path / "job")
    for step in (33, 36):
        save(second, replace(SECOND, step=step), keep=2)

    assert (steps_in(first / "checkpoint"), steps_in(second / "checkpoint")) == ([20], [36, 33])
    stage = find_stage(check(second / "checkpoint" / "step-36"), [first / "checkpoint"])
    assert (stage.number, stage.first_step, stage.ends) == (2, 20, SECOND.stage_ends)


def test_a_resume_from_a_stage_s_end_begins_the_next_once_the_script_has_come_to_that(tmp_path):
    save(tmp_path)
    last = check(tmp_path / "checkpoint" / "step-20")
    assert find_stage(last).number == 1

    mark_concluded(last)

    assert find_stage(check(last.path)).finished == (last,)


def test_a_resume_names_the_checkpoint_that_it_lacks_and_takes_no_other_of_that_step(tmp_path):
    save(tmp_path / "run", SECOND)
    for name, info in {
        "own": FACTS,
        "other": replace(FACTS, state_hash="c"),
        "weights": replace(FACTS, full=False),
    }.items():
        save(tmp_path / name, info)
    resumed, copy = check(tmp_path / "run/checkpoint/step-30"), tmp_path / "run/checkpoint/step-20"

    with pytest.raises(EnvironmentProblem, match=f"step 20.* stage 1, and that is missing: put a sound copy at {copy}"):
        find_stage(resumed, [tmp_path / "other/checkpoint", tmp_path / "weights/checkpoint"])
    shutil.copytree(tmp_path / "own/checkpoint/step-20", copy)
    assert find_stage(resumed).finished[0].path == copy
    (copy / MANIFEST).write_text("{")
    with pytest.raises(EnvironmentProblem, match="is damaged"):
        find_stage(resumed)


@pytest.mark.parametrize(
    ("given", "moved_to", "flags", "end"),
    [
        (20, None, (), 40),
        (20, 55, (), 55),
        (20, 55, (STEPS,), 40),
        (OPEN_LENGTH, None, (), OPEN_LENGTH),
        (OPEN_LENGTH, 55, (), 55),
    ],
)
def test_a_resume_keeps_the_moved_end_of_its_stage_and_the_length_of_the_others(given, moved_to, flags, end):
    history = ConfigHistory(changes={STEPS: [given, moved_to]} if moved_to else {})

    config, history, _ = inherit(with_steps(SCRIPT, given), replace(SECOND, history=history), flags)

    assert (config.training.steps, last_step_of(config, history, 20)) == (given, end)
