import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.host_kernels import KEYS, ROW, ROW_KEY_FACTORS
from elastic_train.tensors import hashes
from elastic_train.tensors.hashes import combine_hashes, hash_sum, hash_tensors, sum_on_device, sums_on_device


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
    monkeypatch.setattr(hashes, "_AT_ONCE", 147 * ROW)
    words = words_of(1_000_003)
    pieces = sum(int(hash_sum(words[at : at + 70_001], at)) for at in range(0, len(words), 70_001))
    assert signed(pieces) == int(hash_sum(words)) == int(sum_on_device(words, 0))


@given(st.lists(st.integers(0, 5 * ROW), min_size=1, max_size=6), st.integers(1, 4))
def test_tensors_that_are_hashed_together_keep_their_own_sums(sizes, rows_at_once):
    tensors = [words_of(size, seed) for seed, size in enumerate(sizes)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hashes, "_AT_ONCE", rows_at_once * ROW)
        assert list(map(int, sums_on_device(tensors))) == [int(hash_sum(words)) for words in tensors]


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


TENSORS = st.dictionaries(
    st.text("abc.", min_size=1, max_size=4),
    st.tuples(
        st.lists(st.integers(-(2**63), 2**63 - 1), min_size=1, max_size=3),
        st.sampled_from([torch.float32, torch.bfloat16, torch.int64, torch.uint8]),
    ).map(lambda drawn: torch.tensor(drawn[0]).view(drawn[1])),
    min_size=1,
    max_size=3,
)


@given(tensors=TENSORS, data=st.data())
def test_every_bit_counts_in_the_hash(tensors: dict[str, torch.Tensor], data: st.DataObject) -> None:
    before = hash_tensors(tensors)
    name = data.draw(st.sampled_from(sorted(tensors)))
    content = tensors[name].view(torch.uint8)
    offset = data.draw(st.integers(0, content.numel() - 1))

    content[offset] ^= 1 << data.draw(st.integers(0, 7))

    assert hash_tensors(tensors) != before


@given(TENSORS)
def test_the_hash_depends_on_content_alone(tensors: dict[str, torch.Tensor]) -> None:
    again = {name: tensors[name].clone() for name in reversed(tensors)}

    assert hash_tensors(again) == hash_tensors(tensors)
    assert -(2**63) <= hash_tensors(tensors) < 2**63


def test_the_hash_knows_names_and_strides() -> None:
    matrix = torch.arange(6.0).reshape(2, 3)

    assert hash_tensors({"a": matrix}) != hash_tensors({"b": matrix})
    assert hash_tensors({"a": matrix.T}) == hash_tensors({"a": matrix.T.contiguous()})
    assert hash_tensors({"a": matrix.T}) != hash_tensors({"a": matrix})


def test_scalars_and_empty_shards_have_hashes() -> None:
    """A rank's part of a parameter with fewer rows than there are ranks is empty."""
    assert hash_tensors({"a": torch.tensor(1.0)}) != hash_tensors({"a": torch.tensor(2.0)})
    assert hash_tensors({"a": torch.empty(0, 4)}) != hash_tensors({})


HASHES = st.integers(-(2**63), 2**63 - 1)


@given(st.lists(HASHES, min_size=2, max_size=8, unique=True))
def test_a_replicas_hash_depends_on_the_order_of_its_ranks(rank_hashes: list[int]) -> None:
    assert combine_hashes(rank_hashes) != combine_hashes(rank_hashes[::-1])
    assert combine_hashes(rank_hashes) == combine_hashes(tuple(rank_hashes))
    assert combine_hashes(rank_hashes) != combine_hashes(rank_hashes[:-1])
