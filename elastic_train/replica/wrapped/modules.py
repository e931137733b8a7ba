"""Builds the torch module of a wrapped model, with weights or without."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.utils.weak import WeakIdKeyDictionary

from elastic_train.config import ConfigError, ModelConfig
from elastic_train.config.model.schema import TRANSFORMERS
from elastic_train.replica.own_code.functions import import_function
from elastic_train.replica.wrapped import from_transformers


def empty_module(model: ModelConfig) -> nn.Module:
    """Return the module with parameters that have no memory. Its buffers are real: no peer or checkpoint has all."""
    stand_ins: Any = WeakIdKeyDictionary()

    def without_memory(module: nn.Module, name: str, parameter: nn.Parameter) -> Any:
        # A parameter that is assigned twice must stay one.
        if not parameter.is_meta and parameter not in stand_ins:
            stand_ins[parameter] = nn.Parameter(parameter.to("meta"), requires_grad=parameter.requires_grad)
        return stand_ins.get(parameter)

    handle = register_module_parameter_registration_hook(without_memory)
    try:
        return new_module(model, seed=0)
    finally:
        handle.remove()


def new_module(model: ModelConfig, *, seed: int) -> nn.Module:
    """Return the whole module on the host, with the weights that its own code gives it.

    Raises:
        ConfigError: the config gives no module.
    """
    with seeded_on_host(seed):
        if model.name == TRANSFORMERS:
            return from_transformers.new_model(model)
        module = import_function("model.name", model.name)(vocab_size=model.vocab_size)
    if not isinstance(module, nn.Module):
        raise ConfigError(f'model.name = "{model.name}" returns {type(module).__name__}: return a torch.nn.Module')
    return module


@contextmanager
def seeded_on_host(seed: int) -> Iterator[None]:
    """Make tensors on the host in float32, whatever the trainer has set, and leave its random numbers alone."""
    dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.device("cpu"), torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            yield
    finally:
        torch.set_default_dtype(dtype)


def logits_of(
    module: nn.Module,
    model: ModelConfig,
    tokens: torch.Tensor,
    positions: torch.Tensor | None,
    is_padding: torch.Tensor | None = None,
) -> torch.Tensor:
    """Call the user's module, or one of transformers on a single document.

    Raises:
        ConfigError: it returns no logits for these tokens.
    """
    if model.name == TRANSFORMERS:
        return cast(torch.Tensor, module(input_ids=tokens, use_cache=False, return_dict=True).logits)
    is_padding = torch.zeros_like(tokens, dtype=torch.bool) if is_padding is None else is_padding
    offered, taken = {"positions": positions, "is_padding": is_padding}, inspect.signature(module.forward).parameters
    output = module(tokens, **{name: value for name, value in offered.items() if name in taken})
    logits, shape = getattr(output, "logits", output), (*tokens.shape, model.vocab_size)
    if not isinstance(logits, torch.Tensor) or logits.shape != shape:
        found = tuple(logits.shape) if isinstance(logits, torch.Tensor) else type(logits).__name__
        raise ConfigError(
            f'the module of model.name = "{model.name}" returns {found} for tokens of shape {tuple(tokens.shape)}: '
            f"return logits of shape {shape}"
        )
    return logits
