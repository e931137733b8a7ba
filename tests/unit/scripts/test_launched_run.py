from scripts.testbed.launched_run import process_of_rank

LOG = [
    {"event": "procs_started", "replica": 0, "pids": [10, 11], "created": [1.0, 1.1]},
    {"event": "procs_started", "replica": 1, "pids": [20, 21], "created": [2.0, 2.1], "first_rank": 0},
    {"event": "procs_started", "replica": 1, "pids": [22, 23], "created": [2.2, 2.3], "first_rank": 2},
    {"event": "first_step", "replica": 1},
    {"event": "procs_started", "replica": 0, "pids": [12, 13], "created": [3.0, 3.1]},
]


def test_the_process_of_a_rank_is_its_newest_on_any_host() -> None:
    assert process_of_rank(LOG, 0, 1) == (13, 3.1)
    assert process_of_rank(LOG, 1, 1) == (21, 2.1)
    assert process_of_rank(LOG, 1, 3) == (23, 2.3)


def test_a_rank_that_has_not_started_has_no_process() -> None:
    assert process_of_rank(LOG, 2, 0) is None
    assert process_of_rank(LOG, 0, 2) is None
