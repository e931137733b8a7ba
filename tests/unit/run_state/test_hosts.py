from elastic_train.event_types import PREEMPTED
from elastic_train.observe.status import as_dict
from elastic_train.observe.summary import summary_lines
from elastic_train.run_state.state import RunState
from tests.support.walkthrough import event, metrics

STARTED = event(0, "run_started", replicas=2, procs_per_replica=2)
SLOW = {"hosts": ["n2"], "host": "n2", "rank": 1, "step": 30, "step_tps": 50.0, "usual_tps": 101.0, "than": "peers"}


def test_failures_and_slowness_are_listed_by_host_over_all_resumes():
    failures = [("n1", "hang", ""), ("n2", "signal", ""), ("n3", "preempted", PREEMPTED)]
    before = RunState.of(
        [
            STARTED,
            *(event(1, "failure_detected", 0, k, host=h, cause=c, error=e) for k, (h, c, e) in enumerate(failures)),
        ]
    )
    resumed = event(0, "run_resumed", outer_step=1, inner_step=20, troubled_hosts=before.hosts.as_records())
    later = [event(2, "failure_detected", 1, host="n2", cause="signal"), event(3, "replica_slow", 1, 1, **SLOW)]

    run_state = RunState.of([STARTED, resumed, *later])

    text = "\n".join(summary_lines(run_state))
    assert "by host:\n  n2: 2 failures (2 signal), slow once\n  n1: 1 failure (1 hang)" in text
    assert "replica 1 rank 1 on n2 is slow at step 30: its steps take 2.0 times as long as those of the other" in text
    assert as_dict(run_state, None)["hosts"] == [
        {"host": "n2", "failures": {"signal": 2}, "slow": 1},
        {"host": "n1", "failures": {"hang": 1}, "slow": 0},
    ]


def test_a_replicas_speed_leaves_out_its_waiting_if_the_log_tells():
    run_state = RunState.of([STARTED])
    run_state.apply_metrics(metrics(1, 0, 5, 1.0) | {"tps": 50.0, "step_tps": 100.0})
    run_state.apply_metrics(metrics(1, 1, 5, 1.0) | {"tps": 50.0})
    speeds = [(view.step_tokens_per_s, view.tokens_per_s) for view in run_state.replicas.values()]
    assert speeds == [(200, 100), (100, 100)]
