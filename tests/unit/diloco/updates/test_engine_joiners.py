"""The elastic engine with a replica that joins, or that is behind."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
import torch

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.group_planner import planner_of
from elastic_train.diloco.engine import Sync, SyncKind
from elastic_train.exchange.prepared_groups import PreparedState
from elastic_train.peer_ckpt.client import Fetched
from tests.support.elastic_world import (
    CONFIG,
    TIMEOUT_S,
    TOKENS,
    Replica,
    World,
    world,
)
from tests.support.waiting import wait_until


def test_a_joiner_takes_a_peers_state_and_is_in_the_next_sync() -> None:
    with world(2) as run:
        run.interval()
        late = run.add()
        run.lighthouse.expect(0, 1, 2)
        for replica in run.replicas[:2]:
            replica.train(1.0)

        def act(replica: Replica) -> list[Sync]:
            if replica is not late:
                return replica.until_committed()
            healed = replica.engine.join()
            replica.engine.settled()
            return [healed, *replica.until_committed(1.0)]

        syncs = run.each(act)

        assert [[sync.kind for sync in of_one] for of_one in syncs] == [
            [SyncKind.COMMITTED],
            [SyncKind.COMMITTED],
            [SyncKind.HEALED, SyncKind.COMMITTED],
        ]
        assert {of_one[-1].participants for of_one in syncs} == {(0, 1, 2)}
        assert len({replica.anchor_hash() for replica in run.replicas}) == 1
        # With the steps that it had done when the quorum was there.
        assert syncs[2][-1].tokens in (TOKENS[2], 2 * TOKENS[2])
        assert len(late.sync_events.of("on_heal_finished")) == 1


def join_after(run: World, peers_steps: int) -> tuple[Replica, Replica]:
    """Return the only replica, that many slow steps into its second interval, and one that has then joined it."""
    peer, joiner = run.replicas[0], run.add()
    peer.train(1.0, steps=run.config.sync_every, seconds=1e3)
    peer.sync()
    peer.train(1.0, steps=peers_steps, seconds=1e3)
    # A snapshot is published in the background. With the one before, the joiner would be behind.
    peers = joiner.connections.peers
    wait_until(lambda: (offer := peers.find_donors(0)) is not None and offer.outer_step == 1)
    wait_until(lambda: peers.fetch_time_to_sync(1).step_s > 0)
    run.lighthouse.expect(0, 1)
    joiner.engine.join()
    joiner.engine.settled()
    return peer, joiner


def test_a_joiner_that_leaves_with_a_quorum_does_not_cost_its_peer_a_timeout() -> None:
    with world(1, replace(CONFIG, sync_every=5, timeout_s=3600.0)) as run:
        peer, joiner = join_after(run, 0)

        def leave() -> None:
            wait_until(lambda: joiner.quorum_request.is_answered)
            run.lighthouse.expect(0)
            joiner.engine.leave()
            assert joiner.group.errored()

        _, (sync,) = run.each(lambda replica: leave() if replica is joiner else peer.until_committed(), [joiner, peer])

        assert sync.participants == (0,)


def test_a_joiner_that_catches_up_with_the_last_commit_lets_no_member_of_its_quorum_wait() -> None:
    with world(1, replace(CONFIG, sync_every=5), steps=10) as run:
        peer, joiner = join_after(run, 0)
        run.lighthouse.expect(0)
        peer.until_committed()
        while not joiner.engine.due:
            joiner.train(1.0, steps=1)
        assert joiner.engine.sync().kind is SyncKind.CAUGHT_UP
        # Its request stays at the Lighthouse, where another joiner may get a quorum with it.
        wait_until(lambda: run.lighthouse.has_request_of(1))
        has_gone = peer.connections.held.registry.state.has_gone
        assert not has_gone(joiner.connections.settings.member)

        joiner.engine.settled()

        wait_until(lambda: has_gone(joiner.connections.settings.member))


@pytest.mark.parametrize(("peers_steps", "is_due"), [(0, False), (3, False), (4, True)])
def test_a_joiner_begins_no_step_that_its_peers_would_wait_for(peers_steps: int, is_due: bool) -> None:
    with world(1, replace(CONFIG, sync_every=5)) as run:
        _, joiner = join_after(run, peers_steps)
        assert joiner.quorum_request.pending != is_due
        joiner.train(1.0, steps=1)
        assert joiner.engine.due == is_due
        assert {syncs[-1].participants for syncs in run.each(Replica.until_committed)} == {(0, 1)}


@pytest.mark.parametrize("overlap_steps", [0, 1])
def test_a_joiner_too_late_for_one_sync_contributes_to_the_next(overlap_steps: int) -> None:
    with world(1, replace(CONFIG, sync_every=5, overlap_steps=overlap_steps)) as run:
        peer, joiner = join_after(run, 4 - overlap_steps)
        assert not joiner.quorum_request.pending
        run.lighthouse.expect(0)
        assert peer.until_committed()[-1].participants == (0,)

        run.lighthouse.expect(0, 1)
        while not joiner.engine.due:
            joiner.train(1.0, steps=1)
        caught_up = joiner.sync()
        assert (caught_up.kind, caught_up.carried) == (SyncKind.CAUGHT_UP, joiner.engine.tokens)
        committed = run.each(Replica.until_committed)[1][-1]
        assert committed.participants == (0, 1)
        assert committed.tokens > caught_up.carried > 0


@pytest.mark.parametrize("grace_s", [None, 1.0])
def test_a_joiner_asks_early_and_averages_every_step_of_its_first_interval(grace_s: float | None) -> None:
    with world(1, replace(CONFIG, sync_every=5, overlap_steps=2, grace_s=grace_s)) as run:
        _, joiner = join_after(run, 0)
        assert joiner.quorum_request.pending
        joiner.train(1.0, steps=5)

        _, (committed,) = run.each(Replica.until_committed)

        assert committed.tokens == 5 * joiner.tokens


def test_a_joiner_is_no_member_before_its_group_is_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_train.diloco.common.group_planner._UNPLANNED_S", TIMEOUT_S)
    with world(1) as run:
        # With its peer's sync less than a step away, the joiner would train first, and request no quorum yet.
        run.replicas[0].train(1.0, seconds=1e3)
        run.each(Replica.sync)
        joiner, states = run.add(), []
        wait_until(lambda: planner_of(joiner.registry_client.state.readiness) == 0)
        monkeypatch.setattr(
            joiner.quorum_request, "send", lambda _: states.extend(joiner.group.prepared.states.values())
        )
        joiner.engine.join()
        assert states == []
        joiner.engine.settled()
    assert states == [PreparedState.READY]


@pytest.mark.parametrize("knows", ["waits", "votes"])
def test_a_replica_that_is_behind_catches_up_and_keeps_its_local_updates(
    knows: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with world(2) as run:
        run.interval()
        ahead, behind = run.replicas
        run.lighthouse.expect(0)
        ahead.train(1.0)
        ahead.sync()
        behind.train(1.0)
        if knows == "votes":
            # It hears of it from the reports, before the registry tells it.
            ahead.train(1.0)
            run.lighthouse.expect(0, 1)
            monkeypatch.setattr(behind.connections.peers, "has_reached", lambda *_: False)
            syncs = run.each(Replica.sync)
            assert syncs[0].participants == (0,)
            caught_up = syncs[1]
        else:
            run.lighthouse.expect()
            caught_up = behind.sync()

        assert caught_up.kind is SyncKind.CAUGHT_UP
        assert caught_up.outer_step == ahead.engine.outer_step
        assert behind.followed == [False]
        assert behind.anchor_hash() == ahead.anchor_hash()
        learned = behind.parameters[0].detach() - behind.engine.anchor()["0"]
        torch.testing.assert_close(learned, torch.full((5,), 2.0))


def kill_donor_after_its_transfer(run: World, receiver: Replica) -> None:
    """Let replica 0 alone commit outer step 2, and die when ``receiver`` has fetched that."""
    run.interval()
    run.lighthouse.expect(0)
    run.replicas[0].until_committed(3.0)
    peers, fetch = receiver.connections.peers, receiver.connections.peers.fetch
    wait_until(lambda: peers.find_donors(2) is not None and peers.has_reached(2))

    def fetch_and_kill(*arguments: Any, **settings: Any) -> Fetched:
        fetched, peers.fetch = fetch(*arguments, **settings), fetch
        assert fetched.snapshot.header["outer_step"] == 2
        run.kill(0)
        return fetched

    peers.fetch = fetch_and_kill


def test_a_joiner_takes_no_commit_that_died_with_its_donor_and_fetches_the_survivors() -> None:
    with world(2) as run:
        survivor, joiner = run.replicas[1], run.add()
        kill_donor_after_its_transfer(run, joiner)

        assert joiner.engine.join() == Sync(kind=SyncKind.HEALED, outer_step=1)

        assert [call[1:] for call in joiner.sync_events.of("on_heal_started")] == [([0], 2), ([1], 1)]
        assert joiner.values() == survivor.values()
        assert joiner.connections.held.commit == survivor.connections.held.commit


def test_a_replica_catches_up_with_no_commit_that_died_with_its_donor_and_makes_its_own() -> None:
    with world(2) as run, world(2) as undisturbed:
        behind = run.replicas[1]
        kill_donor_after_its_transfer(run, behind)
        undisturbed.interval()
        undisturbed.kill(0)

        (sync,) = behind.until_committed()

        assert (sync.outer_step, sync.participants, behind.followed) == (2, (1,), [])
        undisturbed.replicas[1].until_committed()
        assert behind.anchor_hash() == undisturbed.replicas[1].anchor_hash()


@pytest.mark.parametrize(
    "config", [CONFIG, replace(CONFIG, overlap_steps=1, merge_alpha=0.0)], ids=["plain", "overlap"]
)
@pytest.mark.parametrize("later_commits", [0, 1])
def test_a_contribution_counts_once_if_the_answer_to_its_vote_is_lost_with_the_registry(
    config: DilocoConfig, later_commits: int
) -> None:
    with world(2, config) as run, ThreadPoolExecutor(1) as pool:
        ahead, deaf = run.replicas
        run.interval()
        send, epoch = deaf.registry_client.send, deaf.connections.held.epoch

        def lose_answer(target: str, body: Any = None) -> Future[Any]:
            answer = send(target, body)
            return Future() if target == "/vote" and body["epoch"] == epoch else answer

        deaf.registry_client.send = lose_answer
        deaf.train(3.0)
        waiting = pool.submit(deaf.sync)
        assert ahead.until_committed()[-1].participants == (0, 1)
        run.lighthouse.expect(0)
        for _ in range(later_commits):
            ahead.until_committed()

        run.restart_registry()

        sync = waiting.result(TIMEOUT_S)
        assert sync.kind is (SyncKind.CAUGHT_UP if later_commits else SyncKind.COMMITTED)
        assert (sync.outer_step, sync.tokens) == (2 + later_commits, 2 * deaf.tokens)
        assert deaf.followed == [True] * later_commits
        assert deaf.values() == ahead.values()
