"""Padding is found exactly, and a built-in model's experts count the same with it as without."""

from dataclasses import replace

import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from elastic_train.config.model.flavors import FLAVORS
from elastic_train.data.shards.packing import _padded_sample
from elastic_train.replica.titan.models import draw_by_position, model_spec
from elastic_train.replica.titan.padding import count_without_padding, padding_in


@pytest.mark.parametrize(
    ("tokens", "labels", "positions"),
    [
        ([], [], []),
        ([5, 6, 7], [-100, 7, 8], [0, 1, 2]),
        ([5, 6, 0, 0], [6, 0, -100, -100], [0, 1, 2, 3]),
        ([5, 0, 0, 7, 8], [6, -100, -100, 8, 9], [0, 0, 1, 2, 3]),
        ([5, 6, 0, 0, 0, 0], [6, 7, 0, 0, 0, 0], [0, 1, 0, 1, 2, 3]),
    ],
    ids=["nothing", "a prompt", "zeros after the answer", "zeros in a prompt", "zeros as text"],
)
def test_padding_is_what_the_loader_adds(tokens: list[int], labels: list[int], positions: list[int]) -> None:
    inputs, all_labels = _padded_sample([*tokens], [*labels], [*positions], 6)

    found = padding_in(inputs["input"][None], inputs["positions"][None], all_labels[None])

    assert found[0].tolist() == [index >= len(tokens) for index in range(6)]


@pytest.mark.parametrize(("family", "flavor"), [("qwen3", "tiny_moe"), ("deepseek_v3", "tiny"), ("gpt_oss", "tiny")])
@pytest.mark.parametrize("recomputes", [False, True])
def test_experts_count_what_torchtitans_count_without_the_padding(family: str, flavor: str, recomputes: bool) -> None:
    plain, ours = (model_spec(replace(FLAVORS[family][flavor], positions=64)).model.build() for _ in range(2))
    for model in (plain, ours):
        draw_by_position(model, 0)
        model.init_weights()
        if recomputes:
            model.layers.update({name: checkpoint_wrapper(layer) for name, layer in model.layers.items()})
    count_without_padding(ours)
    tokens, positions = torch.randint(2048, (2, 16), generator=torch.Generator().manual_seed(0)), torch.arange(16)

    # As in a pipeline, both micro-batches go forward before the first goes backward.
    outputs = []
    for length in (5, 11):
        is_padding = (positions >= length).expand(2, -1)
        outputs += [plain(tokens[:, :length]), ours(tokens.masked_fill(is_padding, 0), is_padding=is_padding)]
    for output in outputs:
        output.sum().backward()

    expected, found = (
        [counts.tolist() for name, counts in model.named_buffers() if "tokens_per_expert" in name]
        for model in (plain, ours)
    )
    assert found == expected
    assert sum(found[0]) > 0
