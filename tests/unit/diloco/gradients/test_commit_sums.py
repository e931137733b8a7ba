"""A logged commit carries the sums since the last one, and a spike names the checkpoint before it."""

import threading
from types import SimpleNamespace

import pytest
import torch

from elastic_train.diloco.common.reports import MemberReport
from elastic_train.diloco.engine import Sync, SyncKind
from elastic_train.diloco.gradients.commit_sums import CommitSums
from elastic_train.diloco.schedule import OuterSchedule
from tests.support.replica_groups import Alone
from tests.support.sync_fakes import RecordedEvents

REPORT = MemberReport(
    outer_step=0, finite=True, state_hash=0, slot=0, incarnation=0, config_digest=0, layout_digest=0, known_changes=0
)
QUORUM = SimpleNamespace(opening=SimpleNamespace(participants=[REPORT]), shares={0: None})


def make_log(hooks=None):
    connections = SimpleNamespace(
        settings=SimpleNamespace(slot=0),
        replica_group=Alone(),
        sync_events=RecordedEvents(),
        peer_group=SimpleNamespace(take_bytes=lambda: 99),
        live=SimpleNamespace(schedule=OuterSchedule(steps=100, sync_every=10, gradient_steps=100)),
    )
    return CommitSums(connections, hooks, ()), connections.sync_events


def commit(log, outer_step, loss, labels=1):
    sync = Sync(kind=SyncKind.COMMITTED, outer_step=outer_step, tokens=2, all_tokens=6, reduce_s=0.5, is_logged=False)
    log.add(sync, SimpleNamespace(outer_step=outer_step, loss=loss, labels=labels), torch.tensor(loss / 2), QUORUM)


def test_tokens_and_times_are_summed_and_the_loss_is_a_mean_by_labels():
    log, _ = make_log()
    commit(log, 1, 9.0)
    log.take()
    commit(log, 2, 4.0, labels=3)
    commit(log, 3, 8.0)

    sync = log.take()

    assert (sync.outer_step, sync.tokens, sync.all_tokens, sync.reduce_s, sync.bytes) == (3, 4, 12, 1.0, 99)
    assert (sync.commits, sync.loss, sync.grad_norm, sync.is_logged, log.take()) == (2, 5.0, 4.0, True, None)


def test_a_spike_names_the_checkpoint_from_before_the_last_usual_interval():
    spared = threading.Event()
    hooks = SimpleNamespace(checkpoint_until=lambda step: f"step-{step}", spare_checkpoint=lambda *_: spared.set())
    log, events = make_log(hooks)

    for outer_step in range(1, 61):
        commit(log, outer_step, 2.0 if outer_step <= 50 else 5.0)

    assert spared.wait(30)
    ((_, outer_step, step, spike, checkpoint),) = events.of("on_loss_spike")
    assert (outer_step, step, spike.loss, checkpoint) == (60, 60, pytest.approx(5.0), "step-40")
