"""Checkpoints of a replica of one rank; everything is real but the trainer that holds it together."""

import contextlib
import errno
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.checkpoint import CheckpointManager
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig

from elastic_train.config import ConfigError, DilocoConfig, OptimizerConfig, RunConfig
from elastic_train.data.position import PositionTable, ShardPosition
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.checkpoint import storage, tensor_files
from elastic_train.replica.checkpoint import writer as writing
from elastic_train.replica.checkpoint.content import copy_full_state, estimated_bytes, parameters, read
from elastic_train.replica.checkpoint.storage import (
    Checkpoint,
    CheckpointInfo,
    check,
    newest_valid,
    staging_folder,
    writes_under_way,
)
from elastic_train.replica.checkpoint.write_progress import ReplicaWrite
from elastic_train.replica.checkpoint.writer import CheckpointWriter, NotWritten
from elastic_train.replica.titan.optimizers import InnerOptimizers
from elastic_train.replica.titan.steps import lr_step
from elastic_train.replica.trainer import ElasticTrainer
from tests.support.replica_groups import group_of_one
from tests.support.waiting import wait_until

SHARDS = 3
NUMEL = 8
END_S = 30.0


class Positions:
    """What a checkpoint sees of a data loader."""

    def __init__(self) -> None:
        self.committed = PositionTable.start(SHARDS)
        self.restored: PositionTable | None = None

    def commit(self, table: PositionTable) -> None:
        self.committed = table

    def restore(self, table: PositionTable) -> None:
        self.restored = table

    def state_dict(self) -> dict[str, Any]:
        return self.committed.tensors()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.committed = PositionTable.from_tensors(state)


class Outer:
    """What a checkpoint sees of the engine."""

    def __init__(self) -> None:
        self.flats = (torch.randn(NUMEL), torch.randn(NUMEL))

    def anchor(self) -> dict[str, torch.Tensor]:
        return {"0": self.flats[0]}

    def momentum(self) -> dict[str, torch.Tensor]:
        return {"0": self.flats[1]}


class Replica(SimpleNamespace):
    """What a checkpoint sees of a trainer."""

    def state_dict(self) -> dict[str, Any]:
        return {"step": self.step, "ntokens_seen": 64 * self.step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.step = state["step"]

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.optimizers.zero_grad()
            linear = self.model_parts[0]
            linear(torch.ones(1, 3, dtype=linear.weight.dtype)).square().sum().backward()
            self.optimizers.step()
            self.lr_schedulers.step()
            self.step += 1
        self.optimizers.zero_grad()
        self.dataloader.committed = PositionTable.start(SHARDS).replace({1: ShardPosition(1, 2, 3, self.step, 4, 5, 6)})

    @property
    def info(self) -> CheckpointInfo:
        return CheckpointInfo(step=self.step, outer_step=self.step, state_hash="00ff", full=True, origin={})


@pytest.fixture(scope="module", autouse=True)
def group() -> Iterator[None]:
    with group_of_one():
        yield


def make(seed: int = 0, *, width: int = 2, dtype: torch.dtype = torch.float32, **diloco: Any) -> Any:
    torch.manual_seed(seed)
    parts: list[nn.Module] = [nn.Linear(3, width, dtype=dtype)]
    optimizers: OptimizersContainer = OptimizersContainer.Config(
        implementation="for-loop",
        param_groups=[ParamGroupConfig(pattern=".*", optimizer_name="AdamW", optimizer_kwargs={"lr": 0.1})],
    ).build(model_parts=parts)
    return Replica(
        model_parts=parts,
        optimizers=optimizers,
        lr_schedulers=LRSchedulersContainer.Config(warmup_steps=4).build(optimizers=optimizers, training_steps=20),
        dataloader=Positions(),
        step=0,
        engine=Outer(),
        run_config=SimpleNamespace(diloco=DilocoConfig(**diloco)),
    )


class Told:
    """A writer and what it told."""

    def __init__(self, folder: Path, keep: int = 0, **settings: Any) -> None:
        self.saved: list[Checkpoint] = []
        self.failed: list[str] = []
        self.writer = CheckpointWriter(
            folder,
            keep=keep,
            device=torch.device("cpu"),
            replica_group=ReplicaGroup(END_S),
            on_saved=lambda checkpoint, duration_s: self.saved.append(checkpoint),
            on_note=self.failed.append,
            **{"slot": 1, "incarnation": 2, "pulse_s": 0.02, **settings},
        )

    def write(self, replica: Any) -> Checkpoint:
        self.writer.start(copy_full_state(replica), replica.info)
        self.writer.wait()
        return self.saved[-1]


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def same(one: Any, other: Any) -> bool:
    mine, theirs = one.optimizers.state_dict(), other.optimizers.state_dict()
    moments = [torch.equal(mine[key], theirs[key]) for key in mine if key.startswith("state.")]
    return all(moments) and torch.equal(one.model_parts[0].weight, other.model_parts[0].weight)


@pytest.mark.parametrize(("is_orphan", "left"), [(False, ["step-2"]), (True, ["step-1", "step-2"])])
def test_an_orphan_prunes_nothing(tmp_path: Path, is_orphan: bool, left: list[str]) -> None:
    replica, told = make(), Told(tmp_path, keep=1, is_orphan=lambda: is_orphan)
    for _ in range(2):
        replica.train(1)
        told.write(replica)
    assert names(tmp_path) == left


def test_a_run_goes_on_from_it_as_if_never_interrupted(tmp_path: Path) -> None:
    before, after = make(seed=0), make(seed=1)
    before.train(3)

    outer = read(after, Told(tmp_path).write(before))

    assert after.step == lr_step(after.lr_schedulers) == 3
    assert after.dataloader.committed == after.dataloader.restored == before.dataloader.committed
    assert outer.anchor is None
    flat = torch.cat([outer.momentum[name].reshape(-1) for name in ("weight", "bias")])
    assert torch.equal(flat, before.engine.flats[1])
    assert same(before, after)
    for replica in (before, after):
        replica.train(2)
    assert same(before, after)


@pytest.mark.parametrize(
    "settings",
    [{"overlap_steps": 1}, {"fragments": 1, "overlap_steps": 2, "merge_alpha": 0.5}, {"dtype": torch.bfloat16}],
)
def test_the_anchor_is_there_where_the_parameters_are_something_else(settings: dict[str, Any], tmp_path: Path) -> None:
    before, after = make(seed=0, **settings), make(seed=1, dtype=settings.get("dtype", torch.float32))
    before.train(1)

    outer = read(after, Told(tmp_path).write(before))

    assert outer.anchor is not None
    flat = torch.cat([outer.anchor[name].reshape(-1) for name in ("weight", "bias")])
    assert torch.equal(flat, before.engine.flats[0])


def test_torchtitan_loads_it(tmp_path: Path) -> None:
    saved, loaded = make(seed=0), make(seed=1)
    saved.train(3)
    Told(tmp_path / "ckpt").write(saved)

    reader = CheckpointManager.Config(enable=True, folder="ckpt").build(
        dataloader=loaded.dataloader,
        model_parts=loaded.model_parts,
        optimizers=loaded.optimizers,
        lr_schedulers=loaded.lr_schedulers,
        states={"train_state": loaded},
        sd_adapter=None,
        base_folder=str(tmp_path),
    )
    assert reader.load(step=-1)
    reader.close()

    assert (loaded.step, loaded.dataloader.committed) == (3, saved.dataloader.committed)
    assert same(saved, loaded)


def test_positions_of_the_first_release_are_the_same_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved, loaded = make(), make()
    saved.dataloader.committed = PositionTable.start(SHARDS).replace({1: ShardPosition(1, 20, 300, 4000)})
    with monkeypatch.context() as patch:
        patch.setattr(PositionTable, "tensors", lambda table: {"positions": table.rows[:, :4].contiguous()})
        checkpoint = Told(tmp_path).write(saved)

    read(loaded, checkpoint)

    assert loaded.dataloader.committed == loaded.dataloader.restored == saved.dataloader.committed


def test_training_goes_on_while_it_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replica, told, other = make(), Told(tmp_path), make(seed=1)
    replica.train(1)
    go_on, weight = threading.Event(), replica.model_parts[0].weight.detach().clone()
    save = dcp.save

    def slow_save(*args: Any, **kwargs: Any) -> Any:
        assert go_on.wait(END_S)
        return save(*args, **kwargs)

    monkeypatch.setattr(dcp, "save", slow_save)
    told.writer.start(copy_full_state(replica), replica.info)
    assert told.writer.is_busy()
    replica.train(2)
    assert newest_valid(tmp_path) == (None, [])
    go_on.set()
    told.writer.wait()

    assert not told.writer.is_busy()
    read(other, told.saved[0])
    assert (other.step, torch.equal(other.model_parts[0].weight, weight)) == (1, True)


def no_space(*args: Any, **kwargs: Any) -> Any:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("where", [(dcp, "save"), (writing, "finish")])
def test_a_full_disk_costs_the_snapshot_and_nothing_else(
    where: tuple[Any, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica, told = make(), Told(tmp_path)
    replica.train(1)
    told.write(replica)
    replica.train(1)
    with monkeypatch.context() as patched:
        patched.setattr(*where, no_space)
        told.writer.start(copy_full_state(replica), replica.info, size=70_000_000)
        with pytest.raises(NotWritten, match="is full"):
            told.writer.wait()

    assert told.failed == [
        f"the checkpoint of step 2 could not be written: the disk of {tmp_path} is full, about 70 MB are missing"
    ]
    assert names(tmp_path) == ["step-1"]
    told.write(replica)
    assert names(tmp_path) == ["step-1", "step-2"]


@pytest.mark.parametrize("settings", [{}, {"overlap_steps": 1}, {"dtype": torch.bfloat16}])
def test_the_estimated_size_is_that_of_the_tensors(settings: dict[str, Any]) -> None:
    replica = make(**settings)
    replica.replica_group, replica.run_config.parallelism = ReplicaGroup(END_S), RunConfig().parallelism
    replica.train(1)
    state = copy_full_state(replica)
    moments = [value for name, value in state["optimizer"].items() if "exp_avg" in name]
    outer = [*state["outer_momentum"].values(), *state.get("outer_anchor", {}).values()]

    assert estimated_bytes(replica) == sum(each.nbytes for each in (state["weight"], state["bias"], *moments, *outer))
    assert estimated_bytes(replica, torch.bfloat16) == 2 * NUMEL


def test_the_estimated_size_has_one_moment_of_muon() -> None:
    replica = make()
    replica.replica_group, replica.run_config.parallelism = ReplicaGroup(END_S), RunConfig().parallelism
    with_adamw, [layer] = estimated_bytes(replica), replica.model_parts
    muon = InnerOptimizers.Config(settings=OptimizerConfig(name="Muon"))
    replica.optimizers = muon.build(model_parts=[nn.ModuleDict({"layers": layer})])

    assert estimated_bytes(replica) == with_adamw - layer.weight.nbytes


def test_an_error_of_a_file_is_told_in_one_line(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    replica, told = make(), Told(tmp_path / "file" / "ckpt")

    told.writer.start(copy_full_state(replica), replica.info)
    with pytest.raises(NotWritten, match=r"^.*NotADirectoryError: .*$"):
        told.writer.wait()

    assert [len(text.splitlines()) for text in told.failed] == [1]


def test_what_earlier_incarnations_left_half_written_is_cleared_away(tmp_path: Path) -> None:
    for slot, incarnation in ((1, 0), (1, 2), (2, 0)):
        (staging_folder(tmp_path, slot, incarnation) / "part").mkdir(parents=True)

    (tmp_path / ".writing-replica_1-0.alive").write_text("the last beat")

    told = Told(tmp_path)

    wait_until(lambda: names(tmp_path) == [staging_folder(tmp_path, 2, 0).name])
    told.write(make())
    assert names(tmp_path) == [staging_folder(tmp_path, 2, 0).name, "step-0"]


@contextlib.contextmanager
def held_up(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> Iterator[threading.Event]:
    """Make a function wait until the block ends, or the yielded event is set."""
    go_on, function = threading.Event(), getattr(owner, name)

    def waiting(*args: Any, **kwargs: Any) -> Any:
        assert go_on.wait(END_S)
        return function(*args, **kwargs)

    monkeypatch.setattr(owner, name, waiting)
    try:
        yield go_on
    finally:
        go_on.set()


@pytest.mark.parametrize("where", [(os, "fsync"), (Path, "iterdir"), (Path, "mkdir"), (Path, "rename")])
def test_a_disk_that_stalls_is_named_and_waited_for(where, tmp_path, monkeypatch):
    replica, signs = make(), []
    with held_up(monkeypatch, *where) as go_on:
        told = Told(tmp_path, stall_s=1.2)
        told.writer.start(copy_full_state(replica), replica.info)

        def is_well():
            signs.append(len(told.failed))
            if signs[-2:] == [1, 1]:
                go_on.set()

        told.writer.wait(is_well)

    assert [f"the storage of {tmp_path} stalls" in note for note in told.failed] == [True]
    assert check(told.saved[0].path).info == replica.info


def test_a_write_that_is_stuck_outside_the_storage_shows_no_progress(tmp_path, monkeypatch):
    replica, told, looks, signs = make(), Told(tmp_path, stall_s=0.1), [], []
    look = told.writer._look
    with held_up(monkeypatch, dcp, "save") as go_on:

        def counted():
            looks.append(look())
            if sum(each.still_s > 1 for each in looks) == 2:
                go_on.set()
            return looks[-1]

        monkeypatch.setattr(told.writer, "_look", counted)
        told.writer.start(copy_full_state(replica), replica.info)
        told.writer.wait(lambda: signs.append(looks[-1]))

    assert not [each for each in signs if each.still_s > 1]


def test_a_rank_that_only_waits_sees_the_progress_of_another():
    assert ReplicaWrite.of([[1, 0, 0, 900_000], [1, 1, 0, 20]]) == (True, True, False, 0.02)


def test_no_file_is_read_again_for_its_checksum(tmp_path, monkeypatch):
    (tmp_path / "config.toml").write_text("[job]")
    with monkeypatch.context() as patched:
        patched.setattr(storage, "measure", no_space)
        patched.setattr(tensor_files, "PIECE", 7)
        checkpoint = Told(tmp_path / "ckpt", enclosed=[tmp_path / "config.toml", tmp_path / "none"]).write(make())

    assert check(checkpoint.path) == checkpoint
    assert names(checkpoint.path) == [".metadata", "MANIFEST.json", "__0_0.distcp", "config.toml"]


def test_a_living_write_shows_in_the_folder_and_outlasts_the_next_incarnation(tmp_path, monkeypatch):
    replica, told = make(), Told(tmp_path)
    assert writes_under_way(tmp_path) is None
    with held_up(monkeypatch, os, "fsync"):
        told.writer.start(copy_full_state(replica), replica.info)
        wait_until(lambda: list(tmp_path.glob("*/*.distcp")) and writes_under_way(tmp_path))
        successor, seen = Told(tmp_path, incarnation=3, pulse_s=0.25), set()
        wait_until(lambda: seen.add(writes_under_way(tmp_path)) or len(seen) > 10)
    told.writer.wait()

    assert writes_under_way(tmp_path) is None
    assert successor.write(replica) == check(told.saved[0].path)


def test_of_replicas_that_write_one_step_at_a_time_one_counts(tmp_path, monkeypatch):
    replicas, writers = [make(seed) for seed in range(3)], [Told(tmp_path, keep=1, slot=slot) for slot in range(3)]
    with held_up(monkeypatch, Path, "rename"):
        for replica, told in zip(replicas, writers, strict=True):
            told.writer.start(copy_full_state(replica), replica.info)
        wait_until(lambda: len(list(tmp_path.glob("*/MANIFEST.json"))) == 3)
    for told in writers:
        told.writer.wait()

    loaded = make(seed=9)
    read(loaded, check(tmp_path / "step-0"))
    assert names(tmp_path) == ["step-0"]
    assert sum(same(replica, loaded) for replica in replicas) == 1


class Saving(SimpleNamespace):
    """What writing a checkpoint sees of a trainer."""

    def __init__(self, **fields: Any) -> None:
        self.notes: list[str] = []
        self.started: list[Any] = []
        self.ended: list[None] = []
        self.loan = SimpleNamespace(moments={}, end=lambda: self.ended.append(None))
        super().__init__(
            step=7,
            outer_step=3,
            incarnation=SimpleNamespace(restores=0),
            run_config=RunConfig(),
            dataloader=SimpleNamespace(committed=PositionTable.start(SHARDS)),
            heartbeat=SimpleNamespace(during=lambda phase: contextlib.nullcontext()),
            engine=SimpleNamespace(
                anchor_hash=lambda gather: "00ff", recent_losses=list, lend_snapshot=lambda: self.loan
            ),
            replica_group=ReplicaGroup(END_S),
            sync_events=SimpleNamespace(note=self.notes.append),
            _writer=SimpleNamespace(
                under_way=contextlib.nullcontext,
                join=lambda is_well: None,
                start=lambda state, info, **_: self.started.append(info),
            ),
            **fields,
        )


def no_memory(*args: Any, **kwargs: Any) -> Any:
    raise RuntimeError("DefaultCPUAllocator: can't allocate memory")


def test_without_memory_for_a_copy_the_replica_trains_on(monkeypatch: pytest.MonkeyPatch) -> None:
    trainer: Any = Saving()
    with monkeypatch.context() as patched:
        patched.setattr(writing, "copy_full_state", no_memory)
        patched.setattr(writing, "parameters", no_memory)
        ElasticTrainer.save(trainer, whole=True, wait=False)
        with pytest.raises(NotWritten, match="could not copy its state"):
            ElasticTrainer.save(trainer, whole=False, wait=True)

    assert (len(trainer.notes), trainer.started, len(trainer.ended)) == (1, [], 1)
    assert "no checkpoint of step 7: a rank could not copy its state" in trainer.notes[0]


def test_the_last_of_a_run_is_the_model_alone_in_the_type_that_was_asked_for(tmp_path: Path) -> None:
    replica, told = make(), Told(tmp_path)

    told.writer.start(parameters(replica, torch.bfloat16), replica.info)
    told.writer.wait()

    tensors = dcp.FileSystemReader(told.saved[0].path).read_metadata().state_dict_metadata
    assert sorted(tensors) == ["bias", "weight"]
    assert {entry.properties.dtype for entry in tensors.values()} == {torch.bfloat16}  # type: ignore[union-attr]


REFUSALS: dict[str, Callable[[], Any]] = {
    "Size mismatch": lambda: make(width=3),
    "dataloader.positions": lambda: make_with_shards(SHARDS - 1),
}


def make_with_shards(shards: int) -> Any:
    replica = make()
    replica.dataloader.committed = PositionTable.start(shards)
    return replica


@pytest.mark.parametrize("words", REFUSALS)
def test_what_does_not_fit_is_refused_with_what_to_do(words: str, tmp_path: Path) -> None:
    checkpoint = Told(tmp_path).write(make())

    with pytest.raises(ConfigError, match=f"(?i){words}.*resume with the model") as refused:
        read(REFUSALS[words](), checkpoint)

    assert "\n" not in str(refused.value)


@pytest.mark.parametrize("stalls", [False, True])
def test_a_write_may_finish_before_the_shutdown_unless_it_stalls(stalls, tmp_path, monkeypatch):
    replica = make()
    with held_up(monkeypatch, os, "fsync") as go_on:
        told = Told(tmp_path, stall_s=0.2 if stalls else END_S)
        told.writer.start(copy_full_state(replica), replica.info)
        told.writer.let_finish(lambda: stalls or go_on.set())
        assert len(told.saved) == (not stalls)
    told.writer.wait()
