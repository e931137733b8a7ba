"""What a rank shows its peers, while the trainer goes on changing what it was made of."""

import os
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pytest
import torch
from torch import nn

from elastic_train.diloco.updates.outer_state import FlatFragment, flatten
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER, SnapshotPublisher, full_hash
from elastic_train.peer_ckpt.client import Donor, PeerClient
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shared_memory import SharedMemory, read_index
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.system_calls import memfd_create
from elastic_train.tensors.hashes import combine, hash_tensors

HOST = "127.0.0.1"
TOKEN = "0123456789abcdef"
TIMEOUT_S = 30.0
HEADER = {"outer_step": 3, "rank_hash": -7, "state_hash": 11, "history": {"3": 11}}


class Rank:
    """A trainer with one optimizer, which can be stopped where it copies."""

    def __init__(self) -> None:
        self.exp_avg = torch.arange(6.0).reshape(2, 3)
        self.step = torch.tensor(4.0)
        self.points: list[str] = []
        self.at_copy: Callable[[], None] = lambda: None

    def on_fault_point(self, point: str) -> None:
        self.points.append(point)
        self.at_copy()

    def on_alive(self) -> None: ...

    def moments(self) -> Mapping[str, torch.Tensor]:
        return {"0.0.exp_avg": self.exp_avg, "0.0.step": self.step}

    def counters(self) -> dict[str, Any]:
        return {"lr": 8, "positions": [[0, 1]]}

    def optimizer_steps(self) -> None:
        self.exp_avg += 100
        self.step += 1


class Server(PeerServer):
    """Keeps what was published."""

    def __init__(self) -> None:
        super().__init__(HOST, TOKEN, lambda attempt, dead: {})
        self.shown: list[Snapshot] = []

    def publish(self, snapshot: Snapshot) -> None:
        self.shown.append(snapshot)
        super().publish(snapshot)


class Publishing:
    """A publisher and all around it."""

    def __init__(self, server: Server, snapshots: int = 2, memory: SharedMemory | None = None) -> None:
        self.rank = Rank()
        self.server = server
        modules = [nn.Linear(2, 2), nn.Linear(3, 1)]
        self.fragments: list[FlatFragment] = flatten(
            modules,
            device=torch.device("cpu"),
            pin_memory=False,
            allocate=memory.allocate if memory is not None else None,
        )
        hooks: Any = self.rank
        self.publisher = SnapshotPublisher(server, self.fragments, hooks, snapshots=snapshots, memory=memory)

    def publish(self, **header: Any) -> Snapshot:
        """Publish, and wait for it."""
        self.publisher.publish({**HEADER, **header})
        self.publisher.wait_until_published()
        return self.server.shown[-1]

    def fetched(self, *sections: str, outer_step: int = 3) -> Snapshot:
        donor = Donor(slot=0, incarnation=0, address=self.server.address)
        return PeerClient(TOKEN).fetch([donor], sections, want=outer_step, timeout_s=TIMEOUT_S).snapshot


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server()
    yield server
    server.close()


@pytest.fixture
def publishing(server: Server) -> Publishing:
    return Publishing(server)


def test_a_snapshot_has_moments_outer_state_counters_and_hash(publishing: Publishing) -> None:
    for number, fragment in enumerate(publishing.fragments):
        fragment.committed.momentum.fill_(number + 1)

    publishing.publish()
    taken = publishing.fetched(INNER, OUTER)

    inner = publishing.rank.moments()
    assert taken.header == {
        **HEADER,
        "extra": {"lr": 8, "positions": [[0, 1]]},
        "whole_hash": combine([-7, hash_tensors(inner)]),
    }
    assert taken.sections[INNER].keys() == inner.keys()
    assert all(torch.equal(taken.sections[INNER][name], tensor) for name, tensor in inner.items())
    assert taken.sections[OUTER].keys() == {"0.anchor", "0.momentum", "1.anchor", "1.momentum"}
    for number, fragment in enumerate(publishing.fragments):
        assert torch.equal(taken.sections[OUTER][f"{number}.anchor"], fragment.committed.anchor)
        assert torch.equal(taken.sections[OUTER][f"{number}.momentum"], fragment.committed.momentum)
    assert publishing.rank.points == ["snapshot"]


@pytest.mark.parametrize("number", [float("nan"), float("-inf")])
def test_the_optimizers_state_of_a_parameter_is_reset_if_it_is_not_finite(publishing: Publishing, number) -> None:
    publishing.rank.exp_avg[1, 1] = number
    sound = {"0.1.exp_avg": torch.ones(2), "0.1.step": torch.tensor(4.0)}
    live = {**publishing.rank.moments(), **sound}
    publishing.rank.moments, live_hash = lambda: live, hash_tensors(live)

    publishing.publisher.publish(HEADER, checks_moments=True)
    snapshots = [publishing.publisher.newest, publishing.publish(outer_step=4)]

    served_hash = hash_tensors({"0.0.exp_avg": torch.zeros(2, 3), "0.0.step": torch.tensor(0.0), **sound})
    for snapshot in snapshots:
        assert hash_tensors(snapshot.sections[INNER]) == served_hash
        assert snapshot.header["whole_hash"] == combine([-7, served_hash])
    assert hash_tensors(live) == live_hash


def test_the_trainer_waits_for_the_copy_before_it_changes_the_moments(publishing: Publishing) -> None:
    rank, go, changed = publishing.rank, threading.Event(), threading.Event()

    def stop() -> None:
        assert go.wait(TIMEOUT_S)

    def train() -> None:
        publishing.publisher.wait_until_copied()
        rank.optimizer_steps()
        changed.set()

    rank.at_copy = stop
    before = rank.exp_avg.clone()
    publishing.publisher.publish(HEADER)
    trainer = threading.Thread(target=train)
    trainer.start()
    # However long it takes, the trainer does not get past the copy.
    assert not changed.wait(0.1)
    assert publishing.server.shown == []
    go.set()
    trainer.join()

    assert torch.equal(rank.exp_avg, before + 100)
    assert torch.equal(publishing.fetched(INNER).sections[INNER]["0.0.exp_avg"], before)
    assert publishing.fetched(INNER).sections[INNER]["0.0.step"] == 4


def test_waiting_for_the_copy_returns_at_once_without_a_pending_snapshot(publishing: Publishing) -> None:
    publishing.publisher.wait_until_copied()
    publishing.publish()
    publishing.publisher.wait_until_copied()

    assert len(publishing.server.shown) == 1


def test_a_failed_copy_raises_in_the_trainer_once(publishing: Publishing) -> None:
    def fail() -> None:
        raise OSError("no memory")

    publishing.rank.at_copy = fail
    publishing.publisher.publish(HEADER)

    with pytest.raises(OSError, match="no memory"):
        publishing.publisher.wait_until_copied()

    assert publishing.server.shown == []
    publishing.rank.at_copy = lambda: None
    publishing.publish()
    assert len(publishing.server.shown) == 1


@pytest.mark.parametrize("snapshots", [1, 2])
def test_moments_are_retired_before_newer_ones_overwrite_them(server: Server, snapshots: int) -> None:
    publishing = Publishing(server, snapshots)
    older = [publishing.publish(outer_step=step) for step in range(3, 3 + snapshots)]
    retired: list[list[bool]] = []
    publishing.rank.at_copy = lambda: retired.append([shown.is_retired(INNER) for shown in older])
    publishing.rank.optimizer_steps()

    newest = publishing.publish(outer_step=9)

    # The oldest alone: with two buffer sets, a peer that has begun with the other one may go on.
    assert retired == [[number == 0 for number in range(snapshots)]]
    assert not newest.is_retired(INNER)
    for name, tensor in newest.sections[INNER].items():
        assert tensor.data_ptr() == older[0].sections[INNER][name].data_ptr()
        assert tensor.data_ptr() not in [shown.sections[INNER][name].data_ptr() for shown in older[1:]]
        assert tensor.data_ptr() != publishing.rank.moments()[name].data_ptr()
    # The outer state did not move meanwhile.
    assert not any(shown.is_retired(OUTER) for shown in older)
    assert publishing.fetched(INNER, outer_step=9).header["outer_step"] == 9


def test_moments_of_another_shape_get_memory_of_their_own(publishing: Publishing) -> None:
    publishing.publish()
    publishing.rank.exp_avg = torch.ones(5, dtype=torch.bfloat16)

    publishing.publish()

    taken = publishing.fetched(INNER).sections[INNER]["0.0.exp_avg"]
    assert torch.equal(taken, publishing.rank.exp_avg)
    assert taken.dtype == torch.bfloat16


def test_the_outer_state_is_published_without_a_copy(publishing: Publishing) -> None:
    outer = publishing.publish().sections[OUTER]

    assert outer["1.anchor"] is publishing.fragments[1].committed.anchor
    assert outer["1.momentum"] is publishing.fragments[1].committed.momentum


def commit(publishing: Publishing, number: int) -> None:
    """An outer step of one fragment, as far as its memory goes."""
    fragment = publishing.fragments[number]
    publishing.publisher.retire_candidate_of(fragment)
    fragment.candidate.anchor.fill_(5.0)
    fragment.swap()


def test_an_older_state_is_retired_before_a_candidate_overwrites_it(publishing: Publishing) -> None:
    first = publishing.publish()
    commit(publishing, 0)
    assert not first.is_retired(OUTER)
    second = publishing.publish(outer_step=4)
    commit(publishing, 1)
    third = publishing.publish(outer_step=5)
    assert [shown.is_retired(OUTER) for shown in (first, second, third)] == [False, False, False]

    # The candidate of fragment 0 is what the first one showed.
    publishing.publisher.retire_candidate_of(publishing.fragments[0])

    assert [shown.is_retired(OUTER) for shown in (first, second, third)] == [True, False, False]

    publishing.publisher.retire_candidate_of(publishing.fragments[1])

    assert [shown.is_retired(OUTER) for shown in (first, second, third)] == [True, True, False]
    assert publishing.fetched(OUTER, outer_step=5).header["outer_step"] == 5


@pytest.mark.parametrize(("section", "other"), [(INNER, OUTER), (OUTER, INNER)])
def test_a_section_is_retired_in_all_snapshots(publishing: Publishing, section: str, other: str) -> None:
    first = publishing.publish()
    commit(publishing, 0)
    second = publishing.publish()

    publishing.publisher.retire(section)
    publishing.publisher.retire(section)

    assert [shown.is_retired(section) for shown in (first, second)] == [True, True]
    assert not second.is_retired(other)


def test_a_snapshots_hash_covers_outer_state_and_moments(publishing: Publishing) -> None:
    shown = publishing.publish()

    assert full_hash(-7, publishing.rank.moments()) == shown.header["whole_hash"]
    assert full_hash(-8, publishing.rank.moments()) != shown.header["whole_hash"]
    publishing.rank.step += 1
    assert full_hash(-7, publishing.rank.moments()) != shown.header["whole_hash"]


# -- what the next incarnation would find ------------------------------------------------------------------------------


class MemoryFile:
    """The shared memory of a rank, as it would be found if the rank died now."""

    def __init__(self) -> None:
        self._file = memfd_create("rank")
        self.memory = SharedMemory(f"/proc/self/fd/{self._file}", room=64 << 20)

    @property
    def outer_step(self) -> int | None:
        """Of the snapshot that would be found; None: none would."""
        index = read_index(self._file)
        return None if index is None else int(index.header["outer_step"])

    def holds(self, snapshot: Snapshot) -> bool:
        """Whether the file has the snapshot's bytes where its index says so."""
        index = read_index(self._file)
        assert index is not None
        return index.header == snapshot.header and all(
            os.pread(self._file, spec.size, start) == tensor.reshape(-1).view(torch.uint8).numpy().tobytes()
            for section, tensors in snapshot.sections.items()
            for (spec, start), tensor in zip(index.sections[section].values(), tensors.values(), strict=True)
        )

    def close(self) -> None:
        os.close(self._file)


@pytest.fixture
def memory_file() -> Iterator[MemoryFile]:
    memory_file = MemoryFile()
    yield memory_file
    memory_file.close()


def test_the_memory_file_holds_the_last_published_snapshot(server: Server, memory_file: MemoryFile) -> None:
    publishing = Publishing(server, memory=memory_file.memory)
    assert memory_file.outer_step is None
    publishing.rank.at_copy = lambda: copied.append(memory_file.outer_step)
    copied: list[int | None] = []

    for outer_step in range(3, 7):
        shown = publishing.publish(outer_step=outer_step)
        assert memory_file.holds(shown)
        commit(publishing, outer_step % 2)
        assert memory_file.holds(shown)
        publishing.rank.optimizer_steps()

    # While the next one is copied, the one before is still whole.
    assert copied == [None, 3, 4, 5]


def test_the_memory_file_has_no_snapshot_while_the_only_buffer_set_is_written(
    server: Server, memory_file: MemoryFile
) -> None:
    publishing = Publishing(server, 1, memory_file.memory)
    publishing.publish(outer_step=3)
    copied: list[int | None] = []
    publishing.rank.at_copy = lambda: copied.append(memory_file.outer_step)

    shown = publishing.publish(outer_step=4)

    assert copied == [None]
    assert memory_file.holds(shown)


def test_a_snapshot_leaves_the_memory_files_index_before_a_candidate_overwrites_it(
    server: Server, memory_file: MemoryFile
) -> None:
    publishing = Publishing(server, memory=memory_file.memory)
    publishing.publish(outer_step=3)
    fragment = publishing.fragments[0]

    publishing.publisher.retire_candidate_of(fragment)
    assert memory_file.outer_step == 3
    # A commit whose state is not shown yet, and the next attempt.
    fragment.swap()
    publishing.publisher.retire_candidate_of(fragment)

    assert memory_file.outer_step is None


@pytest.mark.parametrize("section", [INNER, OUTER])
def test_a_retired_snapshot_leaves_the_memory_files_index(
    server: Server, memory_file: MemoryFile, section: str
) -> None:
    publishing = Publishing(server, memory=memory_file.memory)
    publishing.publish(outer_step=3)

    publishing.publisher.retire(section)

    assert memory_file.outer_step is None


def train_and_show(publishing: Publishing, outer_step: int) -> Snapshot:
    fragment = publishing.fragments[outer_step % 2]
    publishing.rank.optimizer_steps()
    publishing.publisher.retire_candidate_of(fragment)
    fragment.candidate.anchor.fill_(outer_step)
    fragment.candidate.momentum.fill_(outer_step)
    fragment.swap()
    return publishing.publish(outer_step=outer_step)


def content(snapshot: Snapshot) -> list[int]:
    return [hash_tensors(snapshot.sections[section]) for section in (INNER, OUTER)]


def test_a_snapshot_that_is_being_read_is_kept_in_one_spare(publishing: Publishing, monkeypatch) -> None:
    monkeypatch.setattr("elastic_train.peer_ckpt.snapshot._BETWEEN_CHUNKS_S", 0.0)
    for first in (0, 10, 20):
        slow = train_and_show(publishing, first)
        before = content(slow)
        with slow.reading(INNER, lambda: pytest.fail("the reader was cut off")):
            for outer_step in range(first + 1, first + 9):
                newest = train_and_show(publishing, outer_step)
            assert content(publishing.fetched(INNER, OUTER, outer_step=first)) == before
            assert content(publishing.fetched(INNER, OUTER, outer_step=first + 8)) == content(newest) != before
        while slow.is_being_read:
            os.sched_yield()
        train_and_show(publishing, first + 9)
        assert slow.is_retired(INNER)
        assert slow.is_retired(OUTER)

    assert len({shown.sections[OUTER]["0.anchor"].data_ptr() for shown in publishing.server.shown}) == 3


@pytest.mark.parametrize("snapshots", [1, 2])
def test_a_snapshot_is_kept_between_two_parts_unless_there_is_one_buffer_set(server, snapshots, monkeypatch) -> None:
    monkeypatch.setattr("elastic_train.peer_ckpt.snapshot._BETWEEN_CHUNKS_S", 600.0)
    publishing = Publishing(server, snapshots)
    slow = train_and_show(publishing, 0)
    publishing.fetched(INNER, outer_step=0)
    for outer_step in range(1, 6):
        train_and_show(publishing, outer_step)

    assert slow.is_retired(INNER) is slow.is_retired(OUTER) is (snapshots == 1)


def test_the_newest_snapshot_is_known_after_its_outer_state_was_retired(publishing: Publishing) -> None:
    newest = publishing.publish()

    publishing.publisher.retire(OUTER)
    publishing.publisher.retire_candidate_of(publishing.fragments[0])

    assert publishing.publisher.newest is newest


# -- a loan ------------------------------------------------------------------------------------------------------------


def test_a_snapshot_is_lent_before_it_is_made_and_recalled_before_it_is_overwritten(server: Server) -> None:
    publishing, may_copy, recalled = Publishing(server, snapshots=1), threading.Event(), []
    publishing.rank.at_copy = lambda: may_copy.wait(TIMEOUT_S)
    assert publishing.publisher.lend() is None
    publishing.publisher.publish(HEADER)
    loan = publishing.publisher.lend()
    loan.on_recall = lambda _: recalled.append(float(loan.published().sections[INNER]["0.0.step"]))
    may_copy.set()
    publishing.publisher.wait_until_copied()
    publishing.rank.optimizer_steps()

    publishing.publish(outer_step=4)

    assert (loan.is_short, recalled) == (True, [4])
    assert loan.published().sections[INNER]["0.0.step"] == 5


def test_a_lent_snapshot_is_kept_in_one_spare_until_its_loan_ends(publishing: Publishing) -> None:
    lent = train_and_show(publishing, 0)
    before, loan = content(lent), publishing.publisher.lend()
    loan.on_recall = lambda _: pytest.fail("the loan was recalled")

    for outer_step in range(1, 9):
        train_and_show(publishing, outer_step)
    assert content(lent) == before
    loan.has_ended = True
    train_and_show(publishing, 9)

    assert lent.is_retired(INNER)
    assert len({shown.sections[OUTER]["0.anchor"].data_ptr() for shown in publishing.server.shown}) == 3
    assert len({shown.sections[INNER]["0.0.exp_avg"].data_ptr() for shown in publishing.server.shown}) == 2


def test_a_catch_up_leaves_a_lent_snapshot_in_its_memory(publishing: Publishing) -> None:
    lent = train_and_show(publishing, 0)
    before, loan = content(lent), publishing.publisher.lend()
    loan.on_recall = lambda _: pytest.fail("the loan was recalled")

    for outer_step in range(1, 7):
        publishing.publisher.make_room([OUTER])
        for section in (INNER, OUTER):
            publishing.publisher.retire(section)
        train_and_show(publishing, outer_step)

    assert lent.is_retired(OUTER)
    assert content(lent) == before


def test_the_spare_for_a_slow_write_is_allocated_ahead_and_not_by_the_sync(publishing: Publishing, monkeypatch) -> None:
    fragment, threads = publishing.fragments[0], []
    new_state = fragment.new_state
    monkeypatch.setattr(fragment, "new_state", lambda: (threads.append(threading.current_thread()), new_state())[1])
    train_and_show(publishing, 0)
    loan = publishing.publisher.lend()
    publishing.publisher.prepare_candidate_of(fragment)
    assert not publishing.publisher._new_spares

    for outer_step in range(1, 6):
        publishing.publisher.prepare_candidate_of(fragment)
        train_and_show(publishing, outer_step)

    assert not loan.published().is_retired(OUTER)
    assert len(threads) == 1
    assert threads[0] is not threading.current_thread()


@pytest.mark.parametrize("read_step", [1, 2, 5])
def test_a_peer_that_reads_a_later_snapshot_has_the_loan_recalled(publishing: Publishing, read_step: int) -> None:
    lent, recalled = train_and_show(publishing, 0), []
    before, loan = content(lent), publishing.publisher.lend()

    def on_recall(_) -> None:
        recalled.append(content(lent))
        loan.has_ended = True

    loan.on_recall = on_recall
    slow = [train_and_show(publishing, outer_step) for outer_step in range(1, read_step + 1)][-1]
    wanted = content(slow)
    with slow.reading(INNER, lambda: pytest.fail("the reader was cut off")):
        for outer_step in range(read_step + 1, read_step + 9):
            train_and_show(publishing, outer_step)
        assert content(slow) == wanted

    assert recalled == [before]


def test_a_snapshot_whose_memory_a_transfer_took_is_not_lent(server: Server) -> None:
    publishing = Publishing(server, snapshots=1)
    publishing.publish()

    publishing.publisher.make_room([INNER, OUTER])

    assert publishing.publisher.lend() is None


def test_the_borrower_of_a_snapshot_that_fails_gets_the_error(publishing: Publishing) -> None:
    may_fail = threading.Event()
    publishing.rank.at_copy = lambda: (may_fail.wait(TIMEOUT_S), 1 / 0)
    publishing.publisher.publish(HEADER)
    loan = publishing.publisher.lend()
    may_fail.set()

    with pytest.raises(ZeroDivisionError):
        loan.published()
