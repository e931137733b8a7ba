"""What a resumed run takes over of the changes that were made while the runs before it trained."""

import re
import signal
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from elastic_train.cli import train_commands
from elastic_train.config import Loaded, RunConfig, SchedulerConfig, to_toml
from elastic_train.config.live import GRACE, LATER_INTERVALS, REPLICAS, SYNC_EVERY, ConfigHistory
from elastic_train.config.mixture import SOURCES
from elastic_train.orchestrator import run_length
from elastic_train.orchestrator.inherited_changes import inherit
from elastic_train.orchestrator.run_length import Length
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import training_identity

TEXT = """
model.flavor = "tiny"
lr_scheduler.warmup_steps = 0
training.steps = 1000
diloco.sync_every = 10
"""
FILE = Path("mine.toml")
STEPS, MOMENTUM = "training.steps", "diloco.outer_momentum"
JOB = ("controller-job", FILE, "--run_dir", "job")


class Run(NamedTuple):
    """What a command has handed to the training."""

    loaded: Loaded
    history: ConfigHistory
    folder: Path

    @property
    def config(self) -> RunConfig:
        return self.loaded.config

    @property
    def notes(self) -> list[str]:
        return [note for note in self.loaded.notes if "as changed" in note or "is trained by" in note]

    def save(self, step: int, settings: dict[str, Any], full: bool = True) -> None:
        """Write a checkpoint, as after these changes."""
        (staging := self.folder / "checkpoint" / "staging").mkdir(parents=True)
        (staging / "config.toml").write_text(to_toml(self.config))
        origin, history = training_identity(self.config), self.history.after(self.config, settings)
        info = CheckpointInfo(
            step=step, outer_step=step // 10, state_hash="", full=full, origin=origin, history=history
        )
        finish(staging, info, keep=0)


@pytest.fixture
def start(call, monkeypatch, in_tmp_path):
    """Runs a command up to the training. Returns None if it does not train."""
    started: list[Run] = []

    def train(loaded, history, name, run_dir, resume, job=None, **_):
        started.append(Run(loaded, history, run_dir))
        run_dir.mkdir(exist_ok=True)
        (run_dir / "events.jsonl").touch()
        (run_dir / "config.toml").write_text(to_toml(loaded.config))
        if job is not None:
            job.write(run_dir)
        return 0

    def start(*words):
        code, _, error = call(*words)
        assert code == 0, error
        return started.pop() if started else None

    FILE.write_text(TEXT)
    monkeypatch.setattr(train_commands, "_train", train)
    kept = {number: signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGTERM)}
    yield start
    for number, handler in kept.items():
        signal.signal(number, handler)


@pytest.fixture
def run(start):
    """Starts the file in a folder of that name."""
    return lambda name, *flags: start("run", FILE, "--run_dir", name, *flags)


@pytest.mark.parametrize("config", [[FILE], []], ids=["the file", "the stored config"])
def test_a_config_that_does_not_know_of_the_changes_does_not_undo_them(start, run, config) -> None:
    run("a").save(100, {SYNC_EVERY: 50, GRACE: 2.0})
    resumed = start("run", *config, "--run_dir", "b", "--resume", "a")
    assert (resumed.config.diloco.sync_every, resumed.config.diloco.grace_s) == (50, 2.0)
    assert resumed.notes == [
        "as changed in the resumed run: diloco.sync_every = 50, diloco.grace_s = 2.0; a flag overrides that"
    ]


@pytest.mark.parametrize(
    ("in_file", "flags", "interval"), [(10, ["--diloco.sync_every", "10"], 10), (20, [], 20), (50, [], 50)]
)
def test_a_flag_or_a_new_value_in_the_file_overrides_that_change_alone(run, in_file, flags, interval) -> None:
    run("a").save(100, {SYNC_EVERY: 50, GRACE: 2.0})
    FILE.write_text(TEXT.replace("sync_every = 10", f"sync_every = {in_file}"))
    resumed = run("b", "--resume", "a", *flags)
    assert (resumed.config.diloco.sync_every, resumed.config.diloco.grace_s) == (interval, 2.0)
    assert resumed.notes == ["as changed in the resumed run: diloco.grace_s = 2.0; a flag overrides that"]
    undone = "the config overrides a change of the resumed run: diloco.sync_every = 20"
    assert [note for note in resumed.loaded.notes if "config overrides" in note] == [undone] * (in_file == 20)


def test_a_run_that_has_shrunk_is_resumed_without_the_faults_of_removed_replicas(start, run, call) -> None:
    flags = ("--orchestrator.replicas", "4", "--faults.at", '["3.0@50:kill", "1.0@500:kill"]')
    run("a", *flags).save(100, {REPLICAS: 2})
    resumed = start("run", "--run_dir", "b", "--resume", "a")
    assert list(resumed.config.faults.at) == ["1.0@500:kill"]
    assert "faults.at: 3.0@50:kill will not happen, as the run has shrunk to 2" in resumed.loaded.notes
    code, _, error = call("run", "--run_dir", "c", "--resume", "a", "--faults.at", '["3.0@500:kill"]')
    assert (code, "targets replica 3" in error) == (2, True)


def test_a_job_can_resume_a_named_checkpoint_beyond_the_steps_of_its_file(run, call) -> None:
    run("a").save(1500, {STEPS: 2000})
    words = ("submit", FILE, "--print", "--scheduler.kind", "slurm", "--resume", "a/checkpoint/step-1500")
    code, script, error = call(*words)
    assert (code, "step-1500" in script) == (0, True), error
    code, _, error = call(*words, "--training.steps", "1000")
    assert (code, "training.steps is 1000" in error) == (2, True)


def test_changes_last_through_a_chain_of_resumes(start, run) -> None:
    run("a").save(100, {SYNC_EVERY: 50, STEPS: 2000})
    run("b", "--resume", "a").save(200, {SYNC_EVERY: 100})
    run("c", "--resume", "b").save(300, {})
    for name, config in (("d", FILE), ("e", "b/config.toml"), ("f", "c/config.toml")):
        resumed = start("run", config, "--run_dir", name, "--resume", "c").config
        assert (resumed.diloco.sync_every, resumed.training.steps) == (100, 2000)


def test_a_change_that_a_flag_has_overridden_does_not_come_back(start, run) -> None:
    run("a").save(100, {SYNC_EVERY: 50})
    run("b", "--resume", "a", "--diloco.sync_every", "10").save(200, {})
    assert run("c", "--resume", "b").config.diloco.sync_every == 10


def test_an_earlier_checkpoint_has_only_the_changes_up_to_it(run) -> None:
    first = run("a")
    first.save(100, {})
    first.save(200, {SYNC_EVERY: 50})
    first.save(300, {SYNC_EVERY: 100}, full=False)
    assert run("b", "--resume", "a").config.diloco.sync_every == 50
    resumed = run("c", "--resume", "a", "--checkpoint.load_step", "100")
    assert (resumed.config.diloco.sync_every, resumed.notes) == (10, [])


def test_planned_intervals_and_weights_are_inherited(run) -> None:
    sources = 'training.sources = [{dataset = "org/web"}, {dataset = "org/code"}]'
    FILE.write_text(f"{TEXT}diloco.sync_every_from_step = {{ 50 = 20, 500 = 40 }}\n{sources}")
    first = run("a")
    tables = [
        source.table() | {"weight": weight}
        for source, weight in zip(first.config.training.sources, (3.0, 0.5), strict=True)
    ]
    first.save(100, {SYNC_EVERY: 5, LATER_INTERVALS: {"500": 40}, SOURCES: tables})
    resumed = run("b", "--resume", "a")
    assert resumed.config.diloco.intervals == ((0, 5), (500, 40))
    assert "diloco.sync_every = 5, the weights org/web = 3, org/code = 0.5;" in resumed.notes[0]


def test_a_flag_for_the_epochs_overrides_a_changed_length(run, monkeypatch) -> None:
    run("a").save(100, {STEPS: 2000})
    monkeypatch.setattr(run_length, "_resumed_length", lambda *_: Length(1000, 2.0))
    assert run("b", "--resume", "a", "--training.epochs", "2").config.training.steps == 1000


def test_a_resume_does_not_claim_to_keep_the_steps_of_epochs_that_set_has_replaced(start, run, monkeypatch) -> None:
    monkeypatch.setattr(run_length, "_stored_length", lambda _: Length(1000, 1.0))
    run("a").save(100, {})
    run("b").save(100, {STEPS: 2000})
    for name, steps in (("a", 1000), ("b", 2000)):
        resumed = start("run", "--run_dir", f"{name}2", "--resume", name).loaded
        assert (resumed.config.training.steps, "keeps the 1" in str(resumed.notes)) == (steps, name == "a")


def test_a_change_that_does_not_fit_a_new_flag_is_refused(call, run) -> None:
    run("a").save(100, {SYNC_EVERY: 2})
    code, _, error = call("run", FILE, "--run_dir", "b", "--resume", "a", "--diloco.overlap_steps", "5")
    assert (code, "diloco.overlap_steps = 5 must be below" in error) == (2, True)


def test_diloco_goes_on_with_its_last_replicas_and_their_momentum(run) -> None:
    first = run("a")
    assert first.history.chosen[MOMENTUM] == first.config.diloco.outer_momentum != 0.75
    first.save(100, {REPLICAS: 4, MOMENTUM: 0.75})
    resumed = run("b", "--resume", "a")
    assert (resumed.config.orchestrator.replicas, resumed.config.diloco.outer_momentum) == (4, 0.75)
    assert resumed.history.chosen[MOMENTUM] == 0.75
    assert run("c", "--resume", "a", f"--{MOMENTUM}", "0.75").history.chosen == {}
    assert run("d", f"--{MOMENTUM}", "0.75").history.chosen == {}


def test_averaged_gradients_keep_their_batch_through_resumes(run) -> None:
    FILE.write_text(f'{TEXT}diloco.averaging = "gradients"')
    run("a").save(100, {REPLICAS: 5})
    for name, before, step in (("b", "a", 200), ("c", "b", 300)):
        resumed = run(name, "--resume", before)
        assert (resumed.config.orchestrator.replicas, resumed.history.latest(REPLICAS, None)) == (2, 5)
        assert resumed.notes == ["as in the resumed run, the batch of 2 replicas is trained by 5"]
        resumed.save(step, {REPLICAS: 5})
    with_flag = run("d", "--resume", "c", f"--{REPLICAS}", "2")
    assert (with_flag.history.latest(REPLICAS, 2), with_flag.notes) == (2, [])


@pytest.mark.parametrize(
    ("steps", "saved", "trains"), [(2000, 1000, True), (2000, 2000, False), (500, 400, True), (500, 500, False)]
)
def test_a_requeued_job_ends_at_the_length_that_its_run_was_given(start, steps: int, saved: int, trains: bool) -> None:
    start(*JOB).save(saved, {STEPS: steps})
    requeued = start(*JOB)
    assert (requeued and requeued.config.training.steps) == (steps if trains else None)


def test_a_flag_of_the_job_overrides_the_resumed_runs_change_and_not_the_jobs_own(start, run) -> None:
    run("a").save(100, {SYNC_EVERY: 50})
    job = (*JOB, "--resume", "a", "--overriding", SYNC_EVERY)
    first = start(*job)
    first.save(200, {SYNC_EVERY: 20})
    assert [one.config.diloco.sync_every for one in (first, start(*job))] == [10, 20]


@pytest.mark.parametrize(
    "words",
    [
        ("submit", "--print", "--scheduler.kind", "slurm"),
        ("manifests", "--scheduler.kind", "kubernetes", "--scheduler.kubernetes.image", "example/elastic:1"),
    ],
)
def test_a_job_is_told_which_of_its_values_are_flags(call, run, words) -> None:
    run("a").save(100, {SYNC_EVERY: 50})
    volume = ("--scheduler.kubernetes.volumes", f'["runs:{Path.cwd()}"]') if words[0] == "manifests" else ()
    code, out, error = call(*words, *volume, "--resume", Path("a").resolve(), f"--{SYNC_EVERY}", "10")
    assert code == 0, error
    assert re.findall(r"--overriding=([\w.]+)", out) == [SYNC_EVERY]


@pytest.mark.parametrize(("hosts", "replicas"), [("abc", 3), ("abcde", 4)])
def test_a_resume_has_no_more_replicas_than_its_hosts_have_room_for(hosts: str, replicas: int) -> None:
    scheduler = SchedulerConfig(kind="ssh", hosts=tuple(hosts))
    history = ConfigHistory(changes={REPLICAS: [2, 4]})
    info = CheckpointInfo(step=100, outer_step=10, state_hash="", full=True, origin={}, history=history)
    config, history, notes = inherit(RunConfig(scheduler=scheduler), info, ())
    assert (config.orchestrator.replicas, history.latest(REPLICAS, None)) == (replicas, replicas)
    assert ("scheduler.hosts has room for 3" in notes[0]) == (replicas == 3)
