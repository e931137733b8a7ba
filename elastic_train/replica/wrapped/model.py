"""Makes a torch module a model for torchtitan's trainer, and shards it by FSDP.

Every rank builds the module without weights. Only rank 0 of a replica that starts a run ever holds all of them, on its
host, and sends them to the others one by one. A joiner needs none, unless some are frozen.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.utils._pytree import tree_map_only
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.distributed.fsdp import disable_fsdp_gradient_division
from torchtitan.protocols.model import BaseModel
from torchtitan.protocols.model_spec import ModelSpec

from elastic_train.config import ModelConfig
from elastic_train.config.model.schema import TRANSFORMERS
from elastic_train.diloco.model_tensors import synced_tensors
from elastic_train.replica.titan.loss import Prediction
from elastic_train.replica.titan.models import shard_slices, sum_without_scaling
from elastic_train.replica.wrapped.from_transformers import (
    balance_factor,
    mask_only_the_balance,
    needs_autocast,
    position_ids,
    pretrained_model,
    separates_documents,
)
from elastic_train.replica.wrapped.layers import layer_list
from elastic_train.replica.wrapped.modules import empty_module, logits_of, new_module, seeded_on_host
from elastic_train.tensors.shards import local


def wrapped_spec(model: ModelConfig, *, seed: int | None, roles_by_place: bool = False) -> ModelSpec:
    """Return the spec of a wrapped model whose sizes are known. ``seed`` is as for ``model_spec``."""
    assert model.vocab_size is not None, "the inspection has found it"
    return ModelSpec(
        name=model.name,
        flavor="",
        model=WrappedModel.Config(
            settings=model, seed=seed, vocab_size=model.vocab_size, roles_by_place=roles_by_place
        ),
        parallelize_fn=_parallelize,
        pipelining_fn=None,
        post_optimizer_build_fn=None,
        state_dict_adapter=None,
    )


class WrappedModel(BaseModel):
    """Takes tokens and their positions, as torchtitan's decoders do."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseModel.Config):
        settings: ModelConfig
        seed: int | None
        vocab_size: int
        roles_by_place: bool = False
        """As ``Incarnation.roles_by_place``. Such a run keeps the layers by which its fragments were cut."""

        def update_from_config(self, **_: object) -> None:
            """Nothing in the module depends on the trainer's config."""

        def get_nparams_and_flops(self, model: nn.Module, seq_len: int) -> tuple[int, int]:
            """Count six operations for each parameter. What attention or experts change is unknown."""
            parameters = sum(parameter.numel() for parameter in model.parameters())
            return parameters, 6 * parameters

    def __init__(self, config: Config) -> None:
        super().__init__()
        self.config = config
        self.module = empty_module(config.settings)
        for parameter in self.module.parameters():
            parameter.data = parameter.data.to(torch.get_default_dtype())
        # In a list, or it would be a second child.
        prefers_trained = config.settings.name == TRANSFORMERS and not config.roles_by_place
        self._layer_list = [layer_list(self.module, prefers_trained=prefers_trained)]
        path = next((path for path, part in self.named_modules() if part is self._layer_list[0]), "")
        self.layers_prefix = f"{path}."
        """Begins the names of the layers' parameters."""
        self._buffer_values = [
            (part, name, buffer)
            for part in self.module.modules()
            for name, buffer in part.named_buffers(recurse=False, remove_duplicate=False)
        ]
        self._takes_positions = config.settings.name == TRANSFORMERS and separates_documents(self.module)
        self._takes_mask = config.settings.name == TRANSFORMERS and mask_only_the_balance(self.module)
        self.compute_dtype = torch.float32
        self._autocasts = config.settings.name != TRANSFORMERS or needs_autocast(self.module)
        for part in self.module.modules():
            if isinstance(part, nn.RNNBase):
                _guard_against_cudnn(part)

    @property
    def layers(self) -> dict[str, nn.Module]:
        """The layers by their names in their container, as torchtitan's decoders have them."""
        return dict(self._layer_list[0].named_children())

    def verify_module_protocol(self) -> None:
        """The module's parts are plain torch modules, which only torchtitan's own initialisation would mind."""

    def forward(
        self, tokens: torch.Tensor, positions: torch.Tensor | None = None, is_padding: torch.Tensor | None = None
    ) -> Prediction:
        settings = self.config.settings
        # FSDP gives the parameters the type of the computation. Buffers keep theirs, as RoPE's frequencies must.
        is_mixed = self._autocasts and self.compute_dtype != torch.float32
        with torch.autocast(tokens.device.type, self.compute_dtype) if is_mixed else nullcontext():
            if settings.name == TRANSFORMERS:
                return self._predict_by_transformers(tokens, positions, is_padding)
            return Prediction(logits_of(self.module, settings, tokens, positions, is_padding), None)

    def _predict_by_transformers(
        self, tokens: torch.Tensor, positions: torch.Tensor | None, is_padding: torch.Tensor | None
    ) -> Prediction:
        # Without a cache and a mask, transformers finds the borders of packed documents by their positions.
        options = {}
        if self._takes_positions and positions is not None:
            options["position_ids"] = position_ids(self.module, positions)
        if self._takes_mask and is_padding is not None:
            # The balance of no token at all would be NaN. Such a batch has no label, so its balance has no weight.
            options["attention_mask"] = ~is_padding | is_padding.all()
        output = self.module(input_ids=tokens, use_cache=False, return_dict=True, **options)
        balance = getattr(output, "aux_loss", None)
        return Prediction(
            output.logits, balance_factor(self.module) * balance if isinstance(balance, torch.Tensor) else None
        )

    def state_dict(self, **options: Any) -> dict[str, torch.Tensor]:
        """Have tied weights once, as the anchor does. An export then needs no code to know what is tied."""
        names = {canonical_fqn(name) for name, _ in synced_tensors(self)}
        return {name: tensor for name, tensor in super().state_dict(**options).items() if name in names}

    @torch.no_grad()
    def init_weights(self, *, buffer_device: torch.device | None = None) -> None:
        """Fill the memory that torchtitan has allocated. All ranks must call this."""
        device = buffer_device or next(self.parameters()).device
        # Modules may share a buffer. One that was made from a parameter is persistent, and gets its values later.
        moved = {
            id(value): torch.zeros_like(value, device=device) if value.is_meta else value.to(device)
            for *_, value in self._buffer_values
        }
        for part, name, value in self._buffer_values:
            setattr(part, name, moved[id(value)])
        self._buffer_values.clear()
        settings, seed = self.config.settings, self.config.seed
        if seed is not None:
            self.fill_from(lambda: new_module(settings, seed=seed))
            return
        for parameter in self.parameters():
            local(parameter.detach()).fill_(math.nan)

    def load_pretrained(self, folder: Path) -> None:
        """Load a folder in Hugging Face's format. All ranks must call this, and rank 0 must see the folder."""
        self.fill_from(lambda: pretrained_model(self.config.settings, folder).module)

    @torch.no_grad()
    def fill_from(self, build: Callable[[], nn.Module]) -> None:
        """Take the weights of the module that rank 0 builds. All ranks must call this."""
        with seeded_on_host(0):
            whole = dict(synced_tensors(build())) if dist.get_rank() == 0 else None
        for name, tensor in synced_tensors(self.module):
            message = torch.empty(tensor.shape, dtype=tensor.dtype, device=titan_fixes.DEVICE.type)
            if whole is not None:
                message.copy_(whole.pop(canonical_fqn(name)))
            dist.broadcast(message, 0)
            local(tensor.detach()).copy_(message[shard_slices(tensor)])

    def wrap_layers(self, policy: Any) -> None:
        """Apply one of torchtitan's policies of activation checkpointing, which look for a child ``layers``."""
        policy.apply(nn.ModuleDict({"layers": self._layer_list[0]}))


def _guard_against_cudnn(rnn: nn.RNNBase) -> None:
    # It would move the weights into a buffer of cuDNN's, which FSDP does not gather into.
    rnn.flatten_parameters = lambda: None  # type: ignore[method-assign]
    forward = rnn.forward

    def without_autocast(*inputs: Any, **options: Any) -> Any:
        # Autocast gives cuDNN float16 whatever its own type is, and nothing here scales the loss for that.
        weight: Any = rnn.weight_ih_l0
        inputs, options = tree_map_only(
            torch.Tensor, lambda each: each.to(weight.dtype) if each.is_floating_point() else each, (inputs, options)
        )
        with torch.autocast(weight.device.type, enabled=False):
            return forward(*inputs, **options)

    rnn.forward = without_autocast


def _parallelize(
    model: WrappedModel,
    *,
    parallel_dims: Any,
    training: Any,
    parallelism: Any,
    compile_config: Any,
    ac_config: Any,
    dump_folder: str,
) -> WrappedModel:
    """Make each layer a unit of FSDP, and all other parameters one more."""
    if ac_config is not None:
        model.wrap_layers(ac_config.build(dump_folder=dump_folder))
    layers = [layer for layer in model.layers.values() if next(layer.parameters(), None) is not None]
    if compile_config.enable and "model" in compile_config.components:
        for layer in layers or [model.module]:
            layer.compile(backend=compile_config.backend)
    model.compute_dtype = TORCH_DTYPE_MAP[training.mixed_precision_param]
    options: dict[str, Any] = {
        "mesh": parallel_dims.get_mesh(["dp_replicate", "fsdp"] if parallel_dims.dp_replicate_enabled else ["fsdp"]),
        "mp_policy": MixedPrecisionPolicy(
            param_dtype=model.compute_dtype,
            reduce_dtype=TORCH_DTYPE_MAP[training.mixed_precision_reduce],
            cast_forward_inputs=False,
        ),
        **({"offload_policy": CPUOffloadPolicy()} if training.enable_cpu_offload else {}),
    }
    for layer in layers:
        fully_shard(layer, reshard_after_forward=parallelism.fsdp_reshard_after_forward != "never", **options)
    fully_shard(model, reshard_after_forward=parallelism.fsdp_reshard_after_forward == "always", **options)
    # The loss is already divided by all ranks' tokens.
    disable_fsdp_gradient_division(model)
    sum_without_scaling(model)
    return model
