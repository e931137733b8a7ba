import pytest
from click.testing import CliRunner

from scripts.bench_against import bench_against, step_s


def commit(t, inner_step, replica=0):
    return {"event": "sync_committed", "t": t, "inner_step": inner_step, "replica": replica}


def test_a_step_is_timed_between_the_commits_of_one_replica_after_the_warm_up():
    events = [commit(1.0, 10), commit(20.0, 20), {"event": "note", "t": 21.0}, commit(22.0, 30), commit(25.0, 40)]

    assert step_s([*events, commit(99.0, 40, replica=1)], since=10.0) == 0.25
    with pytest.raises(TimeoutError, match="raise --seconds"):
        step_s(events, since=23.0)


def test_a_folder_that_is_no_checkout_is_refused(tmp_path):
    result = CliRunner().invoke(bench_against, [str(tmp_path)])

    assert (result.exit_code, "is no checkout" in result.output) == (2, True)
