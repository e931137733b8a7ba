"""The elastic engine with a replica that joins, or that is behind."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Any

import pytest
import torch

from elastic_train.diloco.common.group_planner import planner_of
from elastic_train.diloco.common.peers import DonorOffer
from elastic_train.diloco.engine import Sync, SyncKind
from elastic_train.exchange.prepared_groups import PreparedState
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
    peers = joiner.engine._peers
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


def test_a_joiner_that_catches_up_with_the_last_commit_aborts_the_group_of_its_quorum() -> None:
    with world(1, replace(CONFIG, sync_every=5), steps=10) as run:
        peer, joiner = join_after(run, 0)
        run.lighthouse.expect(0)
        peer.until_committed()
        while not joiner.engine.due:
            joiner.train(1.0, steps=1)
        assert joiner.engine.sync().kind is SyncKind.CAUGHT_UP
        # As if another joiner had asked too, which would now wait in that group.
        run.lighthouse.expect(1)

        joiner.engine.settled()

        assert joiner.group.errored()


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
        # As a peer that it is right to leave behind, for the sake of the test.
        ahead.engine._committed_state.members = [(0, 0)]
        ahead.train(1.0)
        ahead.sync()
        behind.train(1.0)
        if knows == "votes":
            # It hears of it from the metadata, before it looks for itself.
            ahead.train(1.0)
            run.lighthouse.expect(0, 1)
            look, published = behind.engine._healer.find_donors, threading.Event()

            def look_late(*arguments: Any) -> DonorOffer | None:
                assert published.wait(TIMEOUT_S)
                return look(*arguments)

            def sync(replica: Replica) -> Sync:
                ended = replica.sync()
                published.set()
                return ended

            monkeypatch.setattr(behind.engine._healer, "find_donors", look_late)
            syncs = run.each(sync)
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
