import json
import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.orchestrator.control_socket import send_request
from elastic_train.orchestrator.run_folder import RunFolder
from tests.support.control_server import Controller
from tests.support.programs import dead_pid


@pytest.fixture
def controller(tmp_path: Path) -> Iterator[Controller]:
    controller = Controller()
    RunFolder(tmp_path).announce_controller(controller.server.socket)
    try:
        yield controller
    finally:
        controller.close()


def send(path: Path, data: bytes) -> Any:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(30)
        connection.connect(str(path))
        connection.sendall(data)
        with connection.makefile() as answers:
            return json.loads(answers.read())


def test_request_gets_its_reply(controller: Controller, tmp_path: Path) -> None:
    assert send_request(tmp_path, {"inject": "kill"}) == {"ok": True, "text": "kill it is"}
    assert send_request(tmp_path, {"inject": "hang"}) == {"ok": True, "text": "hang it is"}
    assert controller.requests == [{"inject": "kill"}, {"inject": "hang"}]


GARBAGE = {
    "nothing": b"\n",
    "no JSON": b"inject kill\n",
    "no object": b"[1]\n",
    "no fields": b"{}\n",
    "no text": b"\xff\xfe\n",
    "no end": b"{" * 200_000,
}


@pytest.mark.parametrize("data", GARBAGE.values(), ids=GARBAGE)
def test_malformed_request_is_refused_and_the_server_goes_on(
    controller: Controller, tmp_path: Path, data: bytes
) -> None:
    reply = send(controller.server.socket, data)

    assert reply["ok"] is False
    assert reply["text"].startswith("the request cannot be understood")
    assert send_request(tmp_path, {"inject": "kill"})["ok"]


def test_an_error_in_the_answer_reaches_the_caller(controller: Controller, tmp_path: Path) -> None:
    reply = send_request(tmp_path, {"inject": "bad"})

    assert (reply["ok"], "the slot is on fire" in reply["text"]) == (False, True)
    assert send_request(tmp_path, {"inject": "kill"})["ok"]


def test_only_the_owner_reaches_the_socket(controller: Controller) -> None:
    folder = controller.server.socket.parent

    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    assert folder.stat().st_uid == os.getuid()


def test_closing_removes_the_folder_of_the_socket() -> None:
    controller = Controller()
    folder = controller.server.socket.parent
    existed = folder.exists()

    controller.close()

    assert (existed, folder.exists()) == (True, False)


def test_a_run_folder_may_have_a_longer_path_than_a_socket(controller: Controller, tmp_path: Path) -> None:
    run_dir = tmp_path / ("r" * 200)
    run_dir.mkdir()
    RunFolder(run_dir).announce_controller(controller.server.socket)

    assert send_request(run_dir, {"inject": "kill"})["ok"]


@pytest.mark.parametrize(
    "left_behind",
    [
        None,
        "",
        "{}",
        "[]",
        json.dumps({"pid": "dead", "socket": "/nowhere"}),
        json.dumps({"pid": os.getpid(), "socket": "/nowhere/control.sock"}),
    ],
    ids=["nothing", "empty", "object", "list", "no_pid", "no_socket"],
)
def test_request_without_a_live_run_is_refused(tmp_path: Path, left_behind: str | None) -> None:
    if left_behind is not None:
        text = left_behind.replace('"dead"', str(dead_pid()))
        (tmp_path / "controller.json").write_text(text)

    with pytest.raises(EnvironmentProblem, match=f"no living run in {tmp_path}"):
        send_request(tmp_path, {"inject": "kill"})
