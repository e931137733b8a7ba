"""Finds what a wrapped model does with each parameter, by following one pass on the ``meta`` device.

Names and places say little. An ``nn.Sequential`` has its output layer among its layers, a table of positions may be a
plain parameter, and a norm may have a row for each head.
"""

from __future__ import annotations

import logging
from enum import Enum, auto
from typing import Any

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from elastic_train.config import ModelConfig
from elastic_train.config.model.schema import TRANSFORMERS
from elastic_train.replica.wrapped.modules import empty_module, logits_of, seeded_on_host

logger = logging.getLogger(__name__)

_PRODUCTS = {"mm", "bmm", "mv", "addmm", "baddbmm", "addmv", "_grouped_mm"}
_LOOKUPS = {"embedding", "_embedding_bag", "_embedding_bag_forward_only", "index", "index_select", "gather"}
_LENGTH = 8


class Role(Enum):
    """A parameter with several uses has the last of their roles. So tied weights are an embedding."""

    VECTOR = auto()
    """Is added to activations or scales them, whatever its shape: norms, biases, tables of positions."""
    HIDDEN = auto()
    """A matrix, or a stack of them, that activations are multiplied by."""
    KERNEL = auto()
    """Of a convolution."""
    OUTPUT = auto()
    """The matrix that gives the logits."""
    EMBEDDING = auto()


def roles_of(model: ModelConfig, seq_len: int) -> dict[str, Role]:
    """Return the role of each parameter, by its name in the module.

    A pass without values may fail, and may not reach every expert. Type and shape decide about the rest.
    """
    module = empty_module(model)
    # A model that loops over the tokens is slow on many, but the user's may take no other length.
    for length in (_LENGTH,) if model.name == TRANSFORMERS else (_LENGTH, seq_len):
        uses = _Uses(module)
        try:
            outputs = uses.follow_pass(model, length)
            break
        except Exception as error:  # It is the model's code.
            logger.info("a pass of %d tokens without values fails: %r", length, error)
    else:
        outputs = {name for name, parameter in module.named_parameters() if model.vocab_size in parameter.shape}
        outputs -= uses.roles.keys()
    roles = _roles_by_type(module) | uses.roles
    return {name: Role.OUTPUT if name in outputs and role is Role.HIDDEN else role for name, role in roles.items()}


def refusal_of_text(model: ModelConfig) -> str:
    """Return the error with which a model of transformers asks for images or sound; empty if text is enough."""
    try:
        _Uses(empty_module(model)).follow_pass(model, _LENGTH)
    except (TypeError, ValueError) as error:
        return " ".join(str(error).split())
    except Exception as error:  # Other kinds come from the lack of values.
        logger.info("a pass without values fails: %r", error)
    return ""


def _roles_by_type(module: nn.Module) -> dict[str, Role]:
    embeddings = {id(part.weight) for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag)}
    roles = {}
    for name, parameter in module.named_parameters():
        path, _, own_name = name.rpartition(".")
        owner = module.get_submodule(path)
        if id(parameter) in embeddings:
            roles[name] = Role.EMBEDDING
        elif parameter.dim() < 2 or "bias" in own_name or type(owner).__name__.endswith("Norm"):
            roles[name] = Role.VECTOR
        else:
            roles[name] = Role.KERNEL if isinstance(owner, nn.modules.conv._ConvNd) else Role.HIDDEN
    return roles


class _Uses(TorchDispatchMode):
    """Gives a parameter its role where it, or a tensor that was computed from parameters alone, meets an activation."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._module = module
        self.roles: dict[str, Role] = {}
        self._dims = {name: parameter.dim() for name, parameter in module.named_parameters()}
        self._sources: Any = WeakIdKeyDictionary()
        """For a tensor that does not depend on the tokens: the parameters that it comes from."""
        self._activations: Any = WeakIdKeyDictionary()
        """For one that does: the matrices that were the last to multiply it."""
        for name, parameter in module.named_parameters():
            self._sources[parameter] = {name}

    def follow_pass(self, model: ModelConfig, length: int) -> set[str]:
        """Fill ``roles``, and return the matrices that give the logits."""
        for part in self._module.modules():
            for name, buffer in part.named_buffers(recurse=False):
                setattr(part, name, buffer.to("meta"))
        with seeded_on_host(0), torch.device("meta"), torch.no_grad():
            positions = torch.arange(length)[None]
            tokens = torch.zeros_like(positions)
            self._activations[tokens] = set()
            with self:
                logits = logits_of(self._module.eval(), model, tokens, positions)
        return set(self._activations.get(logits, ()))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        operation = func.overloadpacket.__name__
        inputs = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        result = _without_values(func, operation, args, kwargs or {})
        outputs = [each for each in tree_leaves(result) if isinstance(each, torch.Tensor)]
        sources = {name for each in inputs for name in self._sources.get(each, ())}
        is_activation = any(each in self._activations for each in inputs)
        if operation in _LOOKUPS and args[0] not in self._activations:
            # The tokens may also choose their experts from a stack. What is done with those decides then.
            if args[0].dim() > 2:
                is_activation, sources = False, set(self._sources.get(args[0], ()))
            elif is_activation:
                self._note(sources, Role.EMBEDDING)
        if not is_activation:
            self._sources.update(dict.fromkeys(outputs, sources))
            return result
        self._note(sources, Role.VECTOR)
        last = {name for each in inputs for name in self._activations.get(each, ())}
        if operation in _PRODUCTS or operation == "convolution":
            factors = inputs[1:] if "add" in operation else inputs[:2]
            if matrices := {name for each in factors for name in self._sources.get(each, ()) if self._dims[name] > 1}:
                self._note(matrices, Role.HIDDEN if operation in _PRODUCTS else Role.KERNEL)
                last = matrices
        for each in outputs:
            self._activations[each] = last
            self._sources.pop(each, None)
            # Experts write their results into views of a tensor of zeros.
            if each._base is not None:
                self._activations.setdefault(each._base, last)
        return result

    def _note(self, names: set[str], role: Role) -> None:
        for name in names:
            self.roles[name] = max(role, self.roles.get(name, role), key=lambda each: each.value)


def _without_values(func: Any, operation: str, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operation. One that needs values gets ones, so that each expert has all tokens."""
    if operation == "_grouped_mm":
        # Its kernel for the meta device takes only bfloat16.
        return args[0].new_empty(args[0].size(0), args[1].size(-1))
    if operation == "_local_scalar_dense":
        return torch.ones((), dtype=args[0].dtype, device="cpu").item()
    if operation == "nonzero":
        return torch.empty(args[0].numel(), args[0].dim(), dtype=torch.int64, device="meta")
    if operation == "index":
        args = (args[0], tree_map_only(torch.Tensor, _all_true, args[1]))
    return func(*args, **kwargs)


def _all_true(index: torch.Tensor) -> torch.Tensor:
    return torch.ones_like(index, device="cpu") if index.dtype == torch.bool else index
