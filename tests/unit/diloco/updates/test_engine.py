"""The elastic engine from one outer step to the next: weights, overlap, retries and waits."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from unittest import mock

import pytest
import torch

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.engine import Sync, SyncFailed, SyncKind
from elastic_train.diloco.updates import snapshot_publisher
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.lighthouse.members import Membership, RunChange
from tests.support.elastic_world import (
    CONFIG,
    GRACE,
    TIMEOUT_S,
    TOKENS,
    Replica,
    world,
)
from tests.support.waiting import wait_until


def test_a_group_is_kept_unless_it_has_waited_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_train.exchange.reconfigurable_group._MOST_CHECKS", 0)
    with world(2) as run:
        waiting, slow = run.replicas
        monkeypatch.setattr(waiting.group, "configure", configure := mock.Mock(wraps=waiting.group.configure))
        slow.strike = lambda point: point == "quorum" and wait_until(lambda: waiting.group.is_worn)
        run.interval()
        monkeypatch.setattr("elastic_train.exchange.reconfigurable_group._MOST_CHECKS", 10**9)
        slow.strike = lambda point: None
        run.interval()
        assert configure.call_count == 2
        run.interval()
        assert configure.call_count == 2


def test_replicas_commit_the_mean_of_what_they_learned_by_their_tokens() -> None:
    with world(2) as run:
        first, second = run.replicas
        first.train(1.0, loss=2.0)
        second.train(3.0, loss=4.0)
        assert (first.engine.due, first.engine.next_step) == (True, 2)

        syncs = run.each(Replica.sync)

        # A quarter of 2 and three quarters of 6, by 0.7 and, for Nesterov's momentum of 0.9, 1.9 times.
        moved = (0.25 * 2 + 0.75 * 6) * 0.7 * 1.9
        expected = torch.arange(5.0) + moved
        for replica, sync in zip(run.replicas, syncs, strict=True):
            assert sync.kind is SyncKind.COMMITTED
            assert (sync.outer_step, sync.participants) == (1, (0, 1))
            assert (sync.tokens, sync.all_tokens) == (2 * TOKENS[replica.slot], 2 * (TOKENS[0] + TOKENS[1]))
            assert sync.loss == pytest.approx(3.5)
            assert sync.grad_norm == pytest.approx(1.75)
            assert sync.progress is not None
            assert sync.progress.tolist() == [[11] * 4]
            torch.testing.assert_close(replica.parameters[0].detach(), expected)
            assert torch.equal(replica.engine.anchor()["0"], replica.parameters[0].detach())
            assert replica.engine.momentum()["0"].tolist() == [-5.0] * 5
            assert (replica.engine.outer_step, replica.engine.next_step, replica.engine.due) == (1, 3, False)
            assert replica.points == ["snapshot", "quorum", "reduce", "vote", "commit", "snapshot"]
        assert first.anchor_hash() == second.anchor_hash()
        assert first.engine.tokens == 2 * TOKENS[0]


@pytest.mark.parametrize("fails_once", [False, True])
@pytest.mark.parametrize(("labels", "share"), [((1, 3), 0.25), ((0, 3), 0.0)])
def test_replicas_with_equal_tokens_weigh_by_their_labels(
    labels: tuple[int, int], share: float, fails_once: bool
) -> None:
    with world(2) as run:
        first, second = run.replicas
        first.tokens = second.tokens = 10
        first.labels, second.labels = labels
        first.train(1.0, loss=2.0)
        second.train(3.0, loss=4.0)

        def strike(point: str) -> None:
            if fails_once and point == "reduce":
                first.strike = lambda point: None
                raise OSError("no memory")

        first.strike = strike
        syncs = run.each(Replica.sync)

        assert len(first.sync_events.of("on_retry")) == fails_once
        moved = (share * 2 + (1 - share) * 6) * 0.7 * 1.9
        for replica, sync in zip(run.replicas, syncs, strict=True):
            torch.testing.assert_close(replica.engine.anchor()["0"], torch.arange(5.0) + moved)
            assert (sync.tokens, sync.all_tokens) == (20, 40)
            assert sync.loss == pytest.approx(share * 2.0 + (1 - share) * 4.0)
            assert replica.engine.recent_losses() == [sync.loss]


def test_a_fragment_is_weighted_by_the_labels_since_its_own_last_sync() -> None:
    with world(2, replace(CONFIG, fragments=2)) as run:
        first, second = run.replicas
        for first.labels, second.labels in ((5, 1), (1, 1)):
            first.train(1.0, steps=1, loss=2.0)
            second.train(3.0, steps=1, loss=4.0)
            sync, _ = run.each(Replica.sync)

        torch.testing.assert_close(first.engine.anchor()["1"], torch.arange(3.0) + (0.75 * 2 + 0.25 * 6) * 0.7 * 1.9)
        assert sync.loss == pytest.approx(3.0)


@pytest.mark.parametrize("config", [CONFIG, replace(CONFIG, sync_every=6, fragments=2, overlap_steps=1)])
def test_labels_that_equal_the_tokens_change_no_bit(config: DilocoConfig) -> None:
    with world(2, config) as plain, world(2, config) as labelled:
        for replica in labelled.replicas:
            replica.labels = replica.tokens

        def end_of(replica: Replica) -> tuple[list[float | None], str]:
            return [replica.until_committed(0.1 + replica.slot / 7)[-1].loss for _ in range(4)], replica.anchor_hash()

        assert labelled.each(end_of) == plain.each(end_of)


@pytest.mark.parametrize("overlap_steps", [0, 2])
def test_a_shortened_interval_contributes_fewer_tokens(overlap_steps: int) -> None:
    with world(2, replace(CONFIG, sync_every=4, overlap_steps=overlap_steps)) as run:
        first, second = run.replicas
        first.engine.leave_out(9)
        least = 1 + overlap_steps
        assert first.engine.steps_to_sync == least

        first.train(1.0, steps=least)
        second.train(1.0, steps=4)
        assert first.engine.due

        syncs = run.each(Replica.sync)
        assert [sync.tokens for sync in syncs] == [TOKENS[0], (4 - overlap_steps) * TOKENS[1]]
        assert first.engine.steps_to_sync == 4


def test_a_commit_takes_the_changes_that_all_members_know_of(monkeypatch: pytest.MonkeyPatch) -> None:
    changes = [RunChange(number=1, added=(7,)), RunChange(number=2, added=(5,), vacated=(7,))]
    known = [0, 0, 0]

    def membership(peers: Peers) -> Membership:
        run_changes = {change.number: change for change in changes[: known[peers.slot]]}
        return replace(peers._registry.membership, run_changes=run_changes)

    def sync() -> list[tuple[int, int, tuple[int, ...]]]:
        run.interval()
        revisions = [replica.live.revision for replica in run.replicas]
        return [(revision.number, revision.outer_step, revision.replicas) for revision in revisions]

    monkeypatch.setattr(Peers, "membership", property(membership))
    with world(2) as run:
        known[0] = 2
        assert sync() == [(0, 0, (0, 1, 2))] * 2

        known[1] = 1
        assert sync() == [(1, 2, (0, 1, 2, 7))] * 2

        known[1] = 2
        assert sync() == sync() == [(2, 3, (0, 1, 2, 5))] * 2
        # A later joiner takes them over with the state.
        late = run.add()
        late.engine.join()
        assert late.live.revision == run.replicas[0].live.revision


def test_a_run_goes_on_to_its_end_and_leaves_the_membership() -> None:
    with world(2, steps=5) as run:
        kinds = [[sync.kind for sync in run.interval()] for _ in range(2)]
        assert run.replicas[0].connections.is_member
        for replica in run.replicas:
            replica.train(1.0, steps=1)
        run.each(Replica.sync)

        assert kinds == [[SyncKind.COMMITTED] * 2] * 2
        assert [replica.engine.outer_step for replica in run.replicas] == [3, 3]
        assert [replica.connections.is_member for replica in run.replicas] == [False, False]
        assert len({replica.anchor_hash() for replica in run.replicas}) == 1


@pytest.mark.parametrize("merge_alpha", [0.0, 0.5])
def test_an_overlapped_sync_averages_only_the_steps_before_it(merge_alpha: float) -> None:
    config = replace(CONFIG, sync_every=3, overlap_steps=1, merge_alpha=merge_alpha)
    with world(2, config) as run:
        for replica in run.replicas:
            replica.train(1.0, steps=2)
            replica.train(50.0, steps=1)

        syncs = run.each(Replica.sync)

        anchor = torch.arange(5.0) + 2 * 0.7 * 1.9
        for replica, sync in zip(run.replicas, syncs, strict=True):
            assert sync.committed
            torch.testing.assert_close(replica.engine.anchor()["0"], anchor)
            kept = torch.lerp(torch.arange(5.0) + 52, anchor, 1 - merge_alpha)
            torch.testing.assert_close(replica.parameters[0].detach(), kept)


def test_the_optimizer_and_the_attempt_wait_for_the_stored_pseudo_gradient(monkeypatch: pytest.MonkeyPatch) -> None:
    compute, release = FlatFragment.write_pseudo_gradient, threading.Event()

    def compute_late(fragment: FlatFragment, out: torch.Tensor, start: int = 0) -> None:
        assert threading.current_thread() is threading.main_thread() or release.wait(TIMEOUT_S)
        compute(fragment, out, start)

    monkeypatch.setattr(FlatFragment, "write_pseudo_gradient", compute_late)
    with world(1, replace(CONFIG, sync_every=3, overlap_steps=1)) as run, ThreadPoolExecutor(1) as trainer:
        (replica,) = run.replicas
        replica.train(1.0, steps=2)
        step = trainer.submit(replica.train, 50.0, steps=1)
        try:
            wait_until(lambda: replica.quorum_request.is_answered)
            assert not wait([step], timeout=0.3).done, "the optimizer did not wait"
            assert replica.quorum_request.is_answered, "the attempt took its quorum without waiting"
        finally:
            release.set()
        step.result(TIMEOUT_S)

        assert replica.sync().committed
        torch.testing.assert_close(replica.engine.anchor()["0"], torch.arange(5.0) + 2 * 0.7 * 1.9)


def test_fragments_take_turns() -> None:
    with world(2, replace(CONFIG, fragments=2)) as run:
        before = run.replicas[0].engine.anchor()["1"].clone()
        for replica in run.replicas:
            replica.train(1.0, steps=1)
        run.each(Replica.sync)
        anchors = run.replicas[0].engine.anchor()

        assert not torch.equal(anchors["0"], torch.arange(5.0))
        assert torch.equal(anchors["1"], before)
        # It is not touched where it did not sync.
        assert torch.equal(run.replicas[0].parameters[1].detach(), before + 1)


def test_an_attempt_that_fails_is_made_again_with_the_same_contribution() -> None:
    with world(2) as run, world(2) as undisturbed:
        first, _ = run.replicas

        def strike(point: str) -> None:
            if point == "reduce":
                first.strike = lambda point: None
                raise OSError("no memory")

        first.strike = strike
        syncs = run.interval()
        undisturbed.interval()

        assert [sync.kind for sync in syncs] == [SyncKind.COMMITTED] * 2
        assert [call[1:4] for call in first.sync_events.of("on_retry")] == [(1, 1, "no memory")]
        assert first.anchor_hash() == undisturbed.replicas[0].anchor_hash()


def test_a_replica_that_fails_again_and_again_gives_up() -> None:
    def strike(point: str) -> None:
        if point == "reduce":
            raise OSError("no memory")

    with world(1, replace(CONFIG, max_retries=2)) as run:
        (replica,) = run.replicas
        replica.strike = strike
        replica.train(1.0)

        with pytest.raises(SyncFailed, match="3 tries at sync 1 failed, the last: no memory"):
            replica.sync()

        assert [call[2] for call in replica.sync_events.of("on_retry")] == [1, 2, 3]
        assert torch.equal(replica.engine.anchor()["0"], torch.arange(5.0))
        assert replica.values() == [[2.0, 3.0, 4.0, 5.0, 6.0]]


def test_replicas_give_up_in_turn_also_if_they_get_no_group(monkeypatch: pytest.MonkeyPatch) -> None:
    with world(2) as run:
        for replica in run.replicas:
            run.lighthouse.expect(replica.slot)
            monkeypatch.setattr(replica.group, "configure", mock.Mock(side_effect=OSError("no route")))
            replica.train(1.0)

            with pytest.raises(SyncFailed, match=f"{2 + replica.slot} tries at sync 1 failed"):
                replica.sync()


def test_a_replica_that_must_leave_makes_no_further_attempt_even_if_the_quorum_comes_at_once() -> None:
    with world(1) as run:
        (orphan,) = run.replicas

        def strike(point: str) -> None:
            if point == "reduce":
                orphan.on_quorum_wait = mock.Mock(side_effect=InterruptedError)
                raise OSError("the group was aborted")

        orphan.strike = strike
        orphan.train(1.0)

        with pytest.raises(InterruptedError):
            orphan.sync()

        assert orphan.points.count("quorum") == 1


@pytest.mark.parametrize("config", [CONFIG, GRACE], ids=["plain", "grace"])
@pytest.mark.parametrize("intervals_before", [0, 1])
def test_a_live_peer_is_waited_for_without_new_quorums(intervals_before: int, config: DilocoConfig) -> None:
    with world(2, replace(config, max_retries=0)) as run:
        for _ in range(intervals_before):
            run.interval()
        first, second = run.replicas
        first.train(1.0)
        second.train(1.0)
        first.sync_events.calls.clear()

        def sync(replica: Replica) -> Sync:
            if replica is second:
                _, _, explain = wait_until(lambda: first.sync_events.of("on_wait")[2:])[0]
                wait_until(lambda: explain() == "replica 1 has not reached the sync")
            return replica.sync()

        syncs = run.each(sync)

        assert [sync.participants for sync in syncs] == [(0, 1)] * 2
        assert first.sync_events.of("on_retry", "on_quorum") == [("on_quorum", intervals_before + 1, [0, 1])]
        assert first.anchor_hash() == second.anchor_hash()


def test_the_wait_for_a_live_peer_times_out() -> None:
    with world(2, replace(CONFIG, quorum_timeout_s=0.1)) as run:
        run.replicas[0].train(1.0)
        with pytest.raises(SyncFailed, match=r"did not meet within diloco\.quorum_timeout_s"):
            run.replicas[0].sync()


def test_a_peer_that_has_left_is_not_waited_for_and_still_gives_its_state() -> None:
    with world(2, replace(CONFIG, max_retries=0)) as run:
        run.interval()
        first, second = run.replicas
        second.engine.leave()
        run.lighthouse.expect(0)
        late = run.add()
        assert not second.connections.is_member

        late.engine.join()
        assert late.anchor_hash() == second.anchor_hash()
        first.train(1.0)
        sync = first.sync()

        assert (sync.kind, sync.outer_step, sync.participants) == (SyncKind.COMMITTED, 2, (0,))
        assert first.sync_events.of("on_retry") == []


def test_a_commit_of_a_peer_that_has_left_is_not_made_again() -> None:
    with world(2) as run:
        run.interval()
        gone, behind = run.replicas
        run.lighthouse.expect(0)
        gone.train(1.0)
        gone.sync()
        gone.engine.leave()
        run.lighthouse.expect(1)
        behind.train(3.0)

        syncs = behind.until_committed()

        assert [(sync.kind, sync.outer_step) for sync in syncs] == [(SyncKind.CAUGHT_UP, 2), (SyncKind.COMMITTED, 3)]
        assert syncs[0].carried == 2 * TOKENS[1]
        assert syncs[1].tokens >= syncs[0].carried


def test_replicas_of_different_speed_get_intervals_of_the_same_time() -> None:
    with world(2, replace(CONFIG, sync_every=6, interval="time")) as run:
        first, second = run.replicas
        first.train(1.0, steps=6, seconds=0.1)
        second.train(1.0, steps=6, seconds=0.2)
        run.each(Replica.sync)

        steps = []
        for replica in run.replicas:
            done = 0
            while not replica.engine.due:
                replica.train(1.0, steps=1)
                done += 1
            steps.append(done)

        assert steps == [8, 4]


def test_all_replicas_change_their_interval_and_outer_optimizer_after_the_same_commit() -> None:
    with world(2, replace(CONFIG, outer_lr=1.0, outer_momentum=0.5, outer_nesterov=False, weighting="uniform")) as run:
        settings = {"diloco.sync_every": 4, "diloco.outer_momentum": 0.25}
        run.change(RunChange(number=1, settings=settings))

        run.each(Replica.until_committed)
        assert [(replica.engine.steps_to_sync, replica.values()[0][0]) for replica in run.replicas] == [(4, 2.0)] * 2

        run.each(Replica.until_committed)
        assert [replica.values()[0][0] for replica in run.replicas] == [2.0 + 4.0 + 0.25 * 2.0] * 2
        late = run.add()
        late.engine.join()
        assert (late.engine.next_step, late.engine.steps_to_sync) == (7, 4)


def test_the_commit_after_the_last_step_takes_no_change() -> None:
    with world(2, steps=2) as run:
        run.change(RunChange(number=1, settings={"training.steps": 10}))
        run.interval()
        assert [replica.live.revision.number for replica in run.replicas] == [0, 0]


def test_the_spare_memory_for_a_slow_checkpoint_is_allocated_while_the_replica_trains(monkeypatch) -> None:
    with world(1) as run:
        (replica,) = run.replicas
        run.interval()
        loan = replica.engine.lend_snapshot()
        loan.published()
        allocated, new_state, hash_tensors = threading.Event(), FlatFragment.new_state, snapshot_publisher.hash_tensors
        monkeypatch.setattr(FlatFragment, "new_state", lambda fragment: (allocated.set(), new_state(fragment))[1])
        # The next snapshot takes longer to hash than the interval to train, and has a loan of its own.
        monkeypatch.setattr(snapshot_publisher, "hash_tensors", lambda each: (allocated.wait(), hash_tensors(each))[1])
        try:
            run.interval()
            replica.engine.lend_snapshot()

            replica.train(1.0)

            assert allocated.wait(TIMEOUT_S)
        finally:
            allocated.set()
        assert run.each(Replica.sync)[0].kind is SyncKind.COMMITTED
        assert not loan.published().is_retired("outer")
