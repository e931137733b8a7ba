import subprocess
from collections import Counter
from itertools import accumulate, islice, takewhile
from pathlib import Path
from statistics import fmean

import psutil
import pytest

from scripts.faults.random_faults import (
    DEATHS,
    HANGS,
    HOSTS,
    OUTSIDE,
    SUPERVISION,
    FaultEvent,
    draw_faults,
    inject_fault,
    timetable,
)


def some(seed: int, count: int = 4000) -> list[FaultEvent]:
    return list(islice(draw_faults(seed, mtbf_s=15.0, replicas=3, ranks=2), count))


def test_the_same_seed_brings_the_same_faults() -> None:
    assert some(7, 50) == some(7, 50)
    assert some(7, 50) != some(8, 50)


@pytest.mark.parametrize(("kinds", "share"), [(DEATHS, 0.8), (HANGS, 0.1), (SUPERVISION, 0.1)])
def test_fault_kinds_are_drawn_in_their_shares(kinds: tuple[str, ...], share: float) -> None:
    counts = Counter(fault_event.kind for fault_event in some(0))
    assert sum(counts[kind] for kind in kinds) / counts.total() == pytest.approx(share, abs=0.03)
    assert all(counts[kind] for kind in kinds)


def test_hosts_are_struck_where_there_are_several() -> None:
    with_hosts = Counter(
        fault_event.kind for fault_event in islice(draw_faults(0, mtbf_s=15.0, replicas=3, ranks=1, hosts=True), 4000)
    )
    assert sum(with_hosts[kind] for kind in SUPERVISION + HOSTS) / 4000 == pytest.approx(0.1, abs=0.03)
    assert all(with_hosts[kind] for kind in SUPERVISION + HOSTS)


def test_faults_come_at_the_mean_rate_and_reach_every_rank() -> None:
    faults = some(1)
    assert fmean(fault_event.after_s for fault_event in faults) == pytest.approx(15.0, rel=0.1)
    assert {(fault_event.replica, fault_event.rank) for fault_event in faults} == {
        (replica, rank) for replica in range(3) for rank in (0, 1)
    }


def test_injection_reports_a_missing_replica_or_run(tmp_path: Path) -> None:
    outside = FaultEvent(after_s=0.0, kind=OUTSIDE, replica=1, rank=0)
    other = {"event": "procs_started", "replica": 0, "pids": [1]}
    assert inject_fault(outside, tmp_path, [other]) == "replica 1 has no processes yet"
    injected = FaultEvent(after_s=0.0, kind="kill", replica=1, rank=0)
    assert "no living run" in str(inject_fault(injected, tmp_path, []))


def test_a_pid_of_an_old_log_is_not_killed_once_another_process_has_it(tmp_path: Path) -> None:
    outside = FaultEvent(after_s=0.0, kind=OUTSIDE, replica=0, rank=0)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        created = psutil.Process(process.pid).create_time()
        started = {"event": "procs_started", "replica": 0, "pids": [process.pid]}
        assert inject_fault(outside, tmp_path, [started | {"created": [created - 60]}]) is not None
        assert inject_fault(outside, tmp_path, [started | {"created": [created]}]) is None
        assert process.wait() == -9


def half_an_hour(seed: int, **shares: float) -> list[tuple[float, FaultEvent | str]]:
    faults = timetable(draw_faults(seed, mtbf_s=10.0, replicas=3, ranks=1), seed, mtbf_s=10.0, shares=shares)
    return list(takewhile(lambda entry: entry[0] < 1800, faults))


def test_outages_change_no_other_fault() -> None:
    mixed = half_an_hour(3, controller=0.1, stall=0.1)
    assert [at_s for at_s, _ in mixed] == sorted(at_s for at_s, _ in mixed)
    assert [entry for entry in mixed if entry[1] != "stall"] == half_an_hour(3, controller=0.1, stall=0.0)
    times, faults = zip(*(entry for entry in mixed if isinstance(entry[1], FaultEvent)), strict=True)
    assert list(faults) == list(islice(draw_faults(3, mtbf_s=10.0, replicas=3, ranks=1), len(faults)))
    assert list(times) == list(accumulate(fault.after_s for fault in faults))
    # The published figures are of this seed.
    assert [fault.kind for fault in faults[:5]] == ["exit", "sigkill", "segfault", "kill", "hang"]


def test_every_soak_of_half_an_hour_has_each_outage_once_or_twice() -> None:
    soaks = [[fault for _, fault in half_an_hour(seed, controller=0.01, stall=0.01)] for seed in range(50)]
    assert {faults.count(kind) for faults in soaks for kind in ("controller", "stall")} == {1, 2}
