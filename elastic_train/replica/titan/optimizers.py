"""Builds the inner optimizers: which of them trains each parameter, and which parameters decay.

torchtitan's own groups are patterns of names that must each match in every pipeline stage, and its optimizers are a
closed list.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import nn
from torchtitan.components.optimizer import OptimizersContainer
from torchtitan.models.common.attention import FusedQKVLinear
from torchtitan.models.gpt_oss.moe import GptOssGroupedExperts

from elastic_train.config import OptimizerConfig
from elastic_train.config.section import is_function
from elastic_train.diloco.model_tensors import MODULE, canonical_fqn
from elastic_train.replica.own_code.functions import import_function
from elastic_train.replica.own_code.optimizer_numbers import carry_numbers
from elastic_train.replica.titan.muon import Muon
from elastic_train.replica.titan.rounding import RoundingAdam
from elastic_train.replica.wrapped.model import WrappedModel
from elastic_train.replica.wrapped.roles import Role, roles_of
from elastic_train.tensors.whole_matrices import Fusion

Parameters = dict[str, nn.Parameter]


class InnerOptimizers(OptimizersContainer):
    """For each pipeline stage of a rank an Adam, an AdamW or the user's optimizer, and Muon if it is chosen."""

    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        settings: OptimizerConfig
        """With ``stochastic_rounding`` true only if the parameters are bfloat16."""
        rounding_seed: int = 0
        seq_len: int = 1
        roles_by_place: bool = False
        """Treat a wrapped model as a built-in one, as the run did that this one resumes."""

    def __init__(self, config: Config, *, model_parts: list[nn.Module]) -> None:
        self.model_parts = model_parts
        self._stages = [_Stage(config, part) for part in model_parts]
        self.optimizers = [optimizer for stage in self._stages for optimizer in _optimizers(config, stage)]
        torch.optim.Optimizer.__init__(self, [p for part in model_parts for p in part.parameters()], {})

    def matrices(self) -> dict[torch.Tensor, Fusion]:
        """Return the trained matrices of the layers, which are those that Muon would train."""
        return {p: stage.fusions.get(name, (1,)) for stage in self._stages for name, p in stage.matrices.items()}


class _Stage:
    """The trained parameters of a pipeline stage. Finding the roles of a wrapped model's takes a pass."""

    def __init__(self, config: InnerOptimizers.Config, part: nn.Module) -> None:
        self._config = config
        self._part = part
        self.parameters = {canonical_fqn(name): p for name, p in part.named_parameters() if p.requires_grad}
        self.fusions = dict(_fusions(part))

    @cached_property
    def roles(self) -> dict[str, Role]:
        return _roles(self._config, self._part, self.parameters)

    @property
    def matrices(self) -> Parameters:
        return {name: p for name, p in self.parameters.items() if self.roles[name] is Role.HIDDEN and p.dim() <= 3}


def _optimizers(config: InnerOptimizers.Config, stage: _Stage) -> Iterator[torch.optim.Optimizer]:
    settings = config.settings
    matrices = stage.matrices if settings.name == "Muon" else {}
    if others := {name: p for name, p in stage.parameters.items() if name not in matrices}:
        decaying = {
            name: p
            for name, p in others.items()
            if settings.decay_norms_and_embeddings or stage.roles[name] not in (Role.VECTOR, Role.EMBEDDING)
        }
        exempt = {name: p for name, p in others.items() if name not in decaying}
        groups = [_group(decaying) | {"weight_decay": settings.weight_decay}, _group(exempt) | {"weight_decay": 0.0}]
        groups = [group for group in groups if group["params"]]
        if is_function(settings.name):
            yield _own_optimizer(settings, groups)
        else:
            yield _adam(config, groups)
    if matrices:
        yield Muon(
            [_group(matrices)],
            lr=settings.lr,
            weight_decay=settings.weight_decay,
            fusions=stage.fusions,
            rounding_seed=config.rounding_seed if settings.stochastic_rounding else None,
        )


def _own_optimizer(settings: OptimizerConfig, groups: list[dict[str, Any]]) -> torch.optim.Optimizer:
    names = {id(p): name for group in groups for name, p in zip(group["param_names"], group["params"], strict=True)}
    optimizer: torch.optim.Optimizer = import_function("optimizer.name", settings.name)(groups, lr=settings.lr)
    # The function may make groups of its own, and checkpoints store the state by name.
    for group in optimizer.param_groups:
        group["param_names"] = [names[id(parameter)] for parameter in group["params"]]
    carry_numbers(optimizer)
    return optimizer


def _adam(config: InnerOptimizers.Config, groups: list[dict[str, Any]]) -> torch.optim.Optimizer:
    settings = config.settings
    options: dict[str, Any] = {
        "lr": settings.lr,
        "betas": (settings.beta1, settings.beta2),
        "eps": settings.eps,
        "weight_decay": settings.weight_decay,
        "fused": settings.implementation == "fused",
        "foreach": settings.implementation == "foreach",
    }
    is_decoupled = settings.name != "Adam"
    if settings.stochastic_rounding:
        return RoundingAdam(groups, seed=config.rounding_seed, decoupled_weight_decay=is_decoupled, **options)
    return (torch.optim.AdamW if is_decoupled else torch.optim.Adam)(groups, **options)


def _group(parameters: Parameters) -> dict[str, Any]:
    """Checkpoints store the moments under these names, so they load into any grouping."""
    return {"params": list(parameters.values()), "param_names": list(parameters)}


def _roles(config: InnerOptimizers.Config, part: nn.Module, parameters: Parameters) -> dict[str, Role]:
    """Return the parameters' roles. Those of a built-in model are known by their names."""
    if isinstance(part, WrappedModel) and not config.roles_by_place:
        return {MODULE + name: role for name, role in roles_of(part.config.settings, config.seq_len).items()}
    layers = part.layers_prefix if isinstance(part, WrappedModel) else "layers."
    embeddings = {id(module.weight) for module in part.modules() if isinstance(module, nn.Embedding)}

    def role(name: str, parameter: nn.Parameter) -> Role:
        if id(parameter) in embeddings:
            return Role.EMBEDDING
        # The biases of experts have two dimensions too.
        if parameter.dim() < 2 or "bias" in name.rpartition(".")[2]:
            return Role.VECTOR
        return Role.HIDDEN if name.startswith(layers) else Role.OUTPUT

    return {name: role(name, parameter) for name, parameter in parameters.items()}


def _fusions(part: nn.Module) -> Iterator[tuple[str, Fusion]]:
    for path, module in part.named_modules():
        if isinstance(module, FusedQKVLinear):
            # For each key-value head: its queries, its key and its value.
            head = module.head_dim
            yield canonical_fqn(f"{path}.wqkv.weight"), (module.heads_per_kv * head, head, head)
        elif isinstance(module, GptOssGroupedExperts):
            # The rows of the gate and of the projection alternate.
            yield canonical_fqn(f"{path}.mlp1_weight_EGD"), (1, 1)
