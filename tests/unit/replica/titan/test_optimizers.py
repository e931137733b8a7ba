"""The inner optimizers against torch's own, and which parameters each trains and decays."""

import copy
from pathlib import Path

import pytest
import torch
from torch import nn

from elastic_train.config import OptimizerConfig, OrchestratorConfig, RunConfig, TrainingConfig
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.model.schema import ModelConfig
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.titan.muon import Muon
from elastic_train.replica.titan.optimizers import InnerOptimizers
from elastic_train.replica.titan.translate import translate
from elastic_train.tools.planning.memory import memory_of

MODELS = [("llama3", "tiny"), ("qwen3", "tiny"), ("qwen3", "tiny_moe"), ("deepseek_v3", "tiny"), ("gpt_oss", "tiny")]
each_model = pytest.mark.parametrize(("family", "flavor"), MODELS)


@torch.no_grad()
def build(family="llama3", flavor="tiny"):
    torch.manual_seed(0)
    model = model_spec(FLAVORS[family][flavor]).model.build()
    model.init_weights()
    for parameter in model.parameters():
        parameter.normal_(std=0.1)
    return model


def optimizers_of(*parts, **settings):
    return InnerOptimizers.Config(settings=OptimizerConfig(**settings)).build(model_parts=list(parts))


def step(optimizers, model, gradient=torch.randn_like):
    for parameter in model.parameters():
        parameter.grad = gradient(parameter)
    optimizers.step()


def unfused(model):
    """The weights as a plain model has them: queries, keys, values, and every expert's projections by themselves."""
    weights = {}
    # The state dict splits the fused attention.
    for name, tensor in model.state_dict().items():
        if tensor.dim() == 3:
            projections = (tensor[:, ::2], tensor[:, 1::2]) if "mlp1" in name else (tensor,)
            weights |= {
                f"{name}.{i}.{j}": matrix for i, stack in enumerate(projections) for j, matrix in enumerate(stack)
            }
        elif "expert_bias" not in name and not (name == "lm_head.weight" and model.enable_weight_tying):
            weights[name] = tensor
    return {name: tensor.clone() for name, tensor in weights.items()}


@each_model
def test_muon_is_torchs_for_the_layers_matrices_and_adamw_for_the_rest(family, flavor):
    model, gradients = build(family, flavor), build(family, flavor)
    ours = optimizers_of(model, name="Muon", lr=0.01, weight_decay=2.0, beta1=0.8, beta2=0.9)
    before = unfused(model)
    plain = {name: nn.Parameter(tensor.clone()) for name, tensor in before.items()}
    hidden = [name for name, p in plain.items() if name.startswith("layers") and p.dim() == 2 and "bias" not in name]
    theirs = [
        torch.optim.Muon([plain[name] for name in hidden], lr=0.01, weight_decay=2.0, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW([plain[name] for name in plain if name not in hidden], 0.01, (0.8, 0.9), weight_decay=2.0),
    ]

    for _ in range(3):
        for parameter, gradient in zip(model.parameters(), gradients.parameters(), strict=True):
            parameter.grad = gradient.data.normal_().clone()
        for name, gradient in unfused(gradients).items():
            plain[name].grad = gradient
        for optimizer in (ours, *theirs):
            optimizer.step()

    errors = {
        name: float((tensor - plain[name].data).norm() / (plain[name].data - before[name]).norm())
        for name, tensor in unfused(model).items()
    }
    # The iteration computes in bfloat16.
    assert {name: error for name, error in errors.items() if error > (0.01 if name in hidden else 1e-5)} == {}


def test_muon_leaves_a_matrix_without_gradient_alone():
    model = build()
    before = copy.deepcopy(model.state_dict())

    step(optimizers_of(model, name="Muon", weight_decay=0.0), model, torch.zeros_like)

    torch.testing.assert_close(model.state_dict(), before, atol=0, rtol=0)


@each_model
def test_the_dry_run_counts_the_moments_that_muon_has(family, flavor):
    model = build(family, flavor)
    optimizers = optimizers_of(model, name="Muon")
    step(optimizers, model)
    held = [
        tensor
        for optimizer in optimizers
        for state in optimizer.state.values()
        for tensor in state.values()
        if tensor.dim()
    ]
    config = RunConfig(
        model=ModelConfig(name=family, flavor=flavor),
        optimizer=OptimizerConfig(name="Muon"),
        orchestrator=OrchestratorConfig(procs_per_replica=1),
    )

    [item] = [item for item in memory_of(config).device if item.name == "optimizer state"]

    assert item.size == sum(tensor.nbytes for tensor in held)


@each_model
@pytest.mark.parametrize("name", ["Adam", "AdamW", "Muon"])
@pytest.mark.parametrize("decays_all", [True, False])
def test_weight_decay_spares_norms_biases_and_embeddings_if_asked(family, flavor, name, decays_all):
    model = build(family, flavor)
    before = copy.deepcopy(dict(model.named_parameters()))

    step(optimizers_of(model, name=name, decay_norms_and_embeddings=decays_all), model, torch.zeros_like)

    spared = {key for key, parameter in model.named_parameters() if torch.equal(parameter, before[key])}
    exempt = {key for key in before if any(word in key for word in ("norm", "bias", "sinks", "tok_embeddings"))}
    assert spared == (set() if decays_all else exempt)


@pytest.mark.parametrize("name", ["AdamW", "Muon"])
def test_a_checkpoint_names_the_same_moments_whatever_decays(name):
    def names(decays_all):
        state = optimizers_of(build(), name=name, decay_norms_and_embeddings=decays_all).state_dict()
        return {key for key in state if key.startswith("state.")}

    assert names(True) == names(False)


def test_a_pipeline_stage_may_lack_any_kind_of_parameter():
    model = build()
    stages = [nn.ModuleDict({name: getattr(model, name)}) for name in ("tok_embeddings", "layers", "norm", "lm_head")]

    optimizers = optimizers_of(*stages, name="Muon", decay_norms_and_embeddings=False)

    adamw = torch.optim.AdamW
    assert [type(optimizer) for optimizer in optimizers] == [adamw, adamw, Muon, adamw, adamw]
    assert [group["weight_decay"] for optimizer in optimizers for group in optimizer.param_groups] == [
        0,
        0,
        0.1,
        0,
        0.1,
    ]


@pytest.mark.parametrize(
    ("dtype", "rounding", "differ"), [("float32", True, False), ("bfloat16", False, False), ("bfloat16", None, True)]
)
def test_replicas_round_bfloat16_each_in_its_own_way(dtype, rounding, differ):
    config = RunConfig(
        model=ModelConfig(flavor="tiny", hf_assets_path="/assets"),
        optimizer=OptimizerConfig(stochastic_rounding=rounding),
        training=TrainingConfig(dtype=dtype),
    )

    models = [nn.RMSNorm(256, dtype=getattr(torch, dtype)) for _ in range(2)]

    for slot, model in enumerate(models):
        optimizers = translate(config, slot=slot, run_dir=Path("/run")).optimizer.build(model_parts=[model])
        step(optimizers, model, torch.ones_like)

    assert torch.equal(models[0].weight, models[1].weight) != differ


def regrouped(groups, lr):
    return torch.optim.AdamW([parameter for group in groups for parameter in group["params"]][::-1], lr=lr)


def test_the_state_of_an_optimizer_with_groups_of_its_own_is_stored_by_name():
    model = build()
    optimizers = optimizers_of(model, name=f"{__name__}:regrouped")
    step(optimizers, model)

    stored, (optimizer,) = optimizers.state_dict(), optimizers

    assert torch.equal(stored["state.norm.weight.exp_avg"], optimizer.state[model.norm.weight]["exp_avg"])
