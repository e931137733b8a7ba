"""What trials of transfers are drawn, judged and written down; and two of them for real."""

import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from scripts.faults.transfer import harness
from scripts.faults.transfer.harness import TransferTrial, make_section
from scripts.faults.transfer.scenario import INNER, OUTER, TRANSFER_FAULTS, DonorState, JoinerResult, Plan, draw, judge
from scripts.faults.trials import Trial, Trials, repeat, sum_up
from scripts.stress import stress
from scripts.testbed.command_line import FAILED, PASSED
from scripts.testbed.fault_proxy import FaultProxy, NetworkFault
from tests.support.canned_server import CannedServer

PLAN = Plan(fault="kill", seed=0, donors=2, orders=((0, 1), (1,)), mib=8, fraction=0.5, struck=(0,))
HELD = [
    DonorState(address=f"http://127.0.0.1:{slot}", header={"slot": slot}, hashes={INNER: slot, OUTER: 9})
    for slot in (0, 1)
]


def healed(primary: int, **changes: Any) -> JoinerResult:
    """How the transfer of a state from a primary ends when all is well."""
    result = JoinerResult(primary=primary, header=HELD[primary].header, hashes=HELD[primary].hashes, confirmed=True)
    return replace(result, **changes)


FAILURE = JoinerResult(error="no donor is left", failed=True)


def test_the_same_seed_draws_the_same_plan() -> None:
    for fault in TRANSFER_FAULTS:
        plans = [draw(fault, seed) for seed in range(40)]
        assert plans == [draw(fault, seed) for seed in range(40)]
        assert len({str(plan) for plan in plans}) > 10
        assert {plan.fraction for plan in plans} == {0.1, 0.5, 0.9}
        for plan in plans:
            assert all(order and set(order) <= set(range(plan.donors)) for order in plan.orders)
            assert set(plan.struck) <= set(range(plan.donors))


def test_the_fault_kind_selects_the_failing_donors() -> None:
    for seed in range(20):
        assert len(draw("kill", seed).struck) == 1
        assert draw("primary", seed).struck == draw("primary", seed).orders[0][:1]
        assert len(draw("most", seed).struck) == draw("most", seed).donors - 1 > 0
        assert draw("retire", seed).section in (INNER, OUTER)
        assert draw("strangers", seed).struck == draw("flip", seed).struck == ()


def test_a_plan_prints_its_description() -> None:
    assert str(PLAN) == "2 joiners, 2 donors, 8 MiB, at 50%, on 0"
    assert "of the manifests" in str(draw("mislead", 0))


def test_a_trial_passes_if_every_joiner_has_a_donors_state() -> None:
    assert judge(PLAN, HELD, {0: healed(0), 1: healed(1)}) == []
    assert judge(PLAN, HELD, {0: healed(1, lost=(0,), refetched=5), 1: healed(1)}) == []


def test_without_a_donor_a_joiner_may_fail() -> None:
    plan = replace(PLAN, donors=1, orders=((0,), (0,)))
    assert judge(plan, HELD[:1], {0: FAILURE, 1: healed(0)}) == []
    assert judge(PLAN, HELD, {0: FAILURE, 1: healed(1)}) == [
        "joiner 0 failed with a sound donor at hand: no donor is left"
    ]


@pytest.mark.parametrize(
    ("ending", "complaint"),
    [
        (healed(0, hashes=HELD[1].hashes), "joiner 0 has another state than replica 0"),
        (healed(0, header={}), "joiner 0 has another header than replica 0"),
        (replace(healed(0), primary=2), "joiner 0 has the state of 2, which was no donor"),
        (healed(1, confirmed=False), "joiner 0 could not tell replica 1 that the state arrived"),
        (healed(0, lost=(0, 1)), r"joiner 0 gave up [1], which nothing had struck"),
        (healed(0, threads=("parts 0 of replica 1",)), "joiner 0 has left threads behind: parts 0 of replica 1"),
    ],
)
def test_each_violation_fails_the_trial_with_its_reason(ending: JoinerResult, complaint: str) -> None:
    assert judge(PLAN, HELD, {0: ending, 1: healed(1)}) == [complaint]


def test_any_error_but_a_failed_transfer_fails_the_trial() -> None:
    broken = JoinerResult(error="KeyError('a')")
    assert "joiner 0 ended in something else: KeyError('a')" in judge(PLAN, HELD, {0: broken, 1: healed(1)})
    assert judge(PLAN, HELD, {1: healed(1)}) == ["joiner 0 did not end"]


def test_a_flipped_bit_costs_one_joiner_one_donor() -> None:
    plan = replace(PLAN, fault="flip", struck=())
    assert judge(plan, HELD, {0: healed(1, lost=(0,), refetched=1), 1: healed(1)}) == []
    assert judge(plan, HELD, {0: healed(0), 1: healed(1)}) == ["no joiner noticed the flipped bit"]
    assert judge(plan, HELD, {0: FAILURE, 1: healed(1)}) == [
        "one bit was flipped, and 1 joiners failed: no donor is left"
    ]
    alone = replace(plan, donors=1, orders=((0,), (0,)))
    assert judge(alone, HELD[:1], {0: FAILURE, 1: healed(0)}) == []


COUNTS = {"joiners": 2, "without_donor": 0, "refetched_bytes": 4}
TRIAL = Trial(kind="kill", seed=0, fault=str(PLAN), wall_s=1.0, counts=COUNTS, reasons=())


def test_recorded_trials_are_not_run_again(tmp_path: Path) -> None:
    failed = replace(TRIAL, seed=1, reasons=("joiner 0 did not end",))
    path = tmp_path / harness.RESULTS
    trials = Trials(path)
    trials.add(TRIAL)
    trials.add(failed)
    trials.close()
    reported: list[Trial] = []

    def make(kind: str, seed: int) -> Trial:
        return replace(TRIAL, kind=kind, seed=seed)

    finished, interrupted = repeat(["kill", "stop"], range(2), path, make=make, on_trial=reported.append)

    assert not interrupted
    assert finished == reported == [TRIAL, replace(TRIAL, kind="stop"), failed, replace(TRIAL, kind="stop", seed=1)]
    again = Trials(path)
    assert (again.get("stop", 1), again.get("flip", 0)) == (finished[3], None)
    again.close()
    summary = sum_up(finished)
    assert (summary["runs"], summary["passed"]) == (4, 3)
    assert summary["failed"] == {"kill 1": [str(PLAN), "joiner 0 did not end"]}
    assert summary["troubles"]["stop"]["joiners"] == 4


@pytest.mark.parametrize(("reasons", "code"), [((), PASSED), (("joiner 0 did not end",), FAILED)])
def test_the_command_tells_what_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reasons: tuple[str, ...], code: int
) -> None:
    def make(fault: str, seed: int) -> Trial:
        return replace(TRIAL, kind=fault, seed=seed, reasons=reasons)

    monkeypatch.setattr(harness, "make", make)

    done = CliRunner().invoke(
        stress, ["--transfers", "all", "--repeat", "2", "--out", str(tmp_path)], standalone_mode=False
    )

    assert done.return_value == code
    assert f"kill: {0 if reasons else 2} of 2 trials passed" in done.stdout
    assert done.stderr.count(" 1.0 s") == 2 * len(TRANSFER_FAULTS)
    assert ("joiner 0 did not end" in done.stderr) == bool(reasons)


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["--transfers", "rain"], "no troubles are called rain"),
        (["--transfers", "kill", "--durable", "all"], "ask for one"),
    ],
)
def test_wrong_use_of_the_command_is_refused(arguments: list[str], complaint: str) -> None:
    done = CliRunner().invoke(stress, arguments)
    assert done.exit_code == 2
    assert complaint in done.stderr


def test_sections_of_two_slots_have_equal_shapes_and_different_values() -> None:
    first, other = (make_section(INNER, 100_000, 3, slot) for slot in (0, 1))
    assert {name: tensor.shape for name, tensor in first.items()} == {name: t.shape for name, t in other.items()}
    assert any(not tensor.equal(other[name]) for name, tensor in first.items())
    assert 90_000 < sum(tensor.nbytes for tensor in first.values()) <= 100_000
    assert any(not tensor.numel() for tensor in first.values())


@pytest.fixture
def answers() -> Iterator[CannedServer]:
    with closing(CannedServer(b"x" * 20_000)) as liar:
        yield liar


def passed_on(answers: CannedServer, act: NetworkFault, after: int, request: bytes) -> bytes:
    with closing(FaultProxy([answers.address] * 2, act, after)) as meddler:
        port = int(meddler.addresses[1].rpartition(":")[2])
        with socket.create_connection(("127.0.0.1", port), 30.0) as connection:
            connection.sendall(request)
            received = b""
            while data := connection.recv(65536):
                received += data
    return received


@pytest.mark.parametrize(
    ("act", "request_line", "wrong"),
    [
        (NetworkFault.FLIP, b"GET /part", 1),
        (NetworkFault.FLIP, b"GET /manifest", 0),
        (NetworkFault.MISLEAD, b"GET /manifest", 1),
        (NetworkFault.MISLEAD, b"GET /part", 0),
    ],
)
def test_a_bit_is_flipped_where_it_should_be(
    answers: CannedServer, act: NetworkFault, request_line: bytes, wrong: int
) -> None:
    received = passed_on(answers, act, 100, request_line)
    assert len(received) == 20_000
    assert len(received) - received.count(b"x") == wrong
    assert act is NetworkFault.FLIP or received.find(b"|") == (100 if wrong else -1)


def test_a_cut_comes_after_as_many_bytes_as_it_should(answers: CannedServer) -> None:
    assert passed_on(answers, NetworkFault.CUT, 12_345, b"GET /part") == b"x" * 12_345


@pytest.mark.parametrize("fault", ["primary", pytest.param("retire", marks=pytest.mark.extended)])
@pytest.mark.slow
def test_a_trial_in_real_processes_passes(fault: str) -> None:
    plan = replace(PLAN, fault=fault, mib=1, section=INNER if fault == "retire" else "")

    account = TransferTrial(plan).run()

    assert account.reasons == ()
    assert account.results.keys() == {0, 1}
    assert account.results[1].primary == 1
