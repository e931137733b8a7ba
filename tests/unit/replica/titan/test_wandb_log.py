"""What Weights & Biases is told, and that nothing waits for it."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from elastic_train.replica.titan import fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import pytest
import wandb

from elastic_train.replica.titan import step_metrics
from elastic_train.replica.titan.step_metrics import WandbLog, run_settings

RUN = Path("/runs/one")


def test_steps_are_kept_until_the_service_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_metrics, "_RETRY_S", 0.0)
    answers, sent, told = threading.Event(), [], []
    refusals = iter([OSError("503\nand more"), OSError("503 again")])

    def init(**settings: Any) -> Any:
        answers.wait()
        for refusal in refusals:
            raise refusal
        sent.append(settings)
        return SimpleNamespace(
            log=lambda metrics, step: sent.append((step, metrics)), finish=lambda: sent.append("finished")
        )

    monkeypatch.setattr(wandb, "init", init)
    log = WandbLog({"id": "one"}, told.append)
    log.log({"loss": 2.0}, step=1)
    log.log({"loss": 1.0}, step=2)
    assert not sent

    answers.set()
    while len(sent) < 3:
        log._thread.join(0.01)
    log.close()

    assert sent == [{"id": "one"}, (1, {"loss": 2.0}), (2, {"loss": 1.0}), "finished"]
    assert told == ["Weights & Biases gets no metrics yet: OSError: 503"]


def test_the_end_does_not_wait_for_a_service_that_is_away(monkeypatch: pytest.MonkeyPatch) -> None:
    refused = threading.Event()

    def init(**settings: Any) -> Any:
        refused.set()
        raise OSError("503")

    monkeypatch.setattr(wandb, "init", init)
    log = WandbLog({}, lambda text: None)
    log.log({}, step=1)
    assert refused.wait()
    log.close()

    assert not log._thread.is_alive()


def test_incarnations_are_one_run_and_replicas_a_group() -> None:
    first, again, other, elsewhere = (
        run_settings(run, replica=replica, rank=None, environ={})
        for run, replica in ((RUN, 0), (RUN, 0), (RUN, 1), (Path("/others/one"), 0))
    )

    assert first == again
    assert (first["resume"], first["name"]) == ("allow", "one-replica0")
    assert first["group"] == other["group"] != elsewhere["group"]
    assert len({settings["id"] for settings in (first, other, elsewhere)}) == 3


def test_a_run_that_the_environment_names() -> None:
    environ = {"WANDB_RUN_ID": "abc", "WANDB_RUN_GROUP": "ours", "WANDB_RUN_TAGS": "a,b", "WANDB_PROJECT": "p"}
    settings = [run_settings(RUN, replica=replica, rank=None, environ=environ) for replica in (0, 1)]

    assert [made["id"] for made in settings] == ["abc", "abc-replica1"]
    assert {(made["group"], made["project"], *made["tags"]) for made in settings} == {("ours", "p", "a", "b")}
    assert run_settings(RUN, replica=0, rank=3, environ=environ)["id"] == "abc-rank3"
