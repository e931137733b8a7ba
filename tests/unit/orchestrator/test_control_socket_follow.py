"""A client follows its request to the end, also if the controller ends first."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_train.orchestrator.control_socket import follow_request
from tests.support.played_controller import PlayedController

REQUEST = {"op": "checkpoint"}


@pytest.fixture
def controller(tmp_path: Path) -> Iterator[PlayedController]:
    with PlayedController(tmp_path / "run") as controller:
        controller.way = "waits"
        yield controller


def test_each_client_gets_the_end_of_its_own_request(controller: PlayedController) -> None:
    first, second = (follow_request(controller.run_dir, REQUEST) for _ in range(2))
    assert [next(first)["number"], next(second)["number"]] == [1, 2]
    controller.end(2, ok=False)
    with (controller.run_dir / "events.jsonl").open("a") as log:
        log.write("a damaged line\n")
    controller.end(1)
    assert [[(end["number"], end["ok"]) for end in client] for client in (first, second)] == [[(1, True)], [(2, False)]]


def test_an_end_from_before_the_request_is_not_its_end(controller: PlayedController) -> None:
    controller.log.emit("request_ended", request="set", number=1, ok=False, text="earlier")
    controller.way = "carries out"
    assert [reply["text"] for reply in follow_request(controller.run_dir, REQUEST)] == ["accepted", "carried out"]


@pytest.mark.parametrize("is_reaped", [False, True])
@pytest.mark.parametrize("has_logged", [False, True])
def test_the_wait_ends_with_the_controller(controller: PlayedController, is_reaped: bool, has_logged: bool) -> None:
    address = controller.run_dir / "controller.json"
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        address.write_text(json.dumps(json.loads(address.read_text()) | {"pid": process.pid}))
        replies = follow_request(controller.run_dir, REQUEST)
        assert next(replies)["ok"]
        if has_logged:
            controller.end(1)
        process.kill()
        if is_reaped:
            process.wait()
        (end,) = replies
    assert (end["ok"], end["text"].startswith("the controller has ended: a resume says")) == (
        has_logged,
        not has_logged,
    )
