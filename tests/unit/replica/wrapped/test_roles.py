"""Muon and weight decay treat a wrapped model's parameters by what it does with them."""

import json
from pathlib import Path

import pytest
import torch
from torch import nn

from elastic_train.config import ModelConfig, load_config
from elastic_train.replica.titan.muon import Muon
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.wrapped.model import wrapped_spec
from elastic_train.replica.wrapped.roles import Role, roles_of
from tests.support.published_models import SIZES


def in_a_row(vocab_size: int) -> nn.Module:
    """Its output layer is among its layers, and a hidden matrix has that layer's shape."""
    hidden = (nn.Linear(4, vocab_size, bias=False), nn.Linear(vocab_size, 4, bias=False))
    return nn.Sequential(nn.Embedding(vocab_size, 4), *hidden, nn.Linear(4, vocab_size))


class Unusual(nn.Module):
    """Neither the order nor the names of its parts say what they are, and it takes only one length."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.a = nn.Parameter(torch.randn(4, vocab_size + 8))
        self.b = nn.Parameter(torch.randn(vocab_size, 4))
        self.c = nn.Parameter(torch.randn(1, 16, 4))
        self.d = nn.LayerNorm((2, 2), bias=False)
        self.e = nn.GRU(4, 4, bias=False, batch_first=True)
        self.f = nn.Conv1d(4, 4, 1, bias=False)
        self.g = nn.Parameter(torch.randn(3, 4, 4))
        self.h = nn.ModuleList(nn.Linear(4, 4, bias=False) for _ in range(2))
        self.bias_mixer = nn.Parameter(torch.randn(4, 4))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        hidden = self.b[tokens] + self.c
        hidden = self.e(self.d(hidden.unflatten(-1, (2, 2))).flatten(-2))[0]
        hidden = self.f(hidden.mT).mT @ nn.functional.normalize(self.bias_mixer)
        hidden = (hidden[..., None, :] @ self.g[tokens % 3])[..., 0, :]
        routed = torch.zeros_like(hidden)
        for number, expert in enumerate(self.h):
            if (is_chosen := tokens % 2 == number).any():
                routed[is_chosen] = expert(hidden[is_chosen])
        return (routed @ self.a)[..., :-8].tanh()


class NeedingValues(nn.Sequential):
    def __init__(self, vocab_size: int) -> None:
        super().__init__(nn.Embedding(vocab_size, 4), nn.Linear(4, 4, bias=False), nn.Linear(4, vocab_size, bias=False))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return super().forward(torch.tensor(tokens.tolist()))


def by_role(model: ModelConfig) -> dict[Role, list[str]]:
    roles = roles_of(model, 16)
    return {role: names for role in Role if (names := [name for name in roles if roles[name] is role])}


def test_roles_follow_the_uses() -> None:
    assert by_role(ModelConfig(name=f"{__name__}:Unusual", vocab_size=32)) == {
        Role.VECTOR: ["c", "d.weight"],
        Role.HIDDEN: ["g", "bias_mixer", "e.weight_ih_l0", "e.weight_hh_l0", "h.0.weight", "h.1.weight"],
        Role.KERNEL: ["f.weight"],
        Role.OUTPUT: ["a"],
        Role.EMBEDDING: ["b"],
    }


def test_types_and_shapes_decide_if_a_pass_needs_values() -> None:
    assert by_role(ModelConfig(name=f"{__name__}:NeedingValues", vocab_size=32)) == {
        Role.HIDDEN: ["1.weight"],
        Role.OUTPUT: ["2.weight"],
        Role.EMBEDDING: ["0.weight"],
    }


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("mixtral", {"lm_head.weight": Role.OUTPUT, "model.layers.1.mlp.experts.down_proj": Role.HIDDEN}),
        ("gpt2", {"transformer.wte.weight": Role.EMBEDDING, "transformer.h.1.mlp.c_proj.weight": Role.HIDDEN}),
        ("mamba", {"backbone.layers.0.mixer.A_log": Role.VECTOR, "backbone.layers.0.mixer.conv1d.weight": Role.KERNEL}),
    ],
)
def test_roles_in_models_of_transformers(kind: str, expected: dict[str, Role]) -> None:
    roles = roles_of(ModelConfig(name="transformers", hf_config=json.dumps({"model_type": kind, **SIZES})), 16)
    assert {name: roles[name] for name in expected} == expected


@pytest.mark.parametrize(("roles_by_place", "of_muon"), [(False, "12"), (True, "123")])
def test_muon_has_the_output_layer_only_in_a_run_that_began_so(roles_by_place: bool, of_muon: str, tmp_path: Path):
    flags = {"model.name": f"{__name__}:in_a_row", "optimizer.name": "Muon", "training.seq_len": "16"}
    config = load_config(Path("/dev/null"), flags, {}).config
    trainer = translate(config, slot=0, run_dir=tmp_path, roles_by_place=roles_by_place)

    _, muon = trainer.optimizer.build(model_parts=[trainer.model_spec.model.build()])

    assert isinstance(muon, Muon)
    assert muon.param_groups[0]["param_names"] == [f"module.{number}.weight" for number in of_muon]


@pytest.mark.parametrize(("roles_by_place", "prefix"), [(False, "module.text."), (True, "module.vision.")])
def test_a_run_that_began_with_the_larger_vision_layers_keeps_them(roles_by_place, prefix, monkeypatch):
    module = nn.Module()
    module.vision = nn.ModuleList([nn.Linear(8, 8)]).requires_grad_(False)
    module.text = nn.ModuleList([nn.Linear(2, 2)])
    monkeypatch.setattr("elastic_train.replica.wrapped.model.empty_module", lambda _: module)
    for name in ("separates_documents", "mask_only_the_balance", "needs_autocast"):
        monkeypatch.setattr(f"elastic_train.replica.wrapped.model.{name}", lambda _: False)

    spec = wrapped_spec(ModelConfig(name="transformers", vocab_size=2), seed=0, roles_by_place=roles_by_place)

    assert spec.model.build().layers_prefix == prefix
