import threading

import pytest
import torch

from elastic_train.exchange.communicator import ExchangeError
from tests.support.peer_groups import members


@pytest.mark.parametrize("world", [1, 2, 3])
def test_collectives_give_their_results_and_count_the_bytes_sent(world: int) -> None:
    with members(world) as joined:

        def act(rank: int) -> tuple[list[float], list[list[float]], list[int], list[list[int]], list[int]]:
            peer_group, sent = joined.peer_groups[rank], []
            summed = torch.full((6,), 1.0 + rank)
            peer_group.all_reduce(summed)
            sent.append(peer_group.take_bytes())
            gathered = peer_group.all_gather(torch.tensor([float(rank), 0.5]))
            sent.append(peer_group.take_bytes())
            mixed = peer_group.all_to_all(torch.arange(2 * world, dtype=torch.uint8) + 10 * rank)
            sent.append(peer_group.take_bytes())
            rows = peer_group.gather_ints([rank, -(2**63), 2**63 - 1])
            sent.append(peer_group.take_bytes())
            return summed.tolist(), [part.tolist() for part in gathered], mixed.tolist(), rows, sent

        results = joined.each(act)

    others = world - 1
    for rank, (summed, gathered, mixed, rows, sent) in enumerate(results):
        assert summed == [world * (world + 1) / 2] * 6
        assert gathered == [[float(peer), 0.5] for peer in range(world)]
        assert mixed == [2 * rank + 10 * peer + i for peer in range(world) for i in (0, 1)]
        assert rows == [[peer, -(2**63), 2**63 - 1] for peer in range(world)]
        assert sent == [2 * 24 * others // world, 8 * others, 2 * others, 24 * others]


def test_collectives_write_into_the_given_tensors() -> None:
    with members(2) as joined:

        def act(rank: int) -> bool:
            peer_group = joined.peer_groups[rank]
            out = torch.zeros(2, 3)
            parts = peer_group.all_gather(torch.full((3,), float(rank)), out=out)
            received = torch.zeros(2)
            same = peer_group.all_to_all(torch.full((2,), float(rank)), out=received)
            assert out.tolist() == [[0.0] * 3, [1.0] * 3]
            assert received.tolist() == [0.0, 1.0]
            return same is received and [part.data_ptr() for part in parts] == [row.data_ptr() for row in out]

        assert joined.each(act) == [True, True]


def test_the_callback_runs_before_every_operation() -> None:
    with members(1) as joined:
        peer_group, calls = joined.peer_groups[0], []
        peer_group._on_operation = lambda: calls.append(peer_group.take_bytes())
        peer_group.all_reduce(torch.ones(1))
        peer_group.gather_ints([1])
        peer_group.all_to_all(torch.ones(1))

    assert calls == [0, 0, 0]


def test_an_abort_frees_the_waiting_members() -> None:
    waits = threading.Event()
    with members(3) as joined:

        def act(rank: int) -> str:
            peer_group = joined.peer_groups[rank]
            if rank == 2:
                waits.wait()
                peer_group.abort()
                return "gone"
            peer_group._on_operation = waits.set
            with pytest.raises(ExchangeError, match=f"all-reduce of rank {rank} of 3"):
                peer_group.all_reduce(torch.ones(1000))
            peer_group.abort()
            return "freed"

        assert joined.each(act) == ["freed", "freed", "gone"]


def test_a_silent_peer_is_given_up_after_the_timeout() -> None:
    with members(2, timeout_s=0.2) as joined, pytest.raises(ExchangeError, match="all-to-all of rank 0 of 2"):
        joined.peer_groups[0].all_to_all(torch.ones(2))


def test_a_group_that_was_given_up_fails_every_operation() -> None:
    with members(1) as joined:
        peer_group = joined.peer_groups[0]
        peer_group.abort()
        for act in (lambda: peer_group.all_reduce(torch.ones(1)), lambda: peer_group.gather_ints([1])):
            with pytest.raises(ExchangeError):
                act()


def test_buffers_stay_until_an_operation_fails():
    with members(1) as joined:
        peer_group = joined.peer_groups[0]
        first = peer_group.buffer("bucket", 8, torch.float32)
        peer_group.all_reduce(first)
        assert peer_group.buffer("bucket", 4, torch.float32).data_ptr() == first.data_ptr()
        peer_group.abort()
        with pytest.raises(ExchangeError):
            peer_group.all_reduce(first)
        assert peer_group.buffer("bucket", 8, torch.float32).data_ptr() != first.data_ptr()
