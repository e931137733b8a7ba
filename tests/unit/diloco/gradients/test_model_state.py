"""A state travels in pieces that cover it once, and its hash sees weights, buffers and moments."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from elastic_train.diloco.gradients.model_state import PARTS, ModelState, Piece
from elastic_train.tensors.shards import StateMismatch


def trained_state(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, 50), nn.Linear(50, 2), nn.Linear(2, 2))
    model.register_buffer("bias_of_experts", torch.rand(3))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.rand(3)).sum().backward()
    optimizer.step()
    return ModelState([model], [optimizer])


@given(st.sets(st.integers(1, PARTS - 1), max_size=5))
def test_any_pieces_carry_the_whole_state_once(cuts):
    donor, joiner, ends = trained_state(0), trained_state(1), [0, *sorted(cuts), PARTS]
    pieces = list(map(Piece, ends, ends[1:]))

    for piece in pieces:
        joiner.load(piece, donor.tensors(piece))

    assert sorted(name for piece in pieces for name in donor.tensors(piece)) == sorted(donor.tensors())
    assert joiner.hash() == donor.hash()


@pytest.mark.parametrize("name", ["0", "5", "0.bias_of_experts", "2:exp_avg_sq", "1:step"])
def test_the_hash_sees_each_kind_of_tensor(name):
    state = trained_state(0)
    before = state.hash()
    state.tensors()[name].view(-1)[0] += 1
    assert state.hash() != before


@pytest.mark.parametrize(("value", "largest"), [(-1e4, 1e4), (math.nan, math.inf), (-math.inf, math.inf)])
def test_the_largest_weight_is_infinite_if_one_is_not_finite(value, largest):
    state = trained_state(0)
    state.weights()["2"].view(-1)[3] = value
    assert state.largest_weight() == largest


def test_tensors_of_another_piece_are_refused():
    state, piece = trained_state(0), Piece(0, 1)
    with pytest.raises(StateMismatch):
        state.load(piece, state.tensors(piece) | {"3:exp_avg": torch.zeros(2)})


@given(st.one_of(st.text(), st.from_regex(r"piece_\d{1,5}_\d{1,5}", fullmatch=True)))
def test_fuzz_a_section_is_one_valid_piece_or_none(section):
    piece = Piece.of_section(section)
    assert piece is None or (piece.section == section and 0 <= piece.start < piece.stop <= PARTS)
