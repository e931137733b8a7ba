"""Checks that a state on an accelerator is published as it was, and reaches a joiner unchanged."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import nn

from elastic_train.device import numa_node_of
from elastic_train.diloco.engine import TrainerHooks
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER, SnapshotPublisher, full_hash
from elastic_train.peer_ckpt.channel import Channels, library_of
from elastic_train.peer_ckpt.client import Donor, PeerClient
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.memory_files import MemoryFiles
from elastic_train.tensors.shards import load_tensors
from elastic_train.tools.doctor.device_check.ranks import LOOPBACK, TIMEOUT_S, CheckedRank
from elastic_train.tools.doctor.device_check.stages import CPU, library_for, require_same
from elastic_train.tools.doctor.device_check.trial import CheckFailed, CheckSkipped, Figures

_TOKEN = "check-device"


def check_publication(rank: CheckedRank) -> Figures:
    """A snapshot that is published while the main stream is busy has the values of that time, in page-locked memory."""
    device, pin = rank.device, rank.device.type == "cuda"
    # As in a run: the driver must lock huge pages of a file, which torch's own allocator never asks of it.
    memory = SharedMemory(*MemoryFiles(for_states=True).paths(1), pin=pin, node=numa_node_of(device))
    for outer_device in dict.fromkeys((CPU, device)):
        trainer = _Trainer(device, rank.numel)
        fragments = flatten([trainer.model], device=outer_device, pin_memory=pin, allocate=memory.allocate)
        with contextlib.closing(_RecordingServer()) as server:
            publisher = SnapshotPublisher(server, fragments, cast(TrainerHooks, trainer), memory=memory)
            for turn in range(1, 4):
                trainer.keep_busy()
                trainer.compute(turn)
                fragments[0].committed.momentum.fill_(float(turn))
                publisher.publish({"outer_step": turn, "rank_hash": turn, "state_hash": turn, "history": {}})
                # The backward pass of the next inner step; only the optimizer must wait.
                trainer.keep_busy()
                publisher.wait_until_copied()
                trainer.compute(-turn)
                publisher.wait_until_published()
                # The one before is still there, in memory of its own.
                for snapshot in server.snapshots[-2:]:
                    _check_moments(snapshot)
                _check_outer(server.snapshots[-1])
                if pin:
                    _check_pinned(server.snapshots[-1])
    return {"anchors_on": ["cpu"] if device.type == "cpu" else ["cpu", device.type]}


def check_transfer(rank: CheckedRank) -> Figures:
    """A joiner that fetches a snapshot over loopback, and loads it onto its accelerator, has the donor's state."""
    device = rank.device
    donor, joiner = _Trainer(device, rank.numel), _Trainer(device, rank.numel)
    pin = device.type == "cuda"
    [donor_fragment] = flatten([donor.model], device=CPU, pin_memory=pin)
    [joiner_fragment] = flatten([joiner.model], device=CPU, pin_memory=pin)
    donor.randomize()
    donor_fragment.committed.momentum.uniform_()
    donor_fragment.read_parameters(donor_fragment.committed.anchor)
    rank_hash = donor_fragment.committed.hash()
    with contextlib.closing(_RecordingServer()) as server:
        publisher = SnapshotPublisher(server, [donor_fragment], cast(TrainerHooks, donor))
        header = {"outer_step": 1, "rank_hash": rank_hash, "state_hash": rank_hash, "history": {}}
        began = time.perf_counter()
        publisher.publish(header)
        publisher.wait_until_published()
        published_s = time.perf_counter() - began
        began = time.perf_counter()
        fetched = PeerClient(_TOKEN).fetch(
            [Donor(slot=0, incarnation=1, address=server.address)],
            (INNER, OUTER),
            want=1,
            timeout_s=TIMEOUT_S,
            shared=(OUTER,),
            joiner="1.1",
        )
        fetched_s = time.perf_counter() - began
    began = time.perf_counter()
    sections = fetched.snapshot.sections
    load_tensors(joiner.moments().items(), sections[INNER])
    joiner_fragment.stage(sections[OUTER]["0.anchor"], sections[OUTER]["0.momentum"])
    joiner_fragment.adopt(carry=False)
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    loaded_s = time.perf_counter() - began
    joined_hash = full_hash(joiner_fragment.committed.hash(), joiner.moments())
    if not fetched.snapshot.header["whole_hash"] == joined_hash == full_hash(rank_hash, donor.moments()):
        raise CheckFailed("the fetched state has another hash than the one that was sent")
    require_same(joiner.model.weight, donor.model.weight, "parameters")
    moved = sum(tensor.nbytes for section in sections.values() for tensor in section.values())
    return {
        "bytes": moved,
        "shown_s": round(published_s, 3),
        "gb_s": round(moved / 1e9 / fetched_s, 3),
        "loaded_s": round(loaded_s, 3),
    }


def check_channel(rank: CheckedRank) -> Figures:
    """Each rank in turn fetches the state of the one before it by a process group, and it arrives unchanged.

    The groups are NCCL's or RCCL's if each rank has its own accelerator and torch allows it, else gloo's.
    """
    device = CPU
    if rank.device.type != "cpu" and torch.cuda.device_count() >= rank.count:
        with contextlib.suppress(CheckSkipped):
            library_for(rank.device)
            device = rank.device

    def state_of(number: int) -> torch.Tensor:
        return torch.rand(4 * rank.numel, generator=torch.Generator().manual_seed(number))

    donor = (rank.number - 1) % rank.count
    server = PeerServer(LOOPBACK, _TOKEN, lambda attempt, dead: {}, channels=Channels(LOOPBACK, device))
    with contextlib.closing(server):
        server.publish(Snapshot({"outer_step": 1}, {OUTER: {"state": state_of(rank.number)}}))
        rank.store.set(f"address {rank.number}", server.address)
        # Two threads that drive communicators on one device may deadlock, so no rank fetches while it serves.
        for turn in range(rank.count):
            rank.wait_for_all(f"turn {turn}")
            if turn == rank.number:
                address, began = rank.store.get(f"address {donor}").decode(), time.perf_counter()
                fetched = PeerClient(_TOKEN, channel_device=device).fetch(
                    [Donor(slot=0, incarnation=1, address=address)], (OUTER,), want=1, timeout_s=TIMEOUT_S
                )
                seconds = time.perf_counter() - began
        rank.wait_for_all("fetched")
    donor_state = state_of(donor)
    if fetched.by_channel != donor_state.nbytes:
        raise CheckFailed(f"{fetched.by_channel} of {donor_state.nbytes} bytes came by process groups")
    require_same(fetched.snapshot.sections[OUTER]["state"], donor_state, f"the state of rank {donor}")
    return {"library": library_of(device), "bytes": donor_state.nbytes, "with_set_up_s": round(seconds, 3)}


class _Trainer:
    """A trainer's tensors on a device, and work that keeps its stream busy."""

    def __init__(self, device: torch.device, numel: int) -> None:
        self.model = nn.Linear(numel, 1, bias=False, device=device)
        self._moments = {name: torch.zeros(numel, device=device) for name in ("0.0.exp_avg", "0.0.exp_avg_sq")}
        self._moments["0.0.step"] = torch.zeros((), device=device)
        # A power of two, so that the products are exact. The work outlasts a copy of the moments.
        self._side = min(2048 if device.type == "cuda" else 64, 1 << max(0, numel.bit_length() // 2 - 1))
        self._factor = torch.full((self._side, self._side), 1 / self._side, device=device)

    def on_fault_point(self, point: str) -> None:
        pass

    def moments(self) -> Mapping[str, torch.Tensor]:
        return self._moments

    def counters(self) -> dict[str, Any]:
        return {}

    @torch.no_grad()
    def keep_busy(self) -> None:
        """Give the stream work that takes some time; nothing waits for it here."""
        for _ in range(20):
            self._factor.copy_(self._factor @ self._factor)

    @torch.no_grad()
    def compute(self, turn: float) -> None:
        """Set every moment to ``turn``, after all that the stream has to do."""
        for tensor in self._moments.values():
            # The busy work leaves its numbers as they are, 1 over their side: a factor of 1 that has to be waited for.
            tensor.fill_(turn).mul_((self._factor.mean() * self._side).round())

    @torch.no_grad()
    def randomize(self) -> None:
        self.model.weight.uniform_()
        for tensor in self._moments.values():
            tensor.uniform_()


class _RecordingServer(PeerServer):
    """Records the published snapshots."""

    def __init__(self) -> None:
        super().__init__(LOOPBACK, _TOKEN, lambda attempt, dead: {})
        self.snapshots: list[Snapshot] = []

    def publish(self, snapshot: Snapshot) -> None:
        self.snapshots.append(snapshot)
        super().publish(snapshot)


def _check_moments(snapshot: Snapshot) -> None:
    turn = snapshot.header["outer_step"]
    for name, tensor in snapshot.sections[INNER].items():
        if not bool((tensor == turn).all()):
            raise CheckFailed(f"{name} shows {float(tensor.reshape(-1)[0])}, and was {turn} when it was published")


def _check_outer(snapshot: Snapshot) -> None:
    turn, momentum = snapshot.header["outer_step"], snapshot.sections[OUTER]["0.momentum"]
    if not bool((momentum == turn).all()):
        raise CheckFailed(f"the momentum shows {float(momentum[0])}, and was {turn} when it was published")


def _check_pinned(snapshot: Snapshot) -> None:
    for section, tensors in snapshot.sections.items():
        for name, tensor in tensors.items():
            if not tensor.is_pinned():
                raise CheckFailed(f"{section}/{name} is not in page-locked memory: try peer_ckpt.shared_memory = false")
