"""What pictures of a run are drawn from equals what the run state of its log says."""

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from elastic_train.observe.commits import SYNC_BOUNDS_S
from elastic_train.observe.history import RunHistory, active
from elastic_train.observe.logged_steps import LoggedStep, LoggedSteps
from elastic_train.run_state.timeline import bucket_of
from tests.support import walkthrough
from tests.support.walkthrough import START, event, sync


def test_commits_of_all_participants_merge_into_one_outer_step(history: RunHistory) -> None:
    assert [(c.outer_step, c.participants, c.tokens, c.bytes) for c in history.commits] == [
        (1, (0, 1, 2), 300, 12288),
        (2, (1, 2), 200, 8192),
        (3, (0, 1, 2), 300, 12288),
    ]
    assert [c.wait_s for c in history.commits] == [0.2, 1.5, 0.05]
    assert sum(c.tokens for c in history.commits) == history.run_state.tokens_committed


def test_commits_above_a_restored_checkpoint_do_not_count(history: RunHistory) -> None:
    history.apply(event(15.0, "run_restored", outer_step=1, path="outputs/tiny/checkpoint"))
    assert [c.outer_step for c in history.commits] == [1]
    history.apply(sync(16.0, 2, 2, [2], 0.0))
    assert [(c.outer_step, c.participants) for c in history.commits] == [(1, (0, 1, 2)), (2, (2,))]


def test_replica_stretches_add_up_to_its_buckets(history: RunHistory) -> None:
    for slot in history.run_state.replicas:
        stretches = history.run_state.lane(slot)
        assert (stretches[0].start, stretches[-1].end) == (START, START + 14.0)
        assert all(before.end == after.start for before, after in pairwise(stretches))
        for bucket, seconds in history.run_state.buckets(slot).items():
            assert sum(s.seconds for s in stretches if bucket_of(s.bucket) == bucket) == pytest.approx(seconds)


def test_a_replica_is_active_from_when_it_trains_until_it_is_down(history: RunHistory) -> None:
    assert active(history) == [(START + 5.0, 3), (START + 8.0, 2), (START + 11.8, 3)]


def test_history_has_one_message_per_quorum_and_steps_per_replica(history: RunHistory) -> None:
    assert [h.text for h in history.event_messages if h.event == "quorum_changed"] == [
        "3 of 3 replicas take part",
        "2 of 3 replicas take part, without replica 0",
        "3 of 3 replicas take part",
    ]
    assert [(s.step, s.loss) for s in history.steps[0]] == [(1, 8.0), (20, 7.0), (60, 5.4)]


def test_logged_steps_read_back_as_appended() -> None:
    logged = [LoggedStep(START + n, 10 * n, None if n == 1 else 1 / (n + 1), 5.0 if n else None) for n in range(4)]
    kept = LoggedSteps()
    for step in logged:
        kept.append(step)
    assert list(kept) == logged
    assert (kept[-1], kept[1:3], kept[4:]) == (logged[-1], logged[1:3], [])


@pytest.mark.parametrize("damaged", [{"tps": "many"}, {"step": float("nan")}, {"t": float("inf")}])
def test_a_damaged_step_leaves_no_trace(damaged: dict[str, Any]) -> None:
    kept = LoggedSteps()
    with pytest.raises((TypeError, ValueError)):
        kept.append(LoggedStep(START, 1, 8.0, 5.0)._replace(**damaged))
    assert len(kept) == 0


def test_followed_history_reads_new_records(tmp_path: Path) -> None:
    history, log = RunHistory.follow(tmp_path)
    assert not log.read()
    walkthrough.write(tmp_path)
    assert log.read()
    assert history.run_state.status == "succeeded"
    assert not log.read()


def test_a_record_that_cannot_be_understood_hides_no_other(run_dir: Path) -> None:
    undamaged = RunHistory.of(walkthrough.write(run_dir)).event_messages
    first, *others = (run_dir / "events.jsonl").read_text().splitlines()
    strange = ('{"a": 1}', '{"t": 1000, "event": "sync_committed"}', '{"t": "soon", "event": "note"}')
    (run_dir / "events.jsonl").write_text("\n".join([first, *strange, *others, ""]))
    assert RunHistory.of(run_dir).event_messages == undamaged


def test_an_event_that_stands_for_many_commits_counts_as_that_many(history: RunHistory) -> None:
    before = history.outer_steps.totals()

    history.apply(sync(16.0, 1, 23, [1, 2], 0.0) | {"commits": 20, "reduce_s": 20 * SYNC_BOUNDS_S[0] / 2})

    after = history.outer_steps.totals()
    assert (after.commits - before.commits, after.participants - before.participants) == (20, 40)
    assert after.reductions.within[0] - before.reductions.within[0] == 20
