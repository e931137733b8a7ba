"""The outer state by parameter and flat: one is the other, in any number of fragments."""

import pytest
import torch
from torch import nn

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from elastic_train.diloco.updates.outer_state import flatten, split
from elastic_train.replica.checkpoint.content import (
    OuterContent,
    by_parameter,
    copy_into_flat,
    fill_fragments,
    like_parameters,
)


class Model(nn.Module):
    """Four layers, and something around them."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(7, 3)
        self.layers = nn.ModuleDict({str(number): nn.Linear(3, 3) for number in range(4)})
        self.scale = nn.Parameter(torch.randn(()))


def flats(model: Model, fragments: int) -> dict[str, torch.Tensor]:
    outer_states = flatten(split([model], fragments), device=torch.device("cpu"), pin_memory=False)
    return {str(index): fragment.committed.anchor for index, fragment in enumerate(outer_states)}


@pytest.mark.parametrize("fragments", [1, 2, 4])
def test_flat_anchor_splits_into_the_named_parameters(fragments: int) -> None:
    model = Model()

    named = by_parameter([model], fragments, flats(model, fragments))

    assert named.keys() == dict(model.named_parameters()).keys()
    assert all(torch.equal(named[name], parameter) for name, parameter in model.named_parameters())


@pytest.mark.parametrize(("written", "read"), [(1, 4), (4, 2), (2, 1)])
def test_outer_state_loads_into_another_number_of_fragments(written: int, read: int) -> None:
    source, target = Model(), Model()
    into = flats(target, read)

    copy_into_flat([target], read, by_parameter([source], written, flats(source, written)), into)

    assert all(torch.equal(into[index], flat) for index, flat in flats(source, read).items())


def test_names_are_those_of_a_checkpoint_and_numbers_are_float32() -> None:
    model = nn.ModuleDict({"_checkpoint_wrapped_module": nn.Linear(2, 2, dtype=torch.bfloat16)})

    named = like_parameters([model])

    assert sorted(named) == ["bias", "weight"]
    assert {tensor.dtype for tensor in named.values()} == {torch.float32}


@pytest.mark.parametrize("fragments", [1, 2])
def test_a_replica_that_resumes_from_an_anchor_starts_at_it(fragments: int) -> None:
    source, target = Model(), Model()
    anchor = by_parameter([source], fragments, flats(source, fragments))
    momentum = {name: torch.full_like(tensor, 2.0) for name, tensor in anchor.items()}
    filled = flatten(split([target], fragments), device=torch.device("cpu"), pin_memory=False)

    fill_fragments(filled, [target], OuterContent(momentum=momentum, anchor=anchor, recent=None))  # type: ignore[arg-type]

    wanted = flats(source, fragments)
    assert all(torch.equal(f.committed.anchor, wanted[str(index)]) for index, f in enumerate(filled))
    assert all(bool((f.committed.momentum == 2.0).all()) for f in filled)


def test_freezing_moves_no_parameter_to_another_fragment() -> None:
    model = Model()
    before = [[*map(id, fragment.parameters())] for fragment in split([model], 3)]

    model.requires_grad_(False).layers["0"].requires_grad_(True)

    assert [[*map(id, fragment.parameters())] for fragment in split([model], 3)] == before
    assert [flat.numel() for flat in flats(model, 3).values()] == [12, 0, 0]
    assert [*by_parameter([model], 3, flats(model, 3))] == ["layers.0.weight", "layers.0.bias"]
