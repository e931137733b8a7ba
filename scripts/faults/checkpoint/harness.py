"""Run checkpoint writers in subprocesses, kill them as planned, and check where a run would resume."""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import os
import shutil
import time
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # DTensor would load it in every writer, for a second
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torchtitan.components.checkpoint import DATALOADER, OPTIMIZER, TRAIN_STATE

from elastic_train.config import (
    CheckpointConfig,
    DilocoConfig,
    EnvironmentProblem,
    RunConfig,
    TrainingConfig,
)
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.orchestrator.resume import find_checkpoint
from elastic_train.process_setup import redirect_output
from elastic_train.replica.checkpoint.content import OUTER_MOMENTUM, error_summary
from elastic_train.replica.checkpoint.manifest_file import MANIFEST, CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint, NotWritten, training_identity
from elastic_train.replica.checkpoint.writer import CheckpointWriter
from scripts.faults.checkpoint.scenario import (
    INTERVAL,
    RANKS,
    Damage,
    Inspection,
    Life,
    Moment,
    Phase,
    Plan,
    ResumePoint,
    draw,
    judge,
)
from scripts.faults.checkpoint.write_phases import Watch
from scripts.faults.peer_processes import PeerFailed, answer_of, child_setup, peer_context
from scripts.faults.trials import Trial
from scripts.testbed import children

_CHECKPOINT = "checkpoint"
_BESIDE = "writers"
"""Folder of the writers' logs and of the files by which their ranks find each other."""
_SHARDS = 8
_LAYERS = 4
_ROWS, _COLUMNS = 63, 1024
"""Of each tensor; the rows do not divide evenly among the ranks."""
_TIMEOUT_S = 60.0
"""Timeout of each wait, far above the normal duration."""
_LEAVE_S = 10.0
_PULSE_S = 0.02
"""A writer watches the pulse of a dead one for a while before it clears up."""

State = dict[str, Any]

RESULTS = "durable.jsonl"


@dataclass(frozen=True, kw_only=True)
class Account:
    """The result of a trial."""

    inspections: tuple[Inspection, ...]
    wall_s: float
    reasons: tuple[str, ...]
    """Why it failed; empty if it passed."""


class Scene:
    """One trial in real processes. It is used once, by :meth:`run`."""

    def __init__(self, plan: Plan, run_dir: Path) -> None:
        """
        Args:
            run_dir: a folder that is not there yet; the checkpoints go below it, where those of a run go.
        """
        self._plan = plan
        self._run_dir = run_dir
        self._folder = run_dir / _CHECKPOINT
        self._context = peer_context(__name__)
        self._reported: list[int] = []
        self._inspections: list[Inspection] = []
        self._illegible = 0

    def run(self) -> Account:
        """Run the trial until all its processes have ended."""
        began = time.monotonic()
        (self._run_dir / _BESIDE).mkdir(parents=True)
        reasons: list[str] = []
        try:
            for number, life in enumerate(self._plan.lives):
                died = self._run_life(life)
                self._inspections.append(self._inspect(life, died=died))
                if self._plan.damage is not None and number + 1 == self._plan.deaths:
                    self._inspections.append(self._inspect(life, died=died, damaged=self._damage(self._plan.damage)))
        except PeerFailed as error:
            reasons.append(str(error))
        return Account(
            inspections=tuple(self._inspections),
            wall_s=time.monotonic() - began,
            reasons=(*reasons, *judge(self._plan, self._inspections)),
        )

    def _run_life(self, life: Life) -> Phase | None:
        """Run one incarnation. Return the phase in which it died, or None."""
        processes: list[BaseProcess] = []
        ends: list[Connection] = []
        try:
            for rank in range(RANKS):
                parent_end, child_end = self._context.Pipe()
                arguments = (child_end, self._run_dir, self._plan.keep, life, rank)
                process: BaseProcess = self._context.Process(target=_run_rank, args=arguments, daemon=True)
                process.start()
                child_end.close()
                processes.append(process)
                ends.append(parent_end)
            for step in life.completed:
                answer_of(ends[0], str(life), _TIMEOUT_S)
                self._reported.append(step)
            if life.death is None:
                answer_of(ends[0], str(life), _TIMEOUT_S)
                for process in processes:
                    process.join(_LEAVE_S)
                return None
            return self._handle_death(life.death, str(life), processes, ends)
        finally:
            children.end(processes, ends)

    def _handle_death(
        self, death: Moment, label: str, processes: Sequence[BaseProcess], ends: Sequence[Connection]
    ) -> Phase:
        """Wait for one rank's death, then let the other run as long as its ReplicaActor would."""
        died: Phase = answer_of(ends[death.rank], label, _TIMEOUT_S)
        processes[death.rank].join(_LEAVE_S)
        time.sleep(death.orphaned_s)
        return died

    def _inspect(self, life: Life, *, died: Phase | None, damaged: str = "") -> Inspection:
        paths = list(self._folder.iterdir()) if self._folder.is_dir() else []
        stagings = [path.name.removeprefix(".writing-replica_") for path in paths if path.name.startswith(".writing-")]
        return Inspection(
            after=life,
            listed=tuple(
                sorted(int(path.name.removeprefix("step-")) for path in paths if path.name.startswith("step"))
            ),
            reported=tuple(self._reported),
            resume_point=self._find(),
            stagings=tuple(sorted({int(name.partition("-")[0]) for name in stagings})),
            died=died,
            damaged=damaged,
            illegible=self._illegible,
        )

    def _find(self) -> ResumePoint:
        try:
            checkpoint, skip_reasons = find_checkpoint(config(), self._run_dir)
        except EnvironmentProblem as error:
            return ResumePoint(step=0, skip_reasons=(str(error),))
        return ResumePoint(
            step=checkpoint.info.step, differences=tuple(differences(checkpoint)), skip_reasons=tuple(skip_reasons)
        )

    def _damage(self, damage: Damage) -> str:
        """Damage the newest checkpoint and return the damaged file."""
        newest = max(self._folder.glob("step-*"), key=lambda path: int(path.name.removeprefix("step-")))
        files = sorted(newest.iterdir())
        file = files[int(damage.file * len(files))]
        content = bytearray(file.read_bytes())
        offset = int(damage.position * len(content))
        if damage.bit is None:
            content = content[:offset]
        else:
            content[offset] ^= 1 << damage.bit
        file.write_bytes(content)
        if file.name == MANIFEST:
            self._illegible = int(newest.name.removeprefix("step-"))
        return str(file)


def config() -> RunConfig:
    """Return the config that the checkpoints belong to."""
    return RunConfig(
        checkpoint=CheckpointConfig(folder=_CHECKPOINT),
        training=TrainingConfig(steps=1000 * INTERVAL),
        diloco=DilocoConfig(sync_every=INTERVAL),
    )


def info_of(step: int) -> CheckpointInfo:
    """Return the metadata of a step's checkpoint."""
    return CheckpointInfo(
        step=step,
        outer_step=step // INTERVAL,
        state_hash=f"{step * 0x9E3779B97F4A7C15 & (1 << 64) - 1:016x}",
        full=True,
        origin=training_identity(config()),
    )


def tensors_of(step: int) -> dict[str, dict[str, torch.Tensor]]:
    """The tensors of a step's state by section and name, each whole; "" is the model's section."""
    generator = torch.Generator().manual_seed(step)
    names = [f"layers.{index}.weight" for index in range(_LAYERS)]
    moments = [f"state.{name}.{moment}" for name in names for moment in ("exp_avg", "exp_avg_sq")]
    return {
        section: {name: torch.rand(_ROWS, _COLUMNS, generator=generator) for name in section_names}
        for section, section_names in (("", names), (OPTIMIZER, moments), (OUTER_MOMENTUM, names))
    }


def positions_of(step: int) -> torch.Tensor:
    """int64 ``[virtual shards, 4]``."""
    return torch.arange(_SHARDS * 4, dtype=torch.int64).view(_SHARDS, 4) + step


def state_of(step: int, tensors: Mapping[str, Mapping[str, Any]]) -> State:
    """Build a step's state from whole or sharded tensors."""
    sections = {section: dict(by_name) for section, by_name in tensors.items() if section}
    return {
        **tensors[""],
        **sections,
        DATALOADER: {"positions": positions_of(step)},
        TRAIN_STATE: {"step": step, "ntokens_seen": 64 * step},
    }


def differences(checkpoint: Checkpoint) -> list[str]:
    """Return the checkpoint's differences from the written state, a sentence each."""
    step = checkpoint.info.step
    wanted = tensors_of(step)
    read = {section: {name: torch.zeros_like(t) for name, t in by_name.items()} for section, by_name in wanted.items()}
    state = state_of(0, read)
    try:
        with warnings.catch_warnings():
            # torch warns that it assumes a single process, which is intended.
            warnings.simplefilter("ignore")
            dcp.load(state, storage_reader=dcp.FileSystemReader(checkpoint.path), no_dist=True)
    except (Exception, CheckpointException) as error:
        return [f"the checkpoint of step {step} cannot be loaded: {error_summary(error)}"]
    problems = [
        f"{section}.{name} of step {step} is not what was written".removeprefix(".")
        for section, by_name in wanted.items()
        for name, tensor in by_name.items()
        if not torch.equal(read[section][name], tensor)
    ]
    if not torch.equal(state[DATALOADER]["positions"], positions_of(step)):
        problems.append(f"the positions of step {step} are not what was written")
    if state[TRAIN_STATE] != state_of(step, wanted)[TRAIN_STATE] or checkpoint.info != info_of(step):
        problems.append(f"the checkpoint of step {step} says that it is {state[TRAIN_STATE]}, {checkpoint.info}")
    return problems


def _run_rank(connection: Connection, run_dir: Path, keep: int, life: Life, rank: int) -> None:
    beside, folder = run_dir / _BESIDE / f"{life.slot}.{life.incarnation}", run_dir / _CHECKPOINT
    redirect_output(beside.with_name(f"{beside.name}.{rank}.log"))
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with child_setup(connection, str(life)):
        store = dist.FileStore(str(beside.with_name(f"{beside.name}.store")), RANKS)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS)
        dies = life.death is not None and life.death.rank == rank
        watch = _watch(connection, folder, life) if dies else None
        if watch is not None and life.death is not None and life.death.phase is Phase.LEFTOVERS:
            watch.arm()
            watch = None
        control = ReplicaGroup(_TIMEOUT_S)
        writer = CheckpointWriter(
            folder,
            slot=life.slot,
            incarnation=life.incarnation,
            keep=keep,
            device=torch.device("cpu"),
            replica_group=control,
            on_saved=lambda checkpoint, duration_s: None,
            on_note=lambda text: None,
            on_failed=lambda info, text: None,
            pulse_s=_PULSE_S,
        )
        for step in life.completed:
            _write(writer, step)
            if rank == 0:
                connection.send(None)
        if life.death is None:
            control.barrier()
            connection.send(None)
            dist.destroy_process_group()
            return
        state = sharded(life.doomed)
        if watch is not None:
            watch.arm()
        writer.start(state, info_of(life.doomed))
        writer.join()
        # The other rank is dead. The parent ends this one.
        connection.recv()


def _watch(connection: Connection, folder: Path, life: Life) -> Watch:
    assert life.death is not None
    size = sum(tensor.nbytes for by_name in tensors_of(life.doomed).values() for tensor in by_name.values()) // RANKS
    return Watch(folder, life.death, size, connection.send)


def _write(writer: CheckpointWriter, step: int) -> None:
    writer.start(sharded(step), info_of(step))
    try:
        writer.wait()
    except NotWritten as error:
        raise PeerFailed(str(error)) from error


def sharded(step: int) -> State:
    """Return this rank's state for a step, sharded by rows as in FSDP."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))

    def local_shard(tensor: torch.Tensor) -> DTensor:
        rows = tensor.chunk(mesh.size())[mesh.get_local_rank()]
        return DTensor.from_local(rows, mesh, [Shard(0)], run_check=False, shape=tensor.shape, stride=tensor.stride())

    return state_of(
        step,
        {
            section: {name: local_shard(tensor) for name, tensor in by_name.items()}
            for section, by_name in tensors_of(step).items()
        },
    )


def make(trouble: str, seed: int, folder: Path, *, keep: bool) -> Trial:
    """Make the trial of that seed, in a folder of its own, which stays if it fails.

    It counts checkpoints that were found and loaded (``loaded``), those that were passed over (``passed_over``), and
    deaths by phase (``died_in_<phase>``).
    """
    run_dir = folder / f"{trouble}_{seed}"
    # A trial that was interrupted has left its folder.
    shutil.rmtree(run_dir, ignore_errors=True)
    plan = draw(trouble, seed)
    account = Scene(plan, run_dir).run()
    if not account.reasons and not keep:
        shutil.rmtree(run_dir, ignore_errors=True)
    deaths = [
        inspection.died for inspection in account.inspections if inspection.died is not None and not inspection.damaged
    ]
    return Trial(
        kind=trouble,
        seed=seed,
        fault=str(plan),
        wall_s=round(account.wall_s, 1),
        counts={
            "loaded": sum(inspection.resume_point.step > 0 for inspection in account.inspections),
            "passed_over": sum(
                len(inspection.resume_point.skip_reasons)
                for inspection in account.inspections
                if inspection.resume_point.step
            ),
            **{f"died_in_{phase.value}": deaths.count(phase) for phase in Phase},
        },
        reasons=account.reasons,
    )
