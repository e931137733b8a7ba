"""Float8 and MXFP8, by torchtitan's converters.

A converted layer rounds its operands anew in every product, and keeps no scales. Its parameters keep their names and
types. So syncs, snapshots, checkpoints and exports see the same state as without a converter.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import logging
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor, Shard
from torchtitan.components.quantization import float8, mx
from torchtitan.models.common.linear import Linear, ScaledBiasRowwiseLinear
from torchtitan.models.common.moe import GroupedExperts
from torchtitan.protocols.model_spec import ModelSpec

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.keys import keys, value_of
from elastic_train.config.parallelism import compiles_model
from elastic_train.config.quantization import (
    AUTO_FILTER,
    CONVERTERS,
    FLOAT8_EXPERTS,
    FLOAT8_LINEAR,
    INSTALL_TORCHAO,
    MX_EXPERTS,
    MX_LINEAR,
    OF_LINEAR,
    converters_of,
    is_emulated,
    is_named,
    names_for,
    names_key,
)

logger = logging.getLogger(__name__)

_MX_GROUP_ROWS = 128
"""What torchtitan's own configs pad an expert's tokens to. Its default is too little for the kernels of a B200."""
_TRIAL_SIDE = 512
"""Of the matrices in ``try_float8_experts``. Smaller ones might not fill the tiles of every vendor's kernel."""


def apply_converters(spec: ModelSpec, config: RunConfig) -> ModelSpec:
    """Apply ``model.converters`` to the spec's model, and return the spec for it.

    Raises:
        ConfigError: this host lacks torchao, or its GPU the number format.
    """
    converters = converters_of(config)
    if not converters:
        return spec
    try:
        titan_fixes.import_torchao()
    except ImportError as error:
        raise ConfigError(
            f"model.converters needs torchao, which does not load ({error}): {INSTALL_TORCHAO}"
        ) from error
    for name in converters:
        try:
            (_convert_linear if name in OF_LINEAR else _convert_experts)(spec.model, config, name)
        except (ImportError, ValueError) as error:
            raise _refusal(name, error) from error

    def parallelize(model: nn.Module, **settings: Any) -> nn.Module:
        """Called for the model, or for each pipeline stage."""
        if FLOAT8_EXPERTS in converters:
            # Only now has the rank selected its GPU.
            try_float8_experts(torch.device(titan_fixes.DEVICE.type))
            unwrap_experts(model)
        if config.model.print_after_conversion:
            logger.info("the converted model: %s", model)
        model = spec.parallelize_fn(model, **settings)
        if converters[0] in OF_LINEAR and not is_emulated(config):
            _check_shards(model, converters[0])
        return model

    return replace(spec, parallelize_fn=parallelize)


def quantization_notes(config: RunConfig, model: Any) -> Iterator[str]:
    """Yield how many layers of the converted ``model`` each converter took, and the names in its keys that fit none."""
    for converter in converters_of(config):
        kind, title = (Linear, "linear layers") if converter in OF_LINEAR else (GroupedExperts, "layers of experts")
        layers = {path: layer for path, layer, *_ in model.traverse(kind.Config)}
        count = sum(type(layer).__module__ in (float8.__name__, mx.__name__) for layer in layers.values())
        note = f'"{converter}" has converted {count} of {len(layers)} {title}'
        key = names_key(converter)
        unknown = [name for name in names_for(config, converter) if not any(is_named(path, [name]) for path in layers)]
        if unknown and value_of(config, key) != keys()[key].default:
            note += f"; no layer's name contains {' or '.join(map(repr, unknown))} of {key}"
        yield note


def unwrap_experts(model: nn.Module) -> None:
    """Give float8 experts plain parameters, and let their product call what torchao's wrappers would have called.

    torchao wraps each parameter in a tensor subclass without memory of its own, which the optimizer's moments would
    inherit. Syncs, hashes and snapshots read that memory. torchtitan's experts for MXFP8 do without wrappers likewise.
    """
    from torchao.prototype.moe_training.tensor import Float8TrainingWeightWrapperTensor
    from torchao.prototype.moe_training.utils import _quantize_then_scaled_grouped_mm

    for experts in (module for module in model.modules() if isinstance(module, GroupedExperts)):
        for name, wrapper in list(experts.named_parameters(recurse=False)):
            if isinstance(wrapper, Float8TrainingWeightWrapperTensor):
                setattr(experts, name, nn.Parameter(torch.empty(wrapper.shape, dtype=wrapper.dtype, device="meta")))
                experts._grouped_mm = partial(_quantize_then_scaled_grouped_mm, config=wrapper.config)


def try_float8_experts(device: torch.device) -> None:
    """Compute one small product as float8 experts do. Whether torch has that kernel also depends on how it was built.

    Raises:
        ConfigError: it has none for this device.
    """
    from torchao.prototype.moe_training.config import Float8TrainingOpConfig

    settings, side = Float8TrainingOpConfig(), _TRIAL_SIDE
    try:
        ones = torch.ones(2, side, side, device=device).to(settings.float8_dtype)
        scales = torch.ones(2, side, device=device)
        ends = torch.tensor([side, 2 * side], dtype=torch.int32, device=device)
        product = torch._scaled_grouped_mm(
            ones.flatten(0, 1), ones.mT, scales.flatten(), scales, ends, out_dtype=settings.out_dtype
        )
        # A kernel's error shows only when the host waits for it.
        product.cpu()
    except torch.OutOfMemoryError:
        raise
    except (RuntimeError, ValueError) as error:
        cause = str(error).partition("\n")[0]
        raise _refusal(FLOAT8_EXPERTS, f"torch {torch.__version__} has no kernel for it ({cause})") from error


def _refusal(name: str, reason: object) -> ConfigError:
    device = torch.cuda.get_device_name() if torch.cuda.is_available() else "a CPU"
    return ConfigError(f'"{name}" in model.converters does not work with {device}: {reason}')


def _convert_linear(model: Any, config: RunConfig, name: str) -> None:
    is_taken = {path: _takes(config, name, path, layer) for path, layer, *_ in model.traverse(Linear.Config)}
    common = {"model_compile_enabled": compiles_model(config)}
    if name == FLOAT8_LINEAR:
        kept = [path for path, taken in is_taken.items() if not taken]
        settings = {"recipe_name": _recipe(config), "emulate": is_emulated(config), "filter_fqns": kept}
        float8.Float8LinearConverter.Config(**settings, **common).build().convert(model)
    # torchtitan takes no names for all layers.
    elif paths := [path for path, taken in is_taken.items() if taken]:
        mx.MXFP8LinearConverter.Config(fqns=paths, **common).build().convert(model)
        _require_mx_kernels(MX_LINEAR)


def _recipe(config: RunConfig) -> str:
    """An unset key has the meaning of the release that had the key. The default of 0.3's converter is rowwise."""
    return config.quantize.linear.float8.recipe_name or "tensorwise"


def _takes(config: RunConfig, name: str, path: str, layer: Any) -> bool:
    if is_named(path, names_for(config, name)):
        return False
    if layer.in_features % CONVERTERS[name] or layer.out_features % CONVERTERS[name]:
        return False
    if isinstance(layer, ScaledBiasRowwiseLinear.Config) and config.parallelism.tensor_parallel_degree > 1:
        # Each rank adds its share of this layer's bias. A converted layer would add all of it.
        return False
    if name == FLOAT8_LINEAR and AUTO_FILTER in config.quantize.linear.float8.filter_fqns:
        from torchao.float8 import _auto_filter_for_recipe

        # torchtitan 0.3 gives this filter a config in place of a module, and so converts nothing.
        module = nn.Linear(layer.in_features, layer.out_features, device="meta")
        return bool(_auto_filter_for_recipe(_recipe(config), filter_fqns=[])(module, path))
    return True


def _convert_experts(model: Any, config: RunConfig, name: str) -> None:
    common = {"model_compile_enabled": compiles_model(config)}
    if name == FLOAT8_EXPERTS:
        converter = float8.Float8GroupedExpertsConverter.Config(**common).build()
        # torch also admits capability 10, for the sake of MXFP8, and then starts its kernel for 9 there.
        if titan_fixes.DEVICE.kind == "cuda" and (generation := torch.cuda.get_device_capability()[0]) != 9:
            advice = f'use "{MX_EXPERTS}"' if generation == 10 else "leave it out"
            raise ValueError(f"torch has float8 products of experts only for compute capability 9: {advice}")
    else:
        converter = mx.MXFP8GroupedExpertsConverter.Config(pad_multiple=_MX_GROUP_ROWS, **common).build()
        _require_mx_kernels(MX_EXPERTS)
    names = names_for(config, name)
    for path, _, parent, _ in list(model.traverse(GroupedExperts.Config)):
        if not names or is_named(path, names):
            converter.convert(parent)


def _require_mx_kernels(name: str) -> None:
    """Raise ImportError for the kernels that torchao would miss only in the first step."""
    from torchao.prototype.moe_training.kernels.mxfp8.cute_utils import _missing_cutedsl_runtime_packages
    from torchao.prototype.moe_training.kernels.mxfp8.quant import _has_cuda_dispatch_kernel

    if not _has_cuda_dispatch_kernel("torchao::mxfp8_quantize"):
        raise ImportError(f"torchao's kernels for MXFP8 do not load: install its build for CUDA {torch.version.cuda}")
    if name == MX_EXPERTS and (missing := _missing_cutedsl_runtime_packages()):
        raise ImportError(f"torchao's kernels need further packages: install {', '.join(missing)} on every host")


def _check_shards(model: nn.Module, name: str) -> None:
    """Raise ``ConfigError`` if tensor parallelism cuts a converted layer into parts that the kernels refuse."""
    for path, layer in model.named_modules():
        if not isinstance(layer, float8.Float8Linear if name == FLOAT8_LINEAR else mx.MXFP8Linear):
            continue
        weight = layer.weight
        if isinstance(weight, DTensor) and "tp" in (weight.device_mesh.mesh_dim_names or ()):
            # The last dimension of the mesh is that of tensor parallelism.
            cut, ranks = weight.placements[-1], weight.device_mesh.size(-1)
            if isinstance(cut, Shard) and weight.shape[cut.dim] % (ranks * CONVERTERS[name]):
                raise ConfigError(
                    f"parallelism.tensor_parallel_degree = {ranks} cuts the width {weight.shape[cut.dim]} of {path} "
                    f'into parts that {CONVERTERS[name]} does not divide, as "{name}" needs: add '
                    f'"{path.rpartition(".")[2]}" to {names_key(name)}'
                )
