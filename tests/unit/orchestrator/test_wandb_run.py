"""What Weights & Biases gets, and that a run does not wait for it. The sender is real, and imports a stand-in."""

import asyncio
import json
import os
import shutil
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import MetricsConfig, RunConfig
from elastic_train.events import Record
from elastic_train.orchestrator import wandb_sender
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.orchestrator.wandb_run import WandbRun, init_settings, run_identity
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import WANDB_FILE, Checkpoint
from elastic_train.run_state.state import RunState
from tests.support.contexts import context_in
from tests.support.event_logs import named
from tests.support.walkthrough import data_read, event, validated

STAND_IN = """
import json, os, signal, types

Settings = teardown = dict
refusals = int(os.environ.get("REFUSALS", 0))

def tell(call):
    with open(os.environ["CALLS"], "a") as file:
        print(json.dumps(call), file=file)

def init(**settings):
    global refusals
    print("chatter")
    if refusals < 0:
        signal.pause()
    if refusals:
        refusals -= 1
        raise OSError("503\\nand more")
    tell(settings)
    return types.SimpleNamespace(
        define_metric=lambda *names, **how: None, log=tell, finish=lambda exit_code: tell(exit_code)
    )
"""


@pytest.fixture(autouse=True)
def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "wandb.py").write_text(STAND_IN, encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    for name in [name for name in os.environ if name.startswith("WANDB_")]:
        monkeypatch.delenv(name)


def train(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    after_note: bool = False,
    before: Sequence[Record] = (),
    first: Sequence[Record] = (),
    then: Sequence[Record] = (),
    **given: Any,
) -> list[Any]:
    """Log a step of two replicas and their commit. Return the calls that wandb got.

    Other events come `before` the start, `first` after it, and `then` after the commit.
    """
    (folder / "logs").mkdir(parents=True)
    monkeypatch.setenv("CALLS", str(calls := folder / "calls"))
    calls.touch()

    async def play() -> None:
        run = context_in(folder, config=RunConfig(metrics=MetricsConfig(enable_wandb=True)), **given)
        noted = asyncio.Event()
        run.log.subscribe(lambda event: noted.set() if event["event"] == "note" else None)
        run_state = RunState.of(before)
        run.log.subscribe(run_state.apply)
        wandb = WandbRun(run, run_state)
        wandb.start()
        for record in first:
            run.log.append(record)
        for replica in (1, 0):
            run.on_metrics[0]({"replica": replica, "step": 5, "torchtitan": {"loss": 2.0 + replica}})
        for replica in (0, 1):
            run.log.emit(
                "sync_committed", replica=replica, outer_step=1, inner_step=5, participants=[0, 1], all_tokens=70
            )
        for record in then:
            run.log.append(record)
        if after_note:
            await asyncio.wait_for(noted.wait(), 60)
        await wandb.close(130, is_forced=False)

    asyncio.run(play())
    return [json.loads(line) for line in calls.read_text(encoding="utf-8").splitlines()]


def notes(folder: Path) -> list[str]:
    return [event["text"] for event in named(folder, "note")]


def test_all_replicas_and_a_resumed_run_are_one_named_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings, *rows = train(tmp_path / "first", monkeypatch)
    shutil.copy(tmp_path / "first" / WANDB_FILE, tmp_path)
    info = CheckpointInfo(step=0, outer_step=0, state_hash="", full=True, origin={})
    resumed = RunAttempt(barrier=StartBarrier(2), checkpoint=Checkpoint(path=tmp_path, info=info))
    again, *_ = train(tmp_path / "second", monkeypatch, run_attempt=resumed)

    assert rows == [
        {"step": 5, "replica_1/loss": 3.0, "loss": 3.0},
        {"step": 5, "replica_0/loss": 2.0},
        {"step": 5, "outer_step": 1, "replicas": 2, "tokens": 70},
        130,
    ]
    assert (again["id"], again["name"], again["resume"]) == (settings["id"], "first", "allow")
    assert run_identity(tmp_path / "first", None, {})["id"] != settings["id"]
    assert notes(tmp_path / "first") == []


def test_the_held_out_loss_follows_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start = event(0.0, "validated", 0, outer_step=0, inner_step=0, loss=8.0)
    later = [
        start | {"outer_step": 1, "inner_step": 5, "loss": 6.0},
        event(1.0, "run_restored", outer_step=0, inner_step=0),
    ]
    _, *rows, _ = train(tmp_path / "run", monkeypatch, first=[start], then=later)

    names = ("step", "tokens", "held_out_loss", "held_out_loss_change", "validation_metrics/loss")
    held_out = [tuple(map(row.get, names)) for row in rows if "held_out_loss" in row]
    assert held_out == [(0, 0, 8.0, 0.0, 8.0), (5, 70, 6.0, -2.0, 6.0), (0, 0, 8.0, 0.0, None)]


@pytest.mark.parametrize(("was_there", "steps"), [(True, [40]), (False, [0, 40])])
def test_a_resumed_run_sends_the_earlier_curve_to_a_run_that_lacks_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_there: bool, steps: list[int]
) -> None:
    if was_there:
        (tmp_path / WANDB_FILE).write_text('{"id": "old"}', encoding="utf-8")
    info = CheckpointInfo(step=40, outer_step=2, state_hash="", full=True, origin={})
    resumed = RunAttempt(barrier=StartBarrier(2), checkpoint=Checkpoint(path=tmp_path, info=info))
    curve = [{"outer_step": k, "inner_step": 20 * k, "loss": 8.0 - k, "tokens": 100 * k} for k in (0, 2)]
    at = {"outer_step": 2, "inner_step": 40}
    before, first = [event(0.0, "run_resumed", evaluations=curve, **at)], [event(1.0, "run_restored", **at)]

    _, *rows, _ = train(tmp_path / "run", monkeypatch, run_attempt=resumed, before=before, first=first)

    sent = [row for row in rows if "held_out_loss" in row]
    assert [row["step"] for row in sent] == steps
    assert sent[-1] == {"step": 40, "tokens": 200, "held_out_loss": 6.0, "held_out_loss_change": -2.0}


def test_each_source_has_its_curves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counts = [data_read(1.0, 1, web=(50, 0.5, None), code=(20, 2.0, 3.0)), data_read(1.0, 0, web=(0, 0.0, None))]
    first, then = [validated(0.0, 0, web=8.0, books=9.0)], [*counts, validated(2.0, 1, web=5.0, code=4.0)]
    *_, read, evaluated, _ = train(tmp_path / "run", monkeypatch, first=first, then=then)

    tokens, epochs = {"source_tokens/web": 50, "source_tokens/code": 20}, {"source_epochs/web": 0.5}
    assert read == tokens | epochs | {"source_epochs/code": 2.0, wandb_sender.STEP: 5}
    assert (evaluated["source_held_out_loss/web"], evaluated["source_held_out_loss/code"]) == (5.0, 4.0)
    assert "held_out_loss_change" not in evaluated


def test_rows_wait_until_the_service_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REFUSALS", "1")

    assert len(train(tmp_path / "run", monkeypatch, after_note=True)) == 5
    (note,) = notes(tmp_path / "run")
    assert note.startswith("Weights & Biases gets no metrics yet (OSError: 503). Training goes on")


@pytest.mark.parametrize(("name", "outcome"), [("AuthenticationError", None), ("CommError", "run")])
def test_a_refusal_is_not_retried_for_ever(name: str, outcome: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wandb_sender, "_RETRY_S", 0.0)
    errors, said = [type(name, (Exception,), {})("no")] * 100, []

    def init() -> str:
        if errors:
            raise errors.pop()
        return "run"

    assert wandb_sender._connect(init, said.append, threading.Event()) == outcome
    assert (f"keeps refusing this run ({name}: no)" in said[-1]) == (outcome is None)


def test_the_end_does_not_wait_for_a_service_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REFUSALS", "-1")
    monkeypatch.setattr(wandb_sender, "END_S", 0.2)

    assert train(tmp_path / "run", monkeypatch) == []
    assert "has not taken all metrics within 0.2 s" in notes(tmp_path / "run")[0]


def test_a_missing_library_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "wandb.py").write_text("raise ModuleNotFoundError('no wandb')", encoding="utf-8")

    assert train(tmp_path / "run", monkeypatch) == []
    assert "pip install wandb" in notes(tmp_path / "run")[0]


def test_the_environment_outranks_the_checkpoint(tmp_path: Path) -> None:
    (tmp_path / WANDB_FILE).write_text('{"id": "old", "name": "old", "project": "kept"}', encoding="utf-8")
    environ = {"WANDB_RUN_ID": "abc", "WANDB_NAME": "mine", "WANDB_TEAM": "us", "WANDB_RUN_TAGS": "a,b"}

    settings = init_settings(run_identity(Path("/runs/one"), tmp_path, environ), Path("/runs/one"), environ)

    wanted = {"id": "abc", "name": "mine", "project": "kept", "entity": "us", "tags": ["a", "b"]}
    assert wanted.items() <= settings.items()
