"""A checkpoint is written from the snapshot of its commit, however far training has gone meanwhile."""

import threading
import weakref
from types import SimpleNamespace

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from elastic_train.diloco.updates.committed_state import CommittedState
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER, SnapshotPublisher
from elastic_train.replica.checkpoint import host_copies
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.checkpoint.storage import NotWritten
from elastic_train.replica.training_state import moments
from tests.support.checkpointed_replicas import END_S, NUMEL, RecordedWriter, make_replica
from tests.support.healing import commit_at
from tests.support.replica_groups import Alone, group_of_one

COPY_BYTES = 16 * NUMEL + 2 * 4
"""Weights, outer momentum and two moments; and the counts of steps of two tensors."""
SPARE_BYTES = 8 * NUMEL
RESERVE_BYTES = 256 << 20
ENOUGH_FOR_8 = 8 * (COPY_BYTES + SPARE_BYTES + RESERVE_BYTES)


class SlowCopies(HostCopies):
    """The writer stalls at its third tensor, until ``may_go_on``."""

    def __init__(self, loan, host_ranks):
        super().__init__(loan, host_ranks=host_ranks)
        self.has_stalled, self.may_go_on = threading.Event(), threading.Event()
        self.reads, self.copied, self.most_held = 0, [], 0

    def read(self, tensor):
        self.reads += 1
        if self.reads == 3:
            self.has_stalled.set()
            assert self.may_go_on.wait(END_S)
        numbers = super().read(tensor)
        if numbers is not tensor:
            self.copied.append(weakref.ref(numbers.untyped_storage()))
        self.most_held = max(self.most_held, sum(storage() is not None for storage in self.copied))
        return numbers


class Rank:
    """A replica with the part of an engine that publishes, which has begun a checkpoint of its first commit."""

    def __init__(self, folder, snapshots=2, host_ranks=1):
        self.replica, self.recorded = make_replica(), RecordedWriter(folder / "checkpoints")
        (self.fragment,) = fragments = flatten(self.replica.model_parts, device=torch.device("cpu"), pin_memory=False)
        hooks = SimpleNamespace(
            on_fault_point=lambda point: None,
            counters=dict,
            on_alive=list,
            moments=lambda: moments(self.replica.optimizers),
        )
        server = SimpleNamespace(publish=lambda snapshot: None)
        self.publisher = SnapshotPublisher(server, fragments, hooks, snapshots=snapshots)
        self.replica.engine = SimpleNamespace(
            anchor=lambda: {"0": self.fragment.committed.anchor},
            momentum=lambda: {"0": self.fragment.committed.momentum},
        )
        self.commit()
        self.expected = tensors_in(RecordedWriter(folder / "expected").write(self.replica))
        self.copies = SlowCopies(self.publisher.lend(), host_ranks)
        self.recorded.writer.start(self.replica.copy(self.copies), self.replica.info, copies=self.copies)
        assert self.copies.has_stalled.wait(END_S)

    def commit(self):
        self.replica.train(1)
        self.publisher.retire_candidate_of(self.fragment)
        self.fragment.read_parameters(self.fragment.candidate.anchor)
        self.fragment.candidate.momentum.normal_()
        self.fragment.swap()
        self.publisher.publish(CommittedState([self.fragment], Alone()).header(commit_at(self.replica.counters.step)))
        self.publisher.wait_until_published()

    def finish(self):
        self.copies.may_go_on.set()
        self.recorded.writer.wait()
        torch.testing.assert_close(tensors_in(self.recorded.saved[-1]), self.expected, rtol=0, atol=0)


def tensors_in(checkpoint):
    """As torch itself reads them."""
    file = checkpoint.path.parent.with_suffix(".pt")
    dcp_to_torch_save(checkpoint.path, file)
    state = torch.load(file, weights_only=False)
    moments = {name: value for name, value in state["optimizer"].items() if isinstance(value, torch.Tensor)}
    assert moments
    return {"weight": state["weight"], "bias": state["bias"], "outer": state["outer_momentum"], **moments}


@pytest.fixture(autouse=True)
def alone():
    with group_of_one():
        yield


def test_a_slow_write_has_the_state_of_its_commit_and_never_holds_a_whole_copy(tmp_path):
    rank = Rank(tmp_path)

    for _ in range(5):
        rank.commit()
    rank.finish()

    # Two tensors, each with two moments, a count of steps and an outer momentum.
    assert len(rank.copies.copied) == 10
    assert rank.copies.most_held <= 2


def test_a_write_goes_on_from_a_copy_when_a_heal_takes_the_snapshots_memory(tmp_path):
    rank = Rank(tmp_path)
    rank.commit()

    rank.publisher.make_room([INNER, OUTER])
    for _ in range(3):
        rank.commit()
    rank.finish()

    assert len(rank.copies.copied) <= 2


def test_a_single_snapshot_is_copied_before_the_storage_is_asked(tmp_path):
    rank = Rank(tmp_path, snapshots=1)
    assert not rank.copies.copied

    for _ in range(3):
        rank.commit()
    rank.finish()


@pytest.fixture
def room(monkeypatch):
    room = SimpleNamespace(available=0)
    monkeypatch.setattr(host_copies, "usable_memory", lambda: room)
    return room


def test_a_copy_that_fits_is_made_although_the_hosts_other_ranks_have_made_theirs(tmp_path, room):
    room.available = ENOUGH_FOR_8
    rank = Rank(tmp_path, host_ranks=8)
    rank.commit()

    room.available -= 7 * COPY_BYTES
    rank.publisher.make_room([INNER, OUTER])

    rank.finish()


@pytest.mark.parametrize(
    ("at_the_start", "at_the_recall"), [(ENOUGH_FOR_8 - 1,) * 2, (ENOUGH_FOR_8, 8 * RESERVE_BYTES + COPY_BYTES - 1)]
)
def test_a_checkpoint_is_given_up_rather_than_exhaust_the_hosts_memory(tmp_path, room, at_the_start, at_the_recall):
    room.available = at_the_start
    rank = Rank(tmp_path, host_ranks=8)
    rank.commit()
    placeholders = [placeholder.flat.fill_(7) for placeholder in rank.copies._placeholders.values()]

    room.available = at_the_recall
    rank.publisher.make_room([INNER, OUTER])

    assert all((flat == 7).all() for flat in placeholders)
    with pytest.raises(NotWritten, match="no room for a copy"):
        rank.finish()
    assert not rank.recorded.saved


def test_a_recall_without_room_does_not_make_the_trainer_wait_for_a_hash(tmp_path, room, monkeypatch):
    room.available = ENOUGH_FOR_8 - 1
    rank = Rank(tmp_path, host_ranks=8)
    rank.commit()
    monkeypatch.setattr(host_copies, "is_intact", lambda snapshot: pytest.fail("hashed a snapshot that is given up"))

    rank.publisher.make_room([INNER, OUTER])

    with pytest.raises(NotWritten, match="no room for a copy"):
        rank.finish()


def test_the_copying_ends_before_the_hosts_ranks_together_take_the_last_memory(tmp_path, room):
    room.available = ENOUGH_FOR_8
    rank = Rank(tmp_path, host_ranks=8)
    flats = iter([placeholder.flat for placeholder in rank.copies._placeholders.values()])

    def on_copied():
        room.available -= 8 * next(flats).nbytes

    # Enough for each rank alone.
    room.available = 8 * RESERVE_BYTES + 4 * COPY_BYTES
    rank.copies._on_recall(on_copied)

    assert 0 <= room.available - 8 * RESERVE_BYTES < 4 * COPY_BYTES
    with pytest.raises(NotWritten, match="no room for a copy"):
        rank.finish()


def test_a_spare_that_is_allocated_already_needs_no_further_room(tmp_path):
    rank = Rank(tmp_path)
    assert rank.publisher.lend().spare_bytes == SPARE_BYTES

    for _ in range(2):
        rank.commit()

    assert rank.publisher.lend().spare_bytes == 0
    rank.finish()


@pytest.mark.parametrize("ends_in_time", [True, False])
def test_without_room_for_its_copy_a_single_snapshot_is_written_in_place_until_the_next_commit(
    tmp_path, room, ends_in_time
):
    room.available = RESERVE_BYTES + COPY_BYTES - 1
    rank = Rank(tmp_path, snapshots=1)
    assert rank.copies.copied

    if ends_in_time:
        rank.finish()
    else:
        rank.commit()
        with pytest.raises(NotWritten, match="no room for a copy"):
            rank.finish()


def test_the_last_weights_are_written_from_the_snapshot_too(tmp_path):
    rank = Rank(tmp_path)
    rank.finish()
    copies, linear = HostCopies(rank.publisher.lend(), trains_on=False), rank.replica.model_parts[0]

    entries = rank.replica.copy_parameters(copies, torch.bfloat16)

    entries["weight"].fill_(7)
    torch.testing.assert_close(copies.read(entries["weight"]), linear.weight.bfloat16(), rtol=0, atol=0)


@pytest.mark.parametrize("is_recalled", [False, True])
@pytest.mark.parametrize(("section", "name"), [(OUTER, "0.anchor"), (INNER, "0.0.exp_avg")])
def test_a_snapshot_that_is_damaged_during_the_write_gives_no_checkpoint(tmp_path, section, name, is_recalled):
    rank = Rank(tmp_path)

    rank.publisher.newest.sections[section][name].view(-1).view(torch.int32)[0] ^= 1
    if is_recalled:
        rank.commit()
        rank.publisher.make_room([INNER, OUTER])

    with pytest.raises(NotWritten, match="changed in memory"):
        rank.finish()
    assert not rank.recorded.saved
