"""A world's model: a few layers with reproducible updates."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from elastic_train.diloco.outer_state import split

Arrays = dict[str, np.ndarray]

EXPERTS = 4

_LAYERS = 4
_MOVE = 0.01


class Model(nn.Module):
    """As torchtitan's are built: ``layers``, and something around them."""

    def __init__(self, width: int, *, has_experts: bool = False) -> None:
        """``has_experts``: it has a persistent buffer that shifts its output, as the bias that balances experts."""
        super().__init__()
        self.expert_bias: torch.Tensor | None
        self.register_buffer("expert_bias", torch.zeros(EXPERTS) if has_experts else None)
        self.embedding = nn.Linear(width, width, bias=False)
        self.layers = nn.ModuleDict({str(number): nn.Linear(width, width) for number in range(_LAYERS)})
        self.norm = nn.LayerNorm(width)
        self.output = nn.Linear(width, 2 * width, bias=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        hidden = self.embedding(inputs)
        for layer in self.layers.values():
            hidden = hidden + torch.tanh(layer(hidden))
        output: torch.Tensor = self.output(self.norm(hidden))
        return output if self.expert_bias is None else output + self.expert_bias.repeat(output.shape[1] // EXPERTS)


def build(width: int, ranks: int, *, has_experts: bool = False) -> Model:
    """The same parameters in every process; from two ranks on sharded over them."""
    torch.manual_seed(0)
    model = Model(width, has_experts=has_experts)
    if ranks > 1:
        mesh = init_device_mesh("cpu", (ranks,))
        for layer in model.layers.values():
            fully_shard(layer, mesh=mesh)
        fully_shard(model, mesh=mesh)
    return model


def parameters(width: int) -> Arrays:
    """All parameters at the start, float32, by name."""
    return {name: p.detach().numpy() for name, p in build(width, 1).named_parameters()}


def state_by_name(
    named_parameters: Mapping[str, nn.Parameter], model: Model, optimizer: torch.optim.Optimizer
) -> dict[str, torch.Tensor]:
    """Return the parameters, the buffer, and the moments as ``<parameter>:<key>``."""
    moments = {
        f"{name}:{key}": moment
        for name, parameter in named_parameters.items()
        for key, moment in optimizer.state.get(parameter, {}).items()
    }
    return {**named_parameters, **dict(model.named_buffers()), **moments}


def fragment_names(width: int, fragments: int) -> list[list[str]]:
    """The names of each fragment's parameters, in the order in which they lie in its flat range."""
    model = build(width, 1)
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    return [[names[id(p)] for p in fragment.parameters()] for fragment in split([model], fragments)]


def move(shapes: Mapping[str, tuple[int, ...]], slot: int, incarnation: int, step: int) -> Arrays:
    """Return an inner step's float32 update of each parameter."""
    rng = np.random.default_rng((slot, incarnation, step))
    return {name: rng.standard_normal(shape, dtype=np.float32) * np.float32(_MOVE) for name, shape in shapes.items()}


def shard(array: np.ndarray, rank: int, ranks: int) -> np.ndarray:
    """Return a rank's FSDP shard: an equal part along the first dimension."""
    rows = array.shape[0] // ranks
    return array[rank * rows : (rank + 1) * rows]
