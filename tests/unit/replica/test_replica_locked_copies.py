"""Heals and checkpoints move no tensor between host and accelerator through pageable memory."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from elastic_train.diloco.interval import Interval
from elastic_train.diloco.updates.committed_state import CommittedState
from elastic_train.diloco.updates.healing import Healer
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER, SnapshotPublisher
from elastic_train.lighthouse.members import DonorOffer
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.training_state import load_moments, moments
from elastic_train.system_calls import memfd_create
from scripts.testbed.simulated_device.machine import SimulatedMachine
from scripts.testbed.simulated_device.runtime import copied_bytes
from tests.support.checkpointed_replicas import RecordedWriter, make_replica
from tests.support.healing import DONOR, SCHEDULE, FakePeers, HealEvents, commit_at, healer_connections
from tests.support.replica_groups import Alone, group_of_one

WIDTH = 100_000
NUMEL = 4 * WIDTH
Copied = dict[str, float]
"""Bytes for each parameter."""
MAPPED: list[SharedMemory] = []
"""Addresses stay locked for as long as their process lives, so none may be used twice."""


class Rank:
    """A trainer on the accelerator after one inner step, with the parts of an engine that copy its state."""

    def __init__(self, file: int, anchor_device: str, *, seed: int = 0, **diloco: Any) -> None:
        with torch.device("cuda"):
            self.replica = replica = make_replica(seed, width=WIDTH, **diloco)
        for parameter in replica.model_parts[0].parameters():
            parameter.grad = torch.randn(parameter.shape).cuda()
        replica.optimizers.step()
        self.memory = memory = SharedMemory(f"/proc/self/fd/{file}", pin=True, room=64 << 20)
        MAPPED.append(memory)
        (self.fragment,) = fragments = flatten(
            replica.model_parts,
            device=torch.device(anchor_device),
            pin_memory=True,
            allocate=memory.allocate,
            received=memory.previous_snapshot and memory.previous_snapshot.sections[OUTER],
        )
        self.fragment.committed.momentum.copy_(torch.randn(NUMEL))
        self.committed_state = CommittedState(fragments, Alone())
        hooks: Any = self
        self.publisher = SnapshotPublisher(hooks, fragments, hooks, snapshots=1, memory=memory)
        committed = self.fragment.committed
        replica.engine = SimpleNamespace(
            anchor=lambda: {"0": committed.anchor}, momentum=lambda: {"0": committed.momentum}
        )

    def commit(self) -> None:
        self.publisher.publish(self.committed_state.header(commit_at(1)))
        self.publisher.wait_until_published()

    def on_fault_point(self, point: str) -> None: ...

    def on_alive(self) -> None: ...

    def on_wait(self) -> None: ...

    def publish(self, snapshot: Snapshot) -> None: ...

    def counters(self) -> dict[str, Any]:
        return {}

    def moments(self) -> Mapping[str, torch.Tensor]:
        return moments(self.replica.optimizers)

    def load_state(self, snapshot: Snapshot) -> None:
        load_moments(self.replica.optimizers, snapshot.sections[INNER])


def per_parameter(copied: Mapping[str, int]) -> Copied:
    return {kind: share for kind, size in copied.items() if (share := round(size / NUMEL))}


def heal_from_memory(anchor_device: str) -> Copied:
    file = memfd_create("rank")
    before = Rank(file, anchor_device)
    before.commit()
    pages = os.fstat(file).st_blocks
    rank, peers = Rank(file, anchor_device, seed=1), FakePeers()
    offer = DonorOffer(outer_step=1, state_hash=before.committed_state.state_hash, donors=((DONOR, 0),))
    peers.offers[offer] = AssertionError("nothing is fetched")
    hooks: Any = rank
    healer = Healer(
        healer_connections(Alone(), peers, HealEvents(), previous_snapshot=rank.memory.previous_snapshot),
        committed_state=rank.committed_state,
        interval=Interval(SCHEDULE),
        publisher=rank.publisher,
        hooks=hooks,
    )

    with copied_bytes() as copied:
        assert healer.heal_from_any(0, None) is not None

    rank.commit()
    assert os.fstat(file).st_blocks == pages
    return per_parameter(copied)


def write_checkpoint(folder: Path, anchor_device: str, **diloco: Any) -> Copied:
    rank, recorded = Rank(memfd_create("rank"), anchor_device, **diloco), RecordedWriter(folder)
    rank.commit()
    expected = rank.replica.copy()

    with copied_bytes() as copied:
        copies = HostCopies(rank.publisher.lend())
        state = rank.replica.copy(copies)
        # Training goes on.
        rank.replica.optimizers.step()
        recorded.writer.start(state, rank.replica.info, copies=copies)
        recorded.writer.wait()

    torch.testing.assert_close(tensors_of(state), tensors_of(expected), rtol=0, atol=0)
    loaded = make_replica(2, width=WIDTH, **diloco)
    loaded.load(recorded.saved[-1])
    assert torch.equal(loaded.model_parts[0].weight, expected["weight"])
    return per_parameter(copied)


def tensors_of(state: Mapping[str, Any]) -> dict[str, Any]:
    nested = {name: tensors_of(value) for name, value in state.items() if isinstance(value, Mapping)}
    return nested | {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}


def count_all(folder: Path) -> dict[str, Copied]:
    with group_of_one():
        return {
            "heal": heal_from_memory("cpu"),
            "heal, anchor on the device": heal_from_memory("cuda"),
            "checkpoint": write_checkpoint(folder / "1", "cpu"),
            "checkpoint, anchor on the device": write_checkpoint(folder / "2", "cuda"),
            "checkpoint, with overlap": write_checkpoint(folder / "3", "cpu", overlap_steps=1),
        }


@pytest.mark.slow
def test_heals_and_checkpoints_copy_only_through_locked_memory(
    simulated: Callable[[], SimulatedMachine], tmp_path: Path
) -> None:
    assert simulated().call(count_all, tmp_path) == {
        # The parameters and the moments; the anchor and the momentum in place of the parameters.
        "heal": {"to_device_locked": 12},
        "heal, anchor on the device": {"to_device_locked": 16},
        "checkpoint": {},
        "checkpoint, anchor on the device": {},
        # The parameters are not the anchor.
        "checkpoint, with overlap": {"to_host_locked": 4},
    }
