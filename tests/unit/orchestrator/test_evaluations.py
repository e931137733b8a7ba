"""The controller asks for the first, the last and lost evaluations, once each, and reports those that it cannot get."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from elastic_train.clock import SystemClock
from elastic_train.config import DilocoConfig, OrchestratorConfig, RunConfig, TrainingConfig, ValidationConfig
from elastic_train.diloco.revision import LiveConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.events import EventLog, read_all
from elastic_train.orchestrator.evaluations import EvaluationLedger, Evaluations
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.replica.health.failure import ReplicaFailure

# Outer step 2 is replica 1's turn, and outer step 4 that of replica 2.
CONFIG = RunConfig(
    training=TrainingConfig(steps=100),
    diloco=DilocoConfig(sync_every=10),
    orchestrator=OrchestratorConfig(replicas=3),
    validation=ValidationConfig(enable=True, freq=20),
)
LIVE = LiveConfig(CONFIG, OuterSchedule.of(CONFIG))
DEATH = ReplicaFailure(cause="signal", rank=0, step=0, error="killed")
NAMES = {"commit": "sync_committed", "died": "failure_detected", "healed": "heal_finished", "left": "replica_left"}
OTHER_FIELDS = {"incarnation": 0, "participants": [0, 1, 2], "tokens": 8, "cause": "signal"}


def apply_story(ledger: EvaluationLedger, story: str) -> EvaluationLedger:
    """Apply events that are written as ``replica name [outer step]``, with commas between them."""
    for replica, name, *step in map(str.split, story.split(",")):
        event = {"event": NAMES.get(name, name), "replica": int(replica)} | OTHER_FIELDS
        ledger.apply(event | {"outer_step": int(step[0])} if step else event)
    return ledger


@pytest.mark.parametrize(
    "story",
    [
        "0 commit 2",
        "0 commit 2, 1 commit 2",
        "0 commit 2, 2 died",
        "1 died, 1 healed 1, 0 commit 2",
        "0 commit 2, 1 commit 2, 1 validated 2, 1 died",
        "1 commit 2, 1 validated 2, 1 died, 0 commit 2",
        # It gave the evaluation up, with a note of its own.
        "0 commit 2, 1 commit 2, 1 commit 3, 1 died",
        "0 commit 1, 1 commit 1, 1 died",
    ],
)
def test_no_evaluation_is_requested_while_its_evaluator_lives_or_has_made_it(story: str) -> None:
    ledger = apply_story(EvaluationLedger(lambda: LIVE), story)

    assert ledger.is_idle
    assert ledger.take_request() is None


@pytest.mark.parametrize(
    "story",
    [
        "0 commit 2, 1 commit 2, 1 died",
        "1 died, 0 commit 2",
        "1 died, 1 healed 2, 0 commit 2",
        "0 commit 2, 1 commit 2, 1 left 2",
        "0 commit 2, 1 fenced 1",
        "0 commit 2, 1 caught_up 2, 1 commit 3",
        "0 commit 2, 2 commit 3, 1 died",
    ],
)
def test_a_lost_evaluation_is_asked_of_one_replica_that_has_the_model(story: str) -> None:
    ledger = apply_story(EvaluationLedger(lambda: LIVE), f"2 commit 2, {story}")

    assert not ledger.is_idle
    assert ledger.take_request() == (0, 2)
    assert (ledger.is_idle, ledger.take_request()) == (True, None)
    assert apply_story(ledger, "0 validated 2").drop_superseded() == {}


@pytest.mark.parametrize("made_up", ["0 validated 2", "0 commit 3, 0 validated 3"])
def test_nothing_more_is_expected_of_a_replica_that_has_made_an_evaluation_up(made_up: str) -> None:
    ledger = apply_story(EvaluationLedger(lambda: LIVE), "0 commit 2, 2 commit 2, 1 died")
    assert ledger.take_request() == (0, 2)
    assert [slot for slot in range(3) if ledger.is_expected_of(slot)] == [0]

    assert not apply_story(ledger, made_up).is_expected_of(0)


def test_third_replica_is_asked_if_the_second_dies_and_a_later_evaluation_may_substitute() -> None:
    ledger = apply_story(EvaluationLedger(lambda: LIVE), "0 commit 2, 1 died, 1 healed 2")
    assert ledger.take_request() == (0, 2)

    assert apply_story(ledger, "0 died").take_request() is None
    assert apply_story(ledger, "2 commit 2, 2 commit 3").take_request() == (2, 2)
    assert not apply_story(ledger, "2 validated 3").is_idle
    assert ledger.drop_superseded() == {2: 1}
    assert ledger.is_idle


def test_retries_of_a_fatal_evaluation_are_bounded_and_spare_the_last_holder() -> None:
    ledger = apply_story(EvaluationLedger(lambda: LIVE), "0 commit 2, 2 commit 2, 1 died")
    assert ledger.take_request() == (0, 2)

    assert apply_story(ledger, "0 died").take_request() is None
    assert ledger.is_idle
    assert apply_story(ledger, "1 healed 2").take_request() == (2, 2)
    assert apply_story(ledger, "2 died, 0 healed 2, 0 commit 3, 1 commit 3").take_request() is None


def test_a_restore_forgets_what_is_trained_again() -> None:
    ledger = apply_story(EvaluationLedger(lambda: LIVE), "0 commit 2, 1 died, 2 commit 4, 2 validated 4")

    ledger.apply({"event": "run_restored", "outer_step": 2, "inner_step": 20, "replicas": [0, 1, 2]})

    assert ledger.evaluated == set()
    assert apply_story(ledger, "0 commit 3").take_request() == (0, 2)
    assert apply_story(ledger, "0 validated 3, 0 commit 4, 1 commit 4, 2 died").take_request() == (0, 4)


class Replica:
    def __init__(self, log: EventLog, slot: int, outer_step: int = 0, *, dies: bool = False) -> None:
        self.log, self.slot, self.outer_step, self.dies = log, slot, outer_step, dies

    async def evaluate(self) -> ReplicaFailure | None:
        await asyncio.sleep(0)
        if self.dies:
            return DEATH
        self.log.emit("validated", replica=self.slot, outer_step=self.outer_step, inner_step=0, loss=1.0)
        return None

    async def make_up_evaluation(self, outer_step: int) -> None:
        raise AssertionError("it does not train")


@pytest.fixture
def log(tmp_path: Path) -> Iterator[EventLog]:
    log = EventLog(tmp_path / "events.jsonl", SystemClock())
    yield log
    log.close()


def logged(folder: Path) -> list[Any]:
    return [event.get("text") or (event["replica"], event["outer_step"]) for event in read_all(folder / "events.jsonl")]


@pytest.mark.parametrize(
    ("deaths", "expected"),
    [(0, (0, 0)), (2, (2, 0)), (3, "step 0 was not evaluated: 3 replicas died in it")],
)
def test_the_start_is_evaluated_once_before_any_replica_goes_on(
    log: EventLog, tmp_path: Path, deaths: int, expected: object
) -> None:
    async def start() -> list[Any]:
        evaluations, attempt = Evaluations(CONFIG, log, lambda: LIVE), RunAttempt(barrier=StartBarrier(5))

        async def ready(slot: int) -> Any:
            return await evaluations.evaluate_start(Replica(log, slot, dies=slot < deaths), attempt) or logged(tmp_path)

        return await asyncio.gather(*map(ready, range(5)))

    assert asyncio.run(start()) == [DEATH] * deaths + [[expected]] * (5 - deaths)


def test_the_newest_state_is_evaluated_at_the_end_by_one_that_lives(log: EventLog, tmp_path: Path) -> None:
    evaluations = Evaluations(CONFIG, log, lambda: LIVE)
    holders = [Replica(log, 0, 6), Replica(log, 1, 7, dies=True), Replica(log, 2, 7)]

    asyncio.run(evaluations.evaluate_end(holders, first_outer_step=7))
    assert logged(tmp_path) == []
    asyncio.run(evaluations.evaluate_end(holders[:2]))
    for _ in range(2):
        asyncio.run(evaluations.evaluate_end(holders))

    assert logged(tmp_path) == ["step 70 was not evaluated: every replica that was asked has died", (2, 7)]
