"""The elastic engine with ``diloco.grace_s``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.engine import SyncKind
from tests.support.elastic_world import (
    GRACE,
    Replica,
    World,
    world,
)
from tests.support.waiting import wait_until


def commit_without_the_last(run: World) -> Replica:
    """Let all three train, and two of them sync. Return the late one."""
    run.interval()
    for replica in run.replicas:
        replica.train(1.0)
    run.lighthouse.expect(0, 1)
    assert all(sync.committed for sync in run.each(Replica.sync, run.replicas[:2]))
    return run.replicas[2]


def test_a_replica_is_not_at_the_sync_while_it_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    with world(3, GRACE) as run:
        late, fetch, seen = commit_without_the_last(run), Peers.fetch, []

        def fail_once(peers: Peers, *arguments: Any, **settings: Any) -> Any:
            seen.append(peers.fetch_progress()[late.slot].at_sync)
            if len(seen) == 1:
                late.strike = lambda point: point == "quorum" and seen.append(peers.fetch_progress()[late.slot].at_sync)
                raise OSError("the donor is gone")
            return fetch(peers, *arguments, **settings)

        monkeypatch.setattr(Peers, "fetch", fail_once)
        assert late.sync().kind is SyncKind.CAUGHT_UP
        # Its request is still pending.
        assert [*seen, late.engine._peers.fetch_progress()[late.slot].at_sync] == [False, True, False, True]


def test_the_wait_for_absent_members_ends_when_a_majority_has_arrived() -> None:
    with world(3, GRACE) as run:
        run.interval()
        first, second, _ = run.replicas
        first.train(1.0)
        second.train(1.0)
        first.sync_events.calls.clear()
        run.lighthouse.expect(0)
        waiting = run._pool.submit(first.sync)
        wait_until(lambda: first.sync_events.of("on_wait")[2:])
        run.lighthouse.expect(0, 1)

        assert second.sync().participants == waiting.result().participants == (0, 1)
        assert first.sync_events.of("on_retry", "on_quorum") == [("on_quorum", 3, [0, 1])]


def test_a_joiner_that_is_left_alone_trains_before_it_commits() -> None:
    with world(1, GRACE) as run:
        run.interval()
        # No inner step fits before this replica's sync.
        run.replicas[0].train(1.0, steps=1)
        joiner = run.add()
        joiner.engine.join()
        joiner.engine.settled()
        run.replicas[0].engine.leave()
        run.lighthouse.expect(joiner.slot)

        committed = joiner.until_committed()[-1]

        assert (committed.outer_step, committed.tokens) == (2, GRACE.sync_every * joiner.tokens)
        assert joiner.sync_events.of("on_retry") == []


def test_the_last_fragments_sync_without_inner_steps_under_a_window() -> None:
    with world(1, replace(GRACE, fragments=2), steps=1) as run:
        assert [len(run.replicas[0].until_committed()) for _ in range(2)] == [1, 1]


@pytest.mark.parametrize("has_caught_up", [False, True])
def test_a_late_replica_is_deserted_once_all_members_of_the_last_commit_have_left(has_caught_up: bool) -> None:
    with world(3, GRACE) as run:
        late = commit_without_the_last(run)
        if has_caught_up:
            assert late.sync().carried
        for member in run.replicas[:2]:
            late.engine._peers.fetch_progress()
            assert not late.engine.is_deserted
            member.engine.leave()
            member.engine._peers.fetch_progress()
        wait_until(lambda: late.engine.is_deserted)


def test_a_replica_that_made_the_last_commit_alone_is_not_deserted() -> None:
    with world(1, GRACE) as run:
        run.interval()
        assert not run.replicas[0].engine.is_deserted
