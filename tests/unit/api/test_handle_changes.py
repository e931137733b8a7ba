"""The handle changes a live run. The test plays that run behind its control socket."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from elastic_train import ChangeRefused, ConfigError, EnvironmentProblem, RunHandle
from tests.support.played_controller import PlayedController

CHANGES = {
    "scale": lambda handle, **options: handle.scale(3, **options),
    "set": lambda handle, **options: handle.set({"optimizer.lr": 0.5}, **options),
    "checkpoint": lambda handle, **options: handle.checkpoint(**options),
}


@pytest.fixture
def controller(tmp_path: Path) -> Iterator[PlayedController]:
    with PlayedController(tmp_path / "run") as controller:
        yield controller


def handle_of(controller: PlayedController) -> RunHandle:
    command: Any = SimpleNamespace(reports=lambda: {"run_dir": str(controller.run_dir)}, has_ended=True)
    return RunHandle(command, quiet=True)


def test_a_change_returns_its_end_and_a_checkpoint_its_path(controller: PlayedController) -> None:
    handle = handle_of(controller)
    assert [change(handle) for change in CHANGES.values()] == ["carried out", "carried out", "/run/step-20"]
    assert controller.requests == [
        {"op": "scale", "replicas": 3},
        {"op": "set", "values": {"optimizer.lr": "0.5"}, "weights": {}},
        {"op": "checkpoint"},
    ]


def test_a_change_right_after_the_start_waits_for_the_controllers_socket(controller: PlayedController) -> None:
    address = controller.run_dir / "controller.json"
    hidden, handle = address.rename(address.with_name("hidden")), handle_of(controller)
    vars(handle._command).update(has_ended=False, pause=lambda: hidden.rename(address))
    assert handle.scale(3) == "carried out"


def test_without_the_wait_a_change_returns_once_it_is_accepted(controller: PlayedController) -> None:
    controller.way = "waits"
    assert [change(handle_of(controller), wait=False) for change in CHANGES.values()] == ["accepted", "accepted", None]


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize(
    ("way", "wait", "text"),
    [("refuses", True, "refused"), ("refuses", False, "refused"), ("fails", True, "not carried")],
)
def test_a_change_that_is_not_made_raises(controller: PlayedController, name: str, way: str, wait: bool, text) -> None:
    controller.way = way
    with pytest.raises(ChangeRefused, match=f"^{text}"):
        CHANGES[name](handle_of(controller), wait=wait)


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_of_a_run_that_has_ended_raises(tmp_path: Path, name: str) -> None:
    with PlayedController(tmp_path / "run") as controller:
        handle = handle_of(controller)
    with pytest.raises(EnvironmentProblem, match="no living run"):
        CHANGES[name](handle)


def test_set_sends_nested_keys_tables_and_weights_as_the_flags_have_them(controller: PlayedController) -> None:
    settings = {"diloco": {"grace_s": "off", "sync_every_from_step": {2000: 100}}, "checkpoint.enable": True}
    handle_of(controller).set(settings, weights={"code": np.float32(0.5), 1: 2})
    ((_, values, weights),) = (request.values() for request in controller.requests)
    assert weights == {"code": "0.5", "1": "2"}
    assert {key: text.replace(" ", "") for key, text in values.items()} == {
        "diloco.grace_s": '"off"',
        "diloco.sync_every_from_step": "{2000=100}",
        "checkpoint.enable": "true",
    }


def test_a_value_without_a_form_in_toml_is_not_sent(controller: PlayedController) -> None:
    with pytest.raises(ConfigError, match=r"optimizer\.lr"):
        handle_of(controller).set({"optimizer.lr": print})
    assert controller.requests == []


def test_numpys_integers_count_as_integers(controller: PlayedController) -> None:
    handle_of(controller).scale(np.int64(3))
    handle_of(controller).drain(np.int64(1))
    assert (controller.requests[0]["replicas"], controller.requests[1]["replica"]) == (3, 1)


def test_drain_names_a_replica_or_a_host(controller: PlayedController) -> None:
    handle = handle_of(controller)
    assert [handle.drain(0), handle.drain(host="n1")] == ["accepted", "accepted"]
    for arguments in ({}, {"replica": 0, "host": "n1"}):
        with pytest.raises(TypeError, match="either a replica or a host"):
            handle.drain(**arguments)
    assert [(request["replica"], request["host"]) for request in controller.requests] == [(0, None), (None, "n1")]
    controller.way = "refuses"
    with pytest.raises(ChangeRefused):
        handle.drain(0)
