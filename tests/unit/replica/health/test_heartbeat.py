import contextlib
import signal
import time
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train import runtime
from elastic_train.config import DilocoConfig, RecoveryConfig, RunConfig
from elastic_train.replica.health.heartbeat import (
    _SAMPLE_BYTES,
    Heartbeat,
    HeartbeatReader,
    HeartbeatSample,
    Phase,
    PhaseTimeouts,
    silence_reason,
    standstill_reason,
)
from tests.support.programs import running
from tests.support.waiting import wait_until

BUDGETS = PhaseTimeouts.of(
    RunConfig(
        recovery=RecoveryConfig(
            start_hang_timeout_s=600.0,
            first_step_hang_timeout_s=700.0,
            hang_timeout_s=90.0,
            evaluate_hang_timeout_s=300.0,
            save_hang_timeout_s=500.0,
            data_hang_timeout_s=3600.0,
            silence_timeout_s=15.0,
        )
    )
)
BUDGETS = replace(BUDGETS, progress_s={**BUDGETS.progress_s, Phase.QUORUM: 80.0})
SOON = replace(BUDGETS, silence_s=1.5)
NOW = 10_000.0

# The rank is in a step; then it does what its second argument says, while its main thread gets nowhere.
PROGRAM = """
import ctypes, pathlib, sys
from elastic_train.replica.health.heartbeat import Heartbeat, Phase
heartbeat = Heartbeat(pathlib.Path(sys.argv[1]))
heartbeat.record_progress(Phase[sys.argv[2]], 7)
print("ready", flush=True)
exec(sys.argv[3])
"""
HOLDS_THE_GIL = "ctypes.PyDLL(None).sleep(1000)"
WAITS = "sys.stdin.read()"


def hang_reason(*arguments):
    return silence_reason(*arguments) or standstill_reason(*arguments)


@pytest.mark.parametrize(
    ("phase", "stuck_s", "silent_s", "words"),
    [
        (Phase.STEP, 0.0, 0.0, None),
        (Phase.STEP, 90.0, 15.0, None),
        (Phase.STEP, 90.5, 0.2, "made no progress for 90.5 s in phase step at step 7"),
        (Phase.SYNC, 89.0, 0.2, None),
        (Phase.SYNC, 91.0, 0.2, "made no progress for 91.0 s in phase sync at step 7"),
        (Phase.BUILD, 599.0, 0.2, None),
        (Phase.BUILD, 601.0, 0.2, "made no progress for 601.0 s in phase build at step 7"),
        (Phase.FIRST_STEP, 699.0, 0.2, None),
        (Phase.FIRST_STEP, 701.0, 0.2, "made no progress for 701.0 s in phase first_step at step 7"),
        (Phase.SAVE, 499.0, 0.2, None),
        (Phase.SAVE, 501.0, 0.2, "made no progress for 501.0 s in phase save at step 7"),
        (Phase.EVALUATE, 299.0, 0.2, None),
        (Phase.EVALUATE, 301.0, 0.2, "made no progress for 301.0 s in phase evaluate at step 7"),
        (Phase.QUORUM, 79.0, 0.2, None),
        (Phase.QUORUM, 81.0, 0.2, "made no progress for 81.0 s while waiting for peers at step 7"),
        (Phase.DATA, 3599.0, 0.2, None),
        (Phase.DATA, 3601.0, 0.2, "made no progress for 3601.0 s in phase data at step 7"),
        (Phase.IDLE, 9000.0, 0.2, None),
    ],
)
def test_a_living_rank_hangs_after_the_timeout_of_its_phase(
    phase: Phase, stuck_s: float, silent_s: float, words: str | None
) -> None:
    sample = HeartbeatSample(phase=phase, step=7, progress_at=NOW - stuck_s, alive_at=NOW - silent_s)

    assert hang_reason(sample, NOW, BUDGETS) == words


@pytest.mark.parametrize("phase", Phase)
def test_silence_is_a_hang_in_every_phase_with_a_longer_timeout_at_startup(phase: Phase) -> None:
    is_starting = phase in (Phase.BUILD, Phase.FIRST_STEP, Phase.FIRST_EVALUATE, Phase.DATA, Phase.SCRIPT)
    silent_s = 60.5 if is_starting else 15.5
    sample = HeartbeatSample(phase=phase, step=7, progress_at=NOW - silent_s, alive_at=NOW - silent_s)

    assert hang_reason(replace(sample, alive_at=sample.alive_at + 1), NOW, BUDGETS) is None
    activity = "while waiting for peers" if phase is Phase.QUORUM else f"in phase {phase.name.lower()}"
    assert hang_reason(sample, NOW, BUDGETS) == (
        f"ran no Python code for {silent_s} s {activity} at step 7 (stopped, or something holds the GIL)"
    )


def test_only_idling_and_a_script_s_own_lines_have_no_timeout() -> None:
    assert [phase for phase in Phase if phase not in BUDGETS.progress_s] == [Phase.IDLE, Phase.SCRIPT]


def test_a_config_gives_each_phase_its_budget() -> None:
    recovery = RecoveryConfig(
        start_hang_timeout_s=601.0,
        first_step_hang_timeout_s=602.0,
        hang_timeout_s=91.0,
        evaluate_hang_timeout_s=303.0,
        save_hang_timeout_s=504.0,
        data_hang_timeout_s=3605.0,
        silence_timeout_s=16.0,
    )

    budgets = PhaseTimeouts.of(RunConfig(recovery=recovery))

    assert {phase: budgets.progress_s.get(phase) for phase in Phase} == {
        Phase.BUILD: 601.0,
        Phase.FIRST_STEP: 602.0,
        Phase.STEP: 91.0,
        Phase.SYNC: 91.0,
        Phase.QUORUM: 91.0,
        Phase.EVALUATE: 303.0,
        Phase.FIRST_EVALUATE: 602.0,
        Phase.SAVE: 504.0,
        Phase.DATA: 3605.0,
        Phase.IDLE: None,
        Phase.SCRIPT: None,
    }
    assert (budgets.of_silence(Phase.STEP), budgets.of_silence(Phase.FIRST_STEP)) == (16.0, 64.0)


def test_the_quorum_timeout_covers_torchfts_blocking_wait_and_heal() -> None:
    torchft = RunConfig(diloco=DilocoConfig(engine="torchft"))

    assert PhaseTimeouts.of(torchft).progress_s[Phase.QUORUM] == 3600.0 + 300.0 + 90.0


def read(path: Path) -> HeartbeatSample:
    sample = HeartbeatReader(path).read()
    assert sample is not None
    return sample


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "segments" / "rank_0.beacon"


def test_a_reader_sees_the_phase_and_step_of_the_rank(path: Path) -> None:
    assert HeartbeatReader(path).read() is None
    before = time.monotonic()
    heartbeat = Heartbeat(path)
    try:
        seen = [read(path)]
        for phase, step in ((Phase.IDLE, None), (Phase.STEP, 3), (Phase.QUORUM, None), (Phase.STEP, 0)):
            heartbeat.record_progress(phase, step)
            seen.append(read(path))
    finally:
        heartbeat.close()

    assert [(sample.phase, sample.step) for sample in seen] == [
        (Phase.BUILD, 0),
        (Phase.IDLE, 0),
        (Phase.STEP, 3),
        (Phase.QUORUM, 3),
        (Phase.STEP, 0),
    ]
    times = [sample.progress_at for sample in seen]
    assert times == sorted(times)
    assert before <= times[0] <= times[-1] <= time.monotonic()


def test_a_nested_phase_restores_the_outer_one(path: Path) -> None:
    heartbeat = Heartbeat(path)
    try:
        heartbeat.record_progress(Phase.STEP, 5)
        before = read(path)
        with contextlib.suppress(KeyError), heartbeat.during(Phase.SYNC):
            inside = read(path)
            raise KeyError
        after = read(path)
    finally:
        heartbeat.close()

    assert (inside.phase, after.phase, after.step) == (Phase.SYNC, Phase.STEP, 5)
    assert before.progress_at < inside.progress_at < after.progress_at


def test_a_rank_that_waits_is_alive_but_does_not_move(path: Path) -> None:
    with running(PROGRAM, path, "STEP", WAITS) as rank:
        assert rank.stdout is not None
        assert rank.stdout.readline() == "ready\n"
        first = read(path)

        wait_until(lambda: read(path).alive_at > first.alive_at)

        later = read(path)
        assert (later.phase, later.step, later.progress_at) == (
            Phase.STEP,
            7,
            pytest.approx(first.progress_at, abs=0.05),
        )


def becomes_silent(path: Path, budgets: PhaseTimeouts) -> str:
    return wait_until(lambda: hang_reason(read(path), time.monotonic(), budgets) or "")


@pytest.mark.parametrize(
    "phase", ["STEP", pytest.param("QUORUM", marks=pytest.mark.slow), pytest.param("IDLE", marks=pytest.mark.slow)]
)
def test_a_rank_that_holds_the_gil_becomes_silent(path: Path, phase: str) -> None:
    with running(PROGRAM, path, phase, HOLDS_THE_GIL) as rank:
        assert rank.stdout is not None
        assert rank.stdout.readline() == "ready\n"

        words = becomes_silent(path, SOON)

        assert words.startswith("ran no Python code for ")
        assert rank.poll() is None


def test_a_stopped_rank_becomes_silent_and_comes_back(path: Path) -> None:
    with running(PROGRAM, path, "QUORUM", WAITS) as rank:
        assert rank.stdout is not None
        assert rank.stdout.readline() == "ready\n"

        rank.send_signal(signal.SIGSTOP)
        becomes_silent(path, SOON)
        silent_since = read(path).alive_at
        rank.send_signal(signal.SIGCONT)

        wait_until(lambda: read(path).alive_at > silent_since)


def test_a_reader_never_meets_half_of_a_write(path: Path) -> None:
    """A sample of zeros, or of an old time in a new phase, would get a healthy rank killed."""
    busy = "while True: heartbeat.record_progress(Phase.STEP); heartbeat.record_progress(Phase.QUORUM)"
    with running(PROGRAM, path, "STEP", busy) as rank:
        assert rank.stdout is not None
        assert rank.stdout.readline() == "ready\n"
        reader = HeartbeatReader(path)
        began = wait_until(reader.read).progress_at

        samples = [reader.read() for _ in range(2000)]

    seen = [(sample.phase, sample.step, sample.progress_at) for sample in samples if sample is not None]
    assert len(seen) == len(samples)
    assert {(phase, step) for phase, step, _ in seen} <= {(Phase.STEP, 7), (Phase.QUORUM, 7)}
    times = [began, *(progress_at for _, _, progress_at in seen)]
    assert times == sorted(times)


def test_a_reader_that_is_held_up_between_its_two_clocks_does_not_turn_time_back(path: Path, monkeypatch) -> None:
    with contextlib.closing(Heartbeat(path)) as heartbeat:
        reader = HeartbeatReader(path)
        before = reader.read()
        heartbeat.record_progress(Phase.STEP)
        monkeypatch.setattr(runtime, "monotonic", lambda: time.monotonic() - 0.5)

        after = reader.read()

    assert after.phase is Phase.STEP
    assert after.progress_at >= before.progress_at


def test_an_incomplete_file_is_no_heartbeat(path: Path) -> None:
    Heartbeat(path).close()
    intact = path.read_bytes()[:_SAMPLE_BYTES]

    for size in range(len(intact)):
        path.write_bytes(intact[:size])
        assert HeartbeatReader(path).read() is None
        assert HeartbeatReader(path).data_record() == ""


@pytest.mark.parametrize("record", ["a.jsonl, record 17", "a\udcff.txt, record 1", "ü" * 2080, ""])
def test_the_record_that_a_killed_rank_was_reading_is_known(path: Path, record: str) -> None:
    reads = (
        "heartbeat.set_data_record('another, record 1'); "
        f"heartbeat.set_data_record({record!a}); os.kill(os.getpid(), 9)"
    )
    with running(PROGRAM, path, "STEP", f"import os; {reads}") as rank:
        assert rank.wait() == -signal.SIGKILL

    assert HeartbeatReader(path).data_record() == record


def test_a_torn_or_overlong_record_name_reads_as_no_record(path: Path) -> None:
    heartbeat = Heartbeat(path)
    try:
        heartbeat.set_data_record("a.jsonl, record 17")
        intact = path.read_bytes()
        heartbeat.set_data_record("b" * 5000)
        assert HeartbeatReader(path).data_record() == ""
    finally:
        heartbeat.close()

    # Its end is still that of the name before.
    path.write_bytes(intact.replace(b"record 17", b"record 16"))
    assert HeartbeatReader(path).data_record() == ""


@pytest.mark.parametrize(
    ("stuck_s", "silent_s", "stall_ago_s", "hangs"),
    [
        (600, 0, 0, False),
        (600, 600, 0, False),
        (600, 600, 16, True),
        (689, 0, 89, False),
        (691, 0, 91, True),
        (3700, 0, 0, True),
    ],
)
def test_timeouts_count_from_the_end_of_a_stall_of_the_data(
    stuck_s: int, silent_s: int, stall_ago_s: int, hangs: bool
) -> None:
    sample = HeartbeatSample(phase=Phase.STEP, step=7, progress_at=NOW - stuck_s, alive_at=NOW - silent_s)

    assert (hang_reason(sample, NOW, BUDGETS, NOW - stall_ago_s) is not None) is hangs
