"""Finds the layers of any torch module."""

from __future__ import annotations

from collections import Counter

from torch import nn


def layer_list(module: nn.Module, *, prefers_trained: bool = False) -> nn.Module:
    """Return the container of the model's layers; an empty one if it has none.

    That is the largest whose members can be called, and share no parameter with another part of the model. With
    ``prefers_trained``, that of a text model comes before that of a frozen vision encoder, which may be larger.
    """
    uses = _uses(module)

    def holds_layers(container: nn.Module) -> bool:
        members = list(container.children())
        return (
            isinstance(container, nn.ModuleList | nn.Sequential | nn.ModuleDict)
            and len(members) == len(container)
            and all(type(member).forward is not nn.Module.forward for member in members)
            and all(uses[key] == count for member in members for key, count in _uses(member).items())
        )

    def size(container: nn.Module) -> tuple[bool, int]:
        parameters = [*container.parameters()]
        is_preferred = prefers_trained and any(one.requires_grad for one in parameters)
        return is_preferred, sum(parameter.numel() for parameter in parameters)

    return max((nn.ModuleList(), *filter(holds_layers, module.modules())), key=size)


def _uses(module: nn.Module) -> Counter[int]:
    return Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))
