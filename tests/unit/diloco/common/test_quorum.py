from collections.abc import Iterator
from concurrent.futures import Future
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.quorum import Quorum, QuorumFailed, QuorumNumbering, QuorumRequest, UniqueQuorumClient
from elastic_train.diloco.engine import COLD_START_STEP
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.replica.engines.manager import ManagerAddress, make_manager, slot_of
from tests.support.torchft_replicas import HOST, OUTER, lighthouse

PAIR = ("replica_0:a", "replica_1:b")
REPLACED = ("replica_0:a", "replica_1:c")
ALONE = ("replica_0:a",)


class Lighthouse:
    """A ManagerClient that gives the answer it was told to, and keeps what it was asked."""

    def __init__(self) -> None:
        self.asked: list[dict[str, Any]] = []
        self.answer: Any = None
        self.other = "passed through"

    def will_say(self, number: int, members: tuple[str, ...], max_step: int = 0, rank: int = 0) -> None:
        self.answer = SimpleNamespace(
            quorum_id=number, replica_ids=list(members), max_step=max_step, replica_rank=rank, heal=False
        )

    def _quorum(self, **request: Any) -> Any:
        self.asked.append(request)
        self.answer.max_step = max(self.answer.max_step, request["step"])
        return self.answer


def keys_of(number: int, members: tuple[str, ...], *asked: tuple[UniqueQuorumClient, int]) -> list[int]:
    """The keys of the members of one quorum, each of which asks at its step and hears the greatest of all."""
    greatest = max(client._stamp << 24 | step for client, step in asked)
    keys = []
    for client, step in asked:
        client._client.will_say(number, members, greatest)
        answer = client._quorum(group_rank=0, step=step, commit_failures=0)
        assert client.quorum is not None
        assert answer.quorum_id == client.quorum.key
        assert answer.max_step < 2**24
        keys.append(client.quorum.key)
    return keys


def key_of(client: UniqueQuorumClient, number: int, members: tuple[str, ...], step: int = 1) -> int:
    return keys_of(number, members, (client, step))[0]


def member(*, is_new: bool = False) -> UniqueQuorumClient:
    """One of a run; a new incarnation asks for a new group."""
    client = UniqueQuorumClient(Lighthouse())
    client.stamp(is_new)
    return client


def test_the_client_keeps_the_quorum_and_forwards_other_attributes() -> None:
    asked = Lighthouse()
    client = UniqueQuorumClient(asked)
    asked.will_say(4, PAIR, 9, 1)

    answer = client._quorum(group_rank=0, step=3, commit_failures=0)

    assert client.quorum == Quorum(key=answer.quorum_id, number=4, replica_ids=PAIR, rank=1)
    assert (answer.max_step, answer.replica_rank) == (9, 1)
    assert asked.asked == [{"group_rank": 0, "step": 3, "commit_failures": 0}]
    assert client.other == "passed through"


def test_a_stamp_is_above_the_step_and_makes_the_lighthouse_count_up() -> None:
    asked = Lighthouse()
    client = UniqueQuorumClient(asked, draw=lambda: 5)
    asked.will_say(4, PAIR)
    client.stamp(True)

    answer = client._quorum(group_rank=0, step=3, commit_failures=99)

    assert asked.asked == [{"group_rank": 0, "step": 5 << 24 | 3, "commit_failures": 1}]
    assert answer.max_step == 3


def test_stamps_fit_beside_the_step() -> None:
    client = member()
    for _ in range(1000):
        client.stamp(True)
        assert 0 < client._stamp << 24 < 2**62


def test_the_same_quorum_keeps_its_key_while_steps_are_committed() -> None:
    client = member()

    assert len({key_of(client, 4, PAIR, step) for step in (1, 2, 3)}) == 1


def test_old_and_new_members_of_a_quorum_derive_the_same_key() -> None:
    old, new = member(), member(is_new=True)
    key_of(old, 3, ALONE, 7)

    old_key, new_key = keys_of(4, PAIR, (old, 8), (new, 8))

    assert old_key == new_key


@pytest.mark.parametrize(
    "later",
    [(5, PAIR), (4, REPLACED), (4, ALONE), (4, PAIR[::-1])],
    ids=["number", "id", "members", "order"],
)
def test_another_quorum_has_another_key(later: tuple[Any, ...]) -> None:
    client = member()

    assert key_of(client, 4, PAIR) != key_of(client, *later)


def test_numbers_that_come_again_after_a_restart_give_new_keys() -> None:
    client = member()
    before = [key_of(client, number, members, 5) for number, members in ((1, PAIR), (2, ALONE))]

    after = [key_of(client, number, members, 9) for number, members in ((1, PAIR), (2, ALONE))]

    assert len({*before, *after}) == 4


def test_a_broken_group_gets_another_key_even_under_the_number_it_had() -> None:
    first, other = member(), member()
    keys = [keys_of(1, PAIR, (first, 1), (other, 1))]
    for _ in range(3):
        # Its peer may not have noticed.
        first.stamp(True)
        keys.append(keys_of(1, PAIR, (first, 1), (other, 1)))

    assert all(key == other_key for key, other_key in keys)
    assert len({key for key, _ in keys}) == 4


def test_a_new_incarnation_under_an_old_id_has_a_group_with_the_survivor_at_once() -> None:
    """Lighthouse and replica were started again between two syncs, so that number, members and step are the same."""
    survivor, lost = member(), member()
    before = keys_of(1, PAIR, (survivor, 3), (lost, 3))

    after = keys_of(1, PAIR, (survivor, 3), (member(is_new=True), 3))

    assert after[0] == after[1] != before[0] == before[1]


def test_a_member_that_was_left_behind_has_a_group_with_the_others_at_once() -> None:
    """What it was in last has the number and the members of what it is in now, as counted after a restart."""
    first, other, behind = member(), member(), member()
    trio = ("replica_0:a", "replica_1:b", "replica_2:c")
    keys_of(1, trio, (first, 3), (other, 3), (behind, 3))
    keys_of(2, PAIR, (first, 4), (other, 4))

    after = keys_of(1, trio, (first, 5), (other, 5), (behind, 4))

    assert len(set(after)) == 1


def test_a_key_is_a_positive_56_bit_integer() -> None:
    """In a signed 64-bit integer, where 0 stands for no quorum."""
    client = member()

    keys = [key_of(client, number, PAIR) for number in range(64)]

    assert all(0 < key < 2**56 for key in keys)
    assert len(set(keys)) == 64


@given(st.data())
def test_members_agree_on_the_key_and_on_rebuilding_their_group(data: st.DataObject) -> None:
    """Over any history of a Lighthouse and of three replicas that are restarted, fail in a sync or miss some."""
    clients = [member(is_new=True) for _ in range(3)]
    steps, groups = [1, 1, 1], [0, 0, 0]
    last: tuple[int, tuple[int, ...]] = (0, ())
    used: set[int] = set()
    for _ in range(data.draw(st.integers(1, 12))):
        for slot in data.draw(st.sets(st.integers(0, 2), max_size=1)):
            clients[slot], steps[slot], groups[slot] = member(is_new=True), max(steps), 0
        if data.draw(st.booleans()):
            last = (0, ())
        slots = tuple(sorted(data.draw(st.sets(st.integers(0, 2), min_size=1))))
        number = last[0] + int(slots != last[1] or any(clients[slot]._stamp for slot in slots))
        last = number, slots

        keys = keys_of(
            number, tuple(f"replica_{slot}:x" for slot in slots), *((clients[slot], steps[slot]) for slot in slots)
        )

        assert len(set(keys)) == 1
        fresh = [groups[slot] != keys[0] for slot in slots]
        # All set it up, under a key that never was, or all have it.
        assert not any(fresh) or (all(fresh) and keys[0] not in used)
        used.add(keys[0])
        newest = max(steps[slot] for slot in slots)
        commits = data.draw(st.booleans())
        has_all = all(steps[slot] == newest for slot in slots)
        for slot in slots:
            groups[slot] = keys[0]
            took_part = commits and steps[slot] == newest
            clients[slot].stamp(not (took_part and has_all))
            steps[slot] += took_part


# -- the request -------------------------------------------------------------------------------------------------------


class FakeManager:
    """torchft's Manager with requests that the test answers."""

    def __init__(self) -> None:
        self._client: Any = Lighthouse()
        self.states: list[dict[str, int]] = []
        self.requests: list[Future[None]] = []
        self.error: Any = None
        self.left = False
        self._quorum_future: Future[None] | None = None

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.states.append(state)

    def start_quorum(self, *, allow_heal: bool) -> None:
        assert not allow_heal
        if self._quorum_future is not None:
            self._quorum_future.result()
        self._quorum_future = Future()
        self.requests.append(self._quorum_future)

    def errored(self) -> Any:
        return self.error

    def shutdown(self, wait: bool) -> None:
        assert not wait
        self.left = True

    def answers(self, number: int, members: tuple[str, ...] = PAIR) -> None:
        self._client._client.will_say(number, members)
        self._client._quorum(step=1)
        self.requests[-1].set_result(None)


@pytest.fixture
def manager() -> FakeManager:
    return FakeManager()


@pytest.fixture
def quorum_request(manager: FakeManager) -> QuorumRequest:
    return QuorumRequest(manager)


def test_a_request_is_pending_until_its_quorum_is_taken(quorum_request: QuorumRequest, manager: FakeManager) -> None:
    assert (quorum_request.pending, quorum_request.is_answered, quorum_request.wait(0)) == (False, False, True)

    quorum_request.send(3)
    assert (quorum_request.pending, quorum_request.is_answered, quorum_request.wait(0)) == (True, False, False)
    manager.answers(7)
    assert (quorum_request.pending, quorum_request.is_answered, quorum_request.wait(0)) == (True, True, True)
    quorum = quorum_request.take()

    assert (quorum_request.pending, quorum_request.is_answered, quorum_request.wait(0)) == (False, False, True)
    assert (quorum.number, quorum.replica_ids) == (7, PAIR)
    assert manager.states == [{"step": 3 + COLD_START_STEP, "batches_committed": 0}]


def test_a_pending_request_is_not_asked_again_but_its_step_follows(
    quorum_request: QuorumRequest, manager: FakeManager
) -> None:
    quorum_request.send(3)
    quorum_request.send(4)

    assert len(manager.requests) == 1
    assert [state["step"] - COLD_START_STEP for state in manager.states] == [3, 4]
    manager.answers(1)
    quorum_request.take()
    quorum_request.send(5)
    assert len(manager.requests) == 2


def test_a_request_that_failed_does_not_stand_in_the_way_of_the_next(
    quorum_request: QuorumRequest, manager: FakeManager
) -> None:
    quorum_request.send(3)
    manager.requests[-1].set_exception(TimeoutError("the Lighthouse is gone"))
    assert quorum_request.is_answered

    with pytest.raises(QuorumFailed, match="did not meet: the Lighthouse is gone"):
        quorum_request.take()

    assert not quorum_request.pending
    quorum_request.send(3)
    manager.answers(2)
    assert quorum_request.take().number == 2


def test_a_group_that_could_not_be_set_up_is_no_quorum(quorum_request: QuorumRequest, manager: FakeManager) -> None:
    quorum_request.send(3)
    manager.answers(2)
    manager.error = SimpleNamespace(original_exception=ConnectionError("the store is down"))

    with pytest.raises(QuorumFailed, match="was not set up: the store is down"):
        quorum_request.take()

    assert not quorum_request.pending


def test_only_an_unbroken_group_may_stay(quorum_request: QuorumRequest, manager: FakeManager) -> None:
    commit_failures, keys = [], []
    for broken in [True, False, True, True, False]:
        quorum_request.rebuild_group(broken)
        quorum_request.send(0)
        manager.answers(1)
        keys.append(quorum_request.take().key)
        commit_failures.append(manager._client._client.asked[-1]["commit_failures"])

    assert commit_failures == [1, 0, 1, 1, 0]
    assert keys[0] == keys[1]
    assert keys[3] == keys[4]
    assert len(set(keys)) == 3


def test_a_new_incarnation_asks_for_a_new_group(quorum_request: QuorumRequest, manager: FakeManager) -> None:
    quorum_request.send(0)
    manager.answers(1)

    assert manager._client._client.asked[-1]["commit_failures"] == 1


def test_a_shutdown_does_not_wait_for_the_manager(quorum_request: QuorumRequest, manager: FakeManager) -> None:
    quorum_request.shutdown()

    assert manager.left


@pytest.fixture
def real_request() -> Iterator[QuorumRequest]:
    store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))
    with lighthouse() as address:
        group = Group(connect_s=OUTER.connect_timeout_s, timeout_s=OUTER.timeout_s)
        request = QuorumRequest(
            make_manager(
                ManagerAddress(slot=3, rank=0, ranks=1, lighthouse=address, host=HOST),
                config=OUTER,
                min_replicas=1,
                store=store,
                group=group,
            )
        )
        try:
            yield request
        finally:
            request.shutdown()
            group.abort()


def test_a_real_lighthouse_gives_a_new_key_only_after_a_broken_group(real_request: QuorumRequest) -> None:
    """With torchft's own Manager, whose inner parts the request reaches into."""
    taken = []
    for outer_step, broken in enumerate([False, False, True]):
        real_request.rebuild_group(broken)
        real_request.send(outer_step)
        assert real_request.wait(30)
        taken.append(real_request.take())

    assert [[slot_of(i) for i in quorum.replica_ids] for quorum in taken] == [[3]] * 3
    assert [quorum.rank for quorum in taken] == [0] * 3
    # The second quorum is the first one still; the third has a group of its own.
    assert taken[0] == taken[1]
    assert taken[2].number > taken[1].number
    assert taken[2].key != taken[1].key


# -- numbers for people ------------------------------------------------------------------------------------------------


def quorum_of(number: int, members: tuple[str, ...] = PAIR, group: int = 0) -> Quorum:
    """``group`` tells groups apart that have the same number and members."""
    key = hash((number, members, group)) % 2**40 + 1
    return Quorum(key=key, number=number, replica_ids=members, rank=0)


def shown(numbering: QuorumNumbering, quorum: Quorum, *others: int) -> int:
    numbering.record(quorum)
    return numbering.agree([numbering.base, *others])


def test_the_quorum_number_is_the_lighthouses_until_a_restart() -> None:
    numbering = QuorumNumbering()

    assert [shown(numbering, quorum_of(number, ALONE if number > 2 else PAIR)) for number in (1, 2, 2, 3, 7)] == [
        1,
        2,
        2,
        3,
        7,
    ]


def test_the_quorum_number_keeps_rising_after_a_lighthouse_restart() -> None:
    numbering = QuorumNumbering()

    assert [shown(numbering, quorum_of(number)) for number in (1, 5, 1, 2, 1)] == [1, 5, 6, 7, 8]


def test_replicas_that_begin_anew_together_go_on_counting() -> None:
    numbering = QuorumNumbering(42)

    assert [shown(numbering, quorum_of(number)) for number in (3, 4, 1)] == [45, 46, 47]


def test_the_same_number_with_other_members_indicates_a_restart() -> None:
    numbering = QuorumNumbering()
    shown(numbering, quorum_of(1))

    assert shown(numbering, quorum_of(1, REPLACED)) == 2


def test_the_same_number_for_another_group_indicates_a_restart() -> None:
    """As after a restart of the Lighthouse and of a replica, which has kept its id."""
    numbering, joiner = QuorumNumbering(), QuorumNumbering()
    shown(numbering, quorum_of(1))
    joiner.load(numbering.to_list())

    assert shown(numbering, quorum_of(1, group=1)) == shown(joiner, quorum_of(1, group=1)) == 2


def test_a_joiner_gets_the_same_quorum_number_as_its_peers() -> None:
    old, joiner = QuorumNumbering(), QuorumNumbering()
    for number in (4, 1, 2):
        shown(old, quorum_of(number))
    joiner.load(old.to_list())

    old.record(quorum_of(3, REPLACED))
    joiner.record(quorum_of(3, REPLACED))

    assert old.agree([old.base, joiner.base]) == joiner.agree([old.base, joiner.base]) == 7


def test_a_member_that_missed_a_restart_hears_of_it() -> None:
    knows, missed = QuorumNumbering(), QuorumNumbering()
    for number in (4, 1):
        shown(knows, quorum_of(number))
    shown(missed, quorum_of(1))

    bases = []
    for numbering in (knows, missed):
        numbering.record(quorum_of(5, REPLACED))
        bases.append(numbering.base)

    assert bases == [4, 0]
    assert [numbering.agree(bases) for numbering in (knows, missed)] == [9, 9]


@given(st.lists(st.tuples(st.sets(st.integers(0, 2), min_size=1), st.integers(1, 3), st.booleans()), max_size=15))
def test_all_members_show_the_same_number_and_it_only_grows(history: list[tuple[set[int], int, bool]]) -> None:
    """Over any history of a Lighthouse that skips numbers and is restarted, with replicas that are away for a while."""
    numberings = {slot: QuorumNumbering() for slot in range(3)}
    seen: dict[int, tuple[Quorum, int]] = {}
    number = 0
    for slots, skipped, restarted in history:
        number = (0 if restarted else number) + skipped
        quorum = quorum_of(number, tuple(f"replica_{slot}:x" for slot in sorted(slots)))
        for slot in slots:
            numberings[slot].record(quorum)
        bases = [numberings[slot].base for slot in slots]

        numbers = {numberings[slot].agree(bases) for slot in slots}

        assert len(numbers) == 1
        for slot in slots:
            before = seen.get(slot)
            if before is not None:
                looks_the_same = before[0] == quorum
                assert min(numbers) > before[1] or (looks_the_same and min(numbers) == before[1])
            seen[slot] = quorum, min(numbers)


@pytest.mark.parametrize("is_answered", [False, True])
def test_the_group_of_an_abandoned_request_is_aborted_once_it_is_set_up(is_answered: bool) -> None:
    manager, aborts = FakeManager(), []
    request = QuorumRequest(manager)
    request.send(0)
    if is_answered:
        manager.answers(1)

    request.abandon(lambda: aborts.append(request.is_answered))

    if not is_answered:
        manager.answers(1)
    assert aborts == [True]
