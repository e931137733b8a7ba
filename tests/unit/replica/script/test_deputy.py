"""The deputy takes the first's place just when that will not run its lines."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from elastic_train import runtime
from elastic_train.diloco.gradients.engine import GradientEngine
from elastic_train.replica.script.deputy import await_first

STEP, HANG_S = 7, 90
GONE, SILENT = "gone", "silent"


BEFORE = {"outer_step": STEP - 1, "summed_step": STEP - 1, "left": False, "at_sync": False}
SAVING = BEFORE | {"summed_step": STEP}
DONE = SAVING | {"outer_step": STEP}


@pytest.fixture
def ask(monkeypatch):
    """Returns whether a replica is the first, and how long it has waited. The first's last answer repeats."""
    waits = []
    monkeypatch.setattr(runtime, "sleep", waits.append)
    monkeypatch.setattr(runtime, "monotonic", lambda: sum(waits))

    def ask(answers, *, has_stepped=True, slot=2):
        def fetch_status(first):
            answer = answers[min(len(waits), len(answers) - 1)]
            peers.membership.peers = set() if answer == GONE else {first}
            return answer if isinstance(answer, dict) else None

        peers = SimpleNamespace(fetch_status=fetch_status, membership=SimpleNamespace())
        context = Mock(**{"incarnation.slot": slot, "config.recovery.hang_timeout_s": HANG_S})
        engine = Mock(GradientEngine, connections=SimpleNamespace(peers=peers), outer_step=STEP - 1 + has_stepped)
        loop = SimpleNamespace(engine=engine, context=context, participants=(0, 1, 2), is_first=False)
        await_first(loop, has_stepped=has_stepped)
        return loop.is_first, sum(waits)

    return ask


@pytest.mark.parametrize(
    ("last", "takes_over"),
    [
        pytest.param(DONE, False, id="has saved"),
        pytest.param(DONE | {"left": True}, False, id="has saved and left"),
        pytest.param(GONE, True, id="has died"),
        pytest.param(SAVING | {"summed_step": 0, "outer_step": -1}, True, id="has restarted"),
        pytest.param(SAVING | {"left": True}, True, id="has left"),
        pytest.param(SAVING | {"at_sync": True}, True, id="has missed the commit"),
    ],
)
def test_it_waits_while_the_first_saves_or_is_silent(ask, last, takes_over):
    is_first, waited_s = ask([SAVING, SILENT, SAVING, last])

    assert is_first == takes_over
    assert 0 < waited_s < 0.1


@pytest.mark.parametrize(("answer", "takes_over"), [(SAVING, False), (SILENT, True)])
def test_it_outwaits_the_watchdog_and_never_writes_beside_a_first_that_answers(ask, answer, takes_over):
    assert ask([answer]) == (takes_over, pytest.approx(2 * HANG_S, abs=0.1))


def test_before_the_step_a_first_that_asks_for_a_quorum_has_its_lines_yet_to_come(ask):
    assert ask([BEFORE | {"at_sync": True}], has_stepped=False) == (False, pytest.approx(1, abs=0.1))


def test_before_the_step_it_waits_only_until_the_first_steps(ask):
    assert ask([BEFORE, SAVING, GONE], has_stepped=False)[0] is False


def test_any_other_replica_neither_waits_nor_saves(ask):
    assert ask([SAVING, GONE], slot=1) == (False, 0)
