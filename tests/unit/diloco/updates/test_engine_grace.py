"""The elastic engine with ``diloco.grace_s``."""

from __future__ import annotations

import threading
from dataclasses import replace
from itertools import groupby
from typing import Any
from unittest import mock

import pytest

from elastic_train.config import DilocoConfig, LighthouseConfig, RunConfig, digest
from elastic_train.config.key_conditions import misplaced
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.engine import Sync, SyncKind
from elastic_train.lighthouse.grace_window import GraceWindow
from tests.support.elastic_world import (
    GRACE,
    TIMEOUT_S,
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

        def is_at_sync() -> bool:
            late.registry_client.refresh(TIMEOUT_S)
            return run.registry.registry.state.progress[late.slot].at_sync

        def fail_once(peers: Peers, *arguments: Any, **settings: Any) -> Any:
            seen.append(is_at_sync())
            if len(seen) == 1:
                late.strike = lambda point: point == "quorum" and seen.append(is_at_sync())
                raise OSError("the donor is gone")
            return fetch(peers, *arguments, **settings)

        monkeypatch.setattr(Peers, "fetch", fail_once)
        assert late.sync().kind is SyncKind.CAUGHT_UP
        # Its request is still pending.
        assert [at_sync for at_sync, _ in groupby([*seen, is_at_sync()])] == [False, True, False, True]


@pytest.mark.parametrize("point", ["quorum", "reduce", "vote"])
def test_one_of_two_replicas_commits_alone_if_the_other_hangs_after_its_request(point: str) -> None:
    window = GraceWindow(0.2, min_replicas=1)
    # A busy machine must make no replica late before the hang.
    window.late = mock.Mock(return_value=set())
    with world(2, replace(GRACE, grace_s=window.seconds, timeout_s=3600.0), window=window) as run:
        (sound, hanging), wakes = run.replicas, threading.Event()

        def hang(reached: str) -> None:
            if reached == point and not wakes.is_set():
                wait_until(lambda: hanging.quorum_request.quorum)
                run.lighthouse.expect(0)
                del window.late
                assert wakes.wait(TIMEOUT_S)

        def sync(replica: Replica) -> Sync:
            replica.train(1.0)
            try:
                return replica.sync()
            finally:
                wakes.set()

        hanging.strike = hang
        committed, caught_up = run.each(sync)

        assert (committed.kind, committed.participants) == (SyncKind.COMMITTED, (0,))
        _, _, _, cause, _, late = sound.sync_events.of("on_retry")[0]
        assert "replica 1 kept the others waiting for diloco.grace_s" in cause
        assert late == [1]
        assert (caught_up.kind, caught_up.carried) == (SyncKind.CAUGHT_UP, 2 * hanging.tokens)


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
            late.connections.peers.fetch_progress()
            assert not late.engine.is_deserted
            member.engine.leave()
            member.connections.peers.fetch_progress()
        wait_until(lambda: late.engine.is_deserted)


def test_a_replica_that_made_the_last_commit_alone_is_not_deserted() -> None:
    with world(1, GRACE) as run:
        run.interval()
        assert not run.replicas[0].engine.is_deserted


def test_a_replica_with_the_last_commit_is_not_deserted_when_its_peer_leaves() -> None:
    with world(2, GRACE) as run:
        run.interval()
        run.replicas[1].engine.leave()
        wait_until(lambda: run.replicas[0].connections.peers.progress[1].left)
        assert not run.replicas[0].engine.is_deserted


def test_the_window_is_agreed_on_and_needs_the_elastic_engine_and_an_own_lighthouse() -> None:
    config = RunConfig(diloco=DilocoConfig(grace_s=5.0))
    assert digest(config) != digest(RunConfig())
    assert not list(misplaced(config))
    assert list(misplaced(replace(config, diloco=DilocoConfig(grace_s=5.0, engine="torchft"))))
    assert list(misplaced(replace(config, lighthouse=LighthouseConfig(address="http://127.0.0.1:1"))))
