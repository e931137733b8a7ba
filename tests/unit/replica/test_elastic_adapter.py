"""A trainer as the elastic engine sees it; the trainer's state itself is the matter of ``test_trainer_state``."""

import base64
import threading
from collections.abc import Collection
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import torch
from torch import nn

from elastic_train.data.position import PositionTable, ShardPosition
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.checkpoint.storage import Checkpoint, CheckpointInfo, finish, step_folders
from elastic_train.replica.drain_request import DrainNow, DrainRequest
from elastic_train.replica.engines.factory import ElasticAdapter, largest_lr
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.trainer import ElasticTrainer
from tests.support.replica_groups import Alone

START = PositionTable.start(3)


class Trainer(SimpleNamespace):
    """What the adapter sees of a trainer: it notes what is done to it."""

    def __init__(self, **fields: Any) -> None:
        self.phases: list[Phase] = []
        self.points: list[tuple[str, int]] = []
        super().__init__(
            step=7,
            has_state=True,
            heartbeat=SimpleNamespace(record_progress=self.phases.append),
            faults=SimpleNamespace(fire_due=lambda point, step: self.points.append((point, step))),
            **fields,
        )


@pytest.mark.parametrize(("point", "phases"), [("quorum", [Phase.QUORUM]), ("reduce", []), ("snapshot", [])])
def test_a_point_is_where_faults_strike(point: str, phases: list[Phase]) -> None:
    trainer = Trainer()

    ElasticTrainer.on_fault_point(trainer, point)  # type: ignore[arg-type]

    assert trainer.points == [(point, 7)]
    # From here on the rank waits for peers, for as long as they need.
    assert trainer.phases == phases


@pytest.mark.parametrize(("has_state", "phase"), [(True, Phase.SYNC), (False, Phase.BUILD)])
def test_the_sync_gets_somewhere(has_state: bool, phase: Phase) -> None:
    trainer = Trainer()
    trainer.has_state = has_state

    ElasticAdapter(trainer).on_alive()  # type: ignore[arg-type]

    assert trainer.phases == [phase]


def test_a_wait_for_a_quorum_goes_on_in_its_own_phase_until_the_replica_is_to_leave() -> None:
    drain_request = DrainRequest()
    trainer = Trainer(drain_request=drain_request, replica_group=Alone(), engine=SimpleNamespace(is_deserted=False))
    trainer.check_drain = partial(ElasticTrainer.check_drain, trainer)  # type: ignore[arg-type]
    trainer._check_orphan = partial(ElasticTrainer._check_orphan, trainer)
    trainer._check_deserted = partial(ElasticTrainer._check_deserted, trainer)
    hooks = ElasticAdapter(trainer)  # type: ignore[arg-type]

    hooks.on_quorum_wait()
    assert trainer.phases == [Phase.QUORUM]

    drain_request.request(3600.0)
    hooks.on_quorum_wait()
    drain_request.request(0.0)
    with pytest.raises(DrainNow):
        hooks.on_quorum_wait()


def test_another_thread_says_nothing_about_the_main_one() -> None:
    trainer = Trainer()
    hooks = ElasticAdapter(trainer)  # type: ignore[arg-type]

    thread = threading.Thread(target=hooks.on_alive)
    thread.start()
    thread.join()

    assert trainer.phases == []


class Loader:
    """Positions as a data loader keeps them; shard 1 is its own."""

    def __init__(self) -> None:
        self.committed = START
        self.own = ShardPosition(document=4, samples=9)
        self.retired: list[int] = []

    def positions(self) -> PositionTable:
        return self.committed.replace({1: self.own})

    def commit(self, table: PositionTable) -> None:
        self.committed = table

    def retire(self, slots: Collection[int]) -> None:
        # Their shards begin where they are committed, so that must be known before.
        assert self.committed != START
        self.retired += slots


@pytest.mark.parametrize(
    ("included", "read"),
    [(ShardPosition(), [0, 4, 0, 9, 0, 0, 0]), (ShardPosition(document=3, samples=7), [0, 1, 0, 2, 0, 0, 0])],
    ids=["nothing", "most"],
)
def test_a_replica_that_catches_up_goes_on_counting_what_the_peers_have_not(
    included: ShardPosition, read: list[int]
) -> None:
    loader = Loader()
    peers = START.replace({0: ShardPosition(document=8, samples=8), 1: included})
    snapshot = Snapshot({"extra": {"positions": peers.to_list()}, "retired": [3]}, {})

    ElasticAdapter(Trainer(dataloader=loader)).load_positions(snapshot, included=True)  # type: ignore[arg-type]

    assert loader.committed == peers
    assert loader.retired == [3]
    assert loader.positions().delta(loader.committed).tolist() == [[0] * 7, read, [0] * 7]


def test_a_joiner_with_older_moments_has_the_newer_positions_and_counters() -> None:
    schedulers = MagicMock()
    trainer = Trainer(dataloader=Loader(), lr_schedulers=schedulers, ntokens_seen=70)
    trainer.has_state = False
    restored: list[PositionTable] = []
    trainer.dataloader.restore = restored.append
    peers = START.replace({1: ShardPosition(document=3, samples=7)})
    rng = base64.b64encode(torch.get_rng_state().numpy()).decode()
    extra = {"step": 9, "lr": 9, "tokens": 90, "rng": rng, "positions": peers.to_list()}

    ElasticAdapter(trainer).load_positions(Snapshot({"extra": extra, "retired": []}, {}), included=False)

    assert (restored, trainer.dataloader.committed) == ([peers], peers)
    assert (trainer.step, trainer.ntokens_seen) == (9, 90)
    schedulers.load_state_dict.assert_called_once_with({"last_epoch": 9})


def test_the_last_good_checkpoint_is_resumable_and_not_later(tmp_path: Path) -> None:
    def write(run: str, step: int, whole: bool = True, keep: int = 0) -> Checkpoint:
        staging = tmp_path / run / "checkpoint" / "staging"
        staging.mkdir(parents=True)
        info = CheckpointInfo(step=step, outer_step=step // 10, state_hash="", full=whole, origin={})
        return finish(staging, info, keep=keep)

    older, resumed = write("before", 10), write("before", 20)
    earlier = ((20, resumed.path), (10, older.path))
    good, _, _ = write("now", 40), write("now", 50, whole=False), write("now", 60)
    trainer = Trainer(
        incarnation=SimpleNamespace(run_dir=tmp_path / "now", earlier_checkpoints=earlier),
        schedule=OuterSchedule(steps=100, sync_every=10, first=2, first_step=20),
        run_config=SimpleNamespace(checkpoint=SimpleNamespace(folder="checkpoint")),
    )
    hooks = ElasticAdapter(trainer)  # type: ignore[arg-type]

    assert [hooks.checkpoint_until(step) for step in (3, 4, 5)] == [str(resumed.path), str(good.path), str(good.path)]
    assert [hooks.checkpoint_until(step) for step in (0, 1)] == [None, str(older.path)]
    trainer.incarnation.earlier_checkpoints = ()
    assert hooks.checkpoint_until(3) is None

    hooks.spare_checkpoint(str(good.path), 3.0)
    write("now", 70, keep=1)
    assert [path.name for path in step_folders(good.path.parent)] == ["step-70", "step-40"]


@pytest.mark.parametrize(("bias_step", "expected"), [(None, 3e-4), (1e-3, 1e-3)])
def test_the_step_of_the_experts_bias_counts_as_a_learning_rate(bias_step: float | None, expected: float) -> None:
    model = nn.Sequential(nn.Linear(1, 1))
    model[0].load_balance_coeff = bias_step
    optimizers = [SimpleNamespace(param_groups=[{"lr": 1e-4}, {"lr": 3e-4}])]

    assert largest_lr(Trainer(model_parts=[model], optimizers=optimizers)) == expected  # type: ignore[arg-type]
