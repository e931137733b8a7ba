"""``scale``, ``set``, ``checkpoint`` and ``drain`` against a control socket whose run the test plays."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_train.config.live import LIVE_KEYS
from tests.support.played_controller import PlayedController

COMMANDS = [("scale", "--replicas", "3"), ("set", "--optimizer.lr", "0.5"), ("checkpoint",)]


@pytest.fixture
def controller(tmp_path: Path) -> Iterator[PlayedController]:
    with PlayedController(tmp_path / "run") as controller:
        yield controller


@pytest.mark.parametrize(
    ("words", "request_"),
    [
        (["scale", "--replicas", "3"], {"op": "scale", "replicas": 3}),
        (["checkpoint"], {"op": "checkpoint"}),
        (["drain", "--replica", "0"], {"op": "drain", "replica": 0}),
        (["drain", "--host", "n1"], {"op": "drain", "host": "n1"}),
    ],
)
def test_a_command_sends_its_request(call, controller, words, request_) -> None:
    assert call(*words, controller.run_dir).code == 0
    assert controller.requests == [request_]


@pytest.mark.parametrize(
    ("words", "values", "weights"),
    [
        (["--diloco.sync_every", "50", "--optimizer.lr=1e-3"], {"diloco.sync_every": "50", "optimizer.lr": "1e-3"}, {}),
        (["--diloco.grace-s", "off"], {"diloco.grace_s": "off"}, {}),
        (
            ["--checkpoint.enable", "--checkpoint.interval", "9"],
            {"checkpoint.enable": "true", "checkpoint.interval": "9"},
            {},
        ),
        (["--weight", "code=0.3", "--weight", "lang=en/web=2"], {}, {"code": "0.3", "lang=en/web": "2"}),
        # The run says what to do about it.
        (["--model.flavor", "8B"], {"model.flavor": "8B"}, {}),
    ],
)
def test_set_sends_the_texts_of_its_flags(call, controller, words, values, weights) -> None:
    assert call("set", controller.run_dir, *words).code == 0
    assert controller.requests == [{"op": "set", "values": values, "weights": weights}]


def test_a_boolean_flag_does_not_take_the_run_for_its_value(call, controller) -> None:
    assert call("set", "--checkpoint.enable", controller.run_dir).code == 0
    assert controller.requests[0]["values"] == {"checkpoint.enable": "true"}


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["scale"], "--replicas"),
        (["scale", "--replicas", "0"], "--replicas"),
        (["scale", "--replicas", "many"], "--replicas"),
        (["set", "--weight", "code"], "--weight code: write SOURCE=WEIGHT"),
        (["set", "--diloco.sync_evry", "5"], "diloco.sync_every"),
        (["drain"], "name either --replica or --host"),
        (["drain", "--replica", "0", "--host", "n1"], "name either --replica or --host"),
        (["grow"], "scale"),
        (["save"], "checkpoint"),
    ],
)
def test_a_wrong_command_line_sends_nothing(call, controller, words, text: str) -> None:
    code, _, error = call(*words, controller.run_dir)
    assert (code, text in error, controller.requests) == (2, True, [])


@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
@pytest.mark.parametrize(
    ("way", "flags", "code", "out"),
    [
        ("carries out", [], 0, "accepted\ncarried out\n"),
        ("fails", [], 1, "accepted\nnot carried out\n"),
        ("refuses", [], 1, "refused\n"),
        ("waits", ["--no_wait"], 0, "accepted\n"),
        ("refuses", ["--no_wait"], 1, "refused\n"),
    ],
)
def test_the_exit_code_is_that_of_the_last_answer(call, controller, words, way, flags, code: int, out: str) -> None:
    controller.way = way
    assert call(*words, controller.run_dir, *flags) == (code, out, "")


@pytest.mark.parametrize("words", [*COMMANDS, ("drain", "--replica", "0")], ids=lambda words: words[0])
def test_an_answer_keeps_its_lines_and_loses_its_control_characters(call, controller, words) -> None:
    controller.way, controller.refusal = "refuses", "one\ntwo \x1b[2J"
    first, second = call(*words, controller.run_dir).out.splitlines()
    assert (first, second[:3], "\x1b" in second) == ("one", "two", False)


@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
def test_a_command_needs_a_living_run(call, tmp_path: Path, words) -> None:
    with PlayedController(tmp_path / "run"):
        pass
    code, _, error = call(*words, tmp_path / "run")
    assert (code, "no living run" in error) == (2, True)
    assert call(*words, tmp_path / "nowhere").code == 2


def test_the_help_of_set_lists_the_live_keys_and_no_other(call) -> None:
    code, out, _ = call("set", "--help")
    options, _, keys = out.partition("The keys that can change:")
    assert (code, re.findall(r"(?m)^  --([\w.]+)", keys)) == (0, list(LIVE_KEYS))
    assert re.findall(r"(?m)^  (?:-h, )?--([\w.]+)", options.partition("Options:")[2]) == ["weight", "no_wait", "help"]


def test_the_main_help_lists_the_commands_for_a_live_run(call) -> None:
    section = call("--help").out.partition("Act on a live run:\n")[2].partition("\n\n")[0]
    assert {"scale", "set", "checkpoint"} <= set(re.findall(r"(?m)^  (\w+)", section))
