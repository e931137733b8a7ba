import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.host_kernels import KEYS, ROW, ROW_KEY_FACTORS
from elastic_train.peer_ckpt import tensor_hash
from elastic_train.peer_ckpt.tensor_hash import hash_sum, sum_on_device


def signed(number):
    return (number + 2**63) % 2**64 - 2**63


def by_definition(words, start):
    """With Python's integers."""
    total = 0
    for offset, word in enumerate(words.tolist(), start):
        key = offset // ROW + 1
        for factor in ROW_KEY_FACTORS:
            key = signed(key * factor)
            key ^= key >> 32
        total += word * int(KEYS[offset % ROW]) * (key | 1)
    return signed(total)


def words_of(numel, seed=0):
    return torch.randint(-(2**31), 2**31, (numel,), generator=torch.Generator().manual_seed(seed)).int()


@given(st.integers(0, 2 * ROW + 9), st.integers(0, 2**40), st.integers(0, 99))
def test_the_kernel_and_torch_compute_the_definition(numel, start, seed):
    words = words_of(numel, seed)
    assert int(hash_sum(words, start)) == int(sum_on_device(words, start)) == by_definition(words, start)


def test_pieces_and_threads_add_up_to_the_whole(monkeypatch):
    monkeypatch.setattr(tensor_hash, "_AT_ONCE", 300_001)
    words = words_of(1_000_003)
    pieces = sum(int(hash_sum(words[at : at + 70_001], at)) for at in range(0, len(words), 70_001))
    assert signed(pieces) == int(hash_sum(words)) == int(sum_on_device(words, 0))


def test_flipped_bits_and_swapped_numbers_change_the_hash():
    values = torch.randn(3 * ROW + 5, generator=torch.Generator().manual_seed(0))
    changed = [values.clone() for _ in range(6)]
    changed[0].view(torch.int32)[-1] ^= 1
    changed[1][:2].neg_()
    changed[2][[0, 1]] = values[[1, 0]]
    changed[3][[0, ROW]] = values[[ROW, 0]]
    changed[4][: 2 * ROW] = values[: 2 * ROW].roll(ROW)
    changed[5].neg_()
    assert len({int(hash_sum(tensor)) for tensor in (values, *changed)}) == 7


def test_a_single_number_may_have_any_stride():
    assert hash_sum(torch.ones(4)[::4]) == hash_sum(torch.ones(1))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.uint8, torch.float64])
@pytest.mark.parametrize("numel", [1, 6, 7])
def test_a_view_of_any_type_and_offset_has_the_hash_of_its_copy(dtype, numel):
    view = torch.arange(1, 10).to(dtype)[1 : 1 + numel]
    before = int(hash_sum(view))
    assert before == int(hash_sum(view.clone()))
    view[-1] += 1
    assert int(hash_sum(view)) != before
