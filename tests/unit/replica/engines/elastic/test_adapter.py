"""A rank as the elastic engine sees it."""

import base64
import threading
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import torch

from elastic_train.data.owners import ShardOwners
from elastic_train.data.position import PositionTable, ShardPosition
from elastic_train.data.skips import DataSkip
from elastic_train.diloco.revision import Revision
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint, StepFolder, step_folders
from elastic_train.replica.engines.elastic.adapter import ElasticAdapter
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.training_state import StepCounters, TrainingState
from tests.support.ranks import make_incarnation, make_rank_context

START = PositionTable.start(3)
OWNERS = ShardOwners.dealt([3], 1, (0, 1))
REVISION = Revision(number=2, outer_step=1, replicas=(0, 1), intervals=((0, 10),))
SHARED = {"owners": OWNERS.to_json(), "revision": REVISION.to_fields()}


def make_state(dataloader=None, **fields):
    return TrainingState(
        model_parts=[],
        optimizers=[],
        lr_schedulers=MagicMock(),
        dataloader=dataloader,
        counters=StepCounters(7, 70),
        live=make_rank_context().live,
        **fields,
    )


@pytest.mark.parametrize(("is_loaded", "phase"), [(True, Phase.SYNC), (False, Phase.BUILD)])
def test_progress_of_the_sync_reaches_the_heartbeat(is_loaded: bool, phase: Phase) -> None:
    context = make_rank_context()

    ElasticAdapter(context, make_state(is_loaded=is_loaded), None).on_alive()

    assert context.heartbeat.phases == [phase]


def test_progress_of_another_thread_does_not_reach_the_heartbeat() -> None:
    context = make_rank_context()

    thread = threading.Thread(target=ElasticAdapter(context, make_state(), None).on_alive)
    thread.start()
    thread.join()

    assert context.heartbeat.phases == []


class Loader:
    """Positions as a data loader keeps them; shard 1 is its own."""

    def __init__(self) -> None:
        self.committed = START
        self.own = ShardPosition(document=4, samples=9)
        self.owners = ShardOwners.dealt([3], 1, (2, 0, 1))

    def positions(self) -> PositionTable:
        return self.committed.replace({1: self.own})

    def commit(self, table: PositionTable) -> None:
        self.committed = table

    def assign(self, owners: ShardOwners) -> None:
        # New shards begin where they are committed, so that must be known before.
        assert self.committed != START
        self.owners = owners


@pytest.mark.parametrize(
    ("included", "read"),
    [(ShardPosition(), [0, 4, 0, 9, 0, 0, 0]), (ShardPosition(document=3, samples=7), [0, 1, 0, 2, 0, 0, 0])],
    ids=["nothing", "most"],
)
def test_a_catch_up_keeps_reads_pending_that_the_peers_have_not_committed(
    included: ShardPosition, read: list[int]
) -> None:
    loader = Loader()
    peers = START.replace({0: ShardPosition(document=8, samples=8), 1: included})
    snapshot = Snapshot({"extra": {"positions": peers.to_list(), **SHARED}}, {})
    state = make_state(loader)

    ElasticAdapter(make_rank_context(), state, None).load_positions(snapshot, included=True)

    assert loader.committed == peers
    assert (loader.owners, state.live.revision) == (OWNERS, REVISION)
    assert loader.positions().delta(loader.committed).tolist() == [[0] * 7, read, [0] * 7]


def test_a_joiner_with_older_moments_has_the_newer_positions_and_counters() -> None:
    state = make_state(Loader(), is_loaded=False)
    restored: list[PositionTable] = []
    state.dataloader.restore = restored.append
    peers = START.replace({1: ShardPosition(document=3, samples=7)})
    rng = base64.b64encode(torch.get_rng_state().numpy()).decode()
    extra = {"step": 9, "lr": 9, "tokens": 90, "rng": rng, "positions": peers.to_list(), **SHARED}

    ElasticAdapter(make_rank_context(), state, None).load_positions(Snapshot({"extra": extra}, {}), included=False)

    assert (restored, state.dataloader.committed) == ([peers], peers)
    assert state.counters == StepCounters(9, 90)
    state.lr_schedulers.load_state_dict.assert_called_once_with({"last_epoch": 9})


def test_the_last_good_checkpoint_is_resumable_and_not_later(tmp_path: Path) -> None:
    def write(run: str, step: int, full: bool = True, keep: int = 0) -> Checkpoint:
        staging = tmp_path / run / "checkpoint" / "staging"
        staging.mkdir(parents=True)
        info = CheckpointInfo(step=step, outer_step=step // 10, state_hash="", full=full, origin={})
        return finish(staging, info, keep=keep)

    older, resumed = write("before", 10), write("before", 20)
    earlier = (StepFolder(20, resumed.path), StepFolder(10, older.path))
    good, _, _ = write("now", 40), write("now", 50, full=False), write("now", 60)
    schedule = OuterSchedule(steps=100, sync_every=10, first=2, first_step=20)

    def make_adapter(**fields):
        context = make_rank_context(make_incarnation(run_dir=tmp_path / "now", **fields), schedule=schedule)
        return ElasticAdapter(context, make_state(), None)

    hooks = make_adapter(earlier_checkpoints=earlier)

    assert [hooks.checkpoint_until(step) for step in (3, 4, 5)] == [str(resumed.path), str(good.path), str(good.path)]
    assert [hooks.checkpoint_until(step) for step in (0, 1)] == [None, str(older.path)]
    for skips, proven in (((), older), ((DataSkip((0,), (8,)),), resumed)):
        hooks = make_adapter(earlier_checkpoints=earlier, resume=resumed, skips=skips)
        assert hooks.checkpoint_until(1) == str(proven.path)
    hooks = make_adapter()
    assert hooks.checkpoint_until(3) is None

    hooks.spare_checkpoint(str(good.path), 3.0)
    write("now", 70, keep=1)
    assert [path.name for path in step_folders(good.path.parent)] == ["step-70", "step-40"]
