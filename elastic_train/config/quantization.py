"""Which converters of ``model.converters`` are in force, which layers they take, and what they need of a config."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from importlib.util import find_spec

from elastic_train.config.derived import loss_chunks
from elastic_train.config.keys import Problem, setting_text, value_of
from elastic_train.config.model.schema import is_wrapped, shape_of
from elastic_train.config.schema import RunConfig

FLOAT8_LINEAR = "quantize.linear.float8"
FLOAT8_EXPERTS = "quantize.grouped_mm.float8"
MX_LINEAR = "quantize.linear.mx"
MX_EXPERTS = "quantize.grouped_mm.mx"
CONVERTERS = {FLOAT8_LINEAR: 16, MX_LINEAR: 32, FLOAT8_EXPERTS: 16, MX_EXPERTS: 32}
"""Each with the number that must divide both sides of a matrix for its kernels."""
HARDWARE = {
    FLOAT8_LINEAR: "compute capability 8.9 (L40, H100) or newer, or an MI300 or newer",
    FLOAT8_EXPERTS: "compute capability 9 (H100, H200), or an MI300 or MI350 with a torch that has MSLK",
    MX_LINEAR: "a B200",
    MX_EXPERTS: "a B200",
}
OF_LINEAR = (FLOAT8_LINEAR, MX_LINEAR)
OF_EXPERTS = (FLOAT8_EXPERTS, MX_EXPERTS)

AUTO_FILTER = "auto_filter_small_kn"
"""An entry of ``filter_fqns`` that is no name."""
INSTALL_TORCHAO = "install it on every host, with pip install '.[float8]' in the clone"

_KEY = "model.converters"
_FORMER_NAMES = {
    "lm_head": ("output",),
    "qkv_linear.wqkv": ("wq", "wk", "wv"),
    "routed_experts.inner_experts": ("experts",),
}
"""Modules that have other names in files of torchtitan 0.2."""


def converters_of(config: RunConfig) -> list[str]:
    """Return the converters in force, by their present names. "float8" and "mx" take experts only if some are named."""
    names = set[str](config.model.converters)
    for old, linear, experts in zip(("float8", "mx"), OF_LINEAR, OF_EXPERTS, strict=True):
        if old in names:
            names |= {linear, experts} if names_for(config, experts) else {linear}
    return [name for name in CONVERTERS if name in names]


def is_emulated(config: RunConfig) -> bool:
    """Return whether the linear layers only emulate float8."""
    return FLOAT8_LINEAR in converters_of(config) and config.quantize.linear.float8.emulate


def names_key(converter: str) -> str:
    """Return the key with the names of the linear layers that a converter leaves, or of the experts that it takes."""
    return f"{converter}.{'filter_fqns' if converter in OF_LINEAR else 'fqns'}"


def names_for(config: RunConfig, converter: str) -> list[str]:
    """Return the names under ``names_key``."""
    names = value_of(config, names_key(converter))
    names = names.split(",") if isinstance(names, str) else names
    return [name.strip() for name in names if name.strip() not in ("", AUTO_FILTER)]


def is_named(module: str, names: Sequence[str]) -> bool:
    """Return whether a module's full name contains one of ``names``, as it is now or as it was in torchtitan 0.2."""
    former = (module.replace(name, old) for name, olds in _FORMER_NAMES.items() for old in olds)
    return any(name in spelling for spelling in (module, *former) for name in names)


def quantization_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the settings with which a converter fails on any device."""
    converters = [] if is_wrapped(config.model) else converters_of(config)
    for first, second in (OF_LINEAR, OF_EXPERTS):
        if first in converters and second in converters:
            yield Problem((_KEY,), f'{_KEY} has "{first}" and "{second}", which take the same layers: keep one')
    for converter in converters:
        yield from (_linear_problems if converter in OF_LINEAR else _expert_problems)(config, converter)


def cpu_problem(config: RunConfig) -> str:
    """Return why a CPU cannot train with the converters; empty if it can."""
    for converter in converters_of(config):
        if converter != FLOAT8_LINEAR:
            return f'"{converter}" in {_KEY} needs GPUs, and has no emulation: leave it out'
        if not is_emulated(config):
            return f'"{converter}" in {_KEY} needs GPUs: leave it out, or set {converter}.emulate = true'
    return ""


def missing_torchao(config: RunConfig) -> str:
    """Return a message if the converters need torchao and this environment lacks it, unless the ranks have another."""
    if not config.model.converters or config.scheduler.python or find_spec("torchao"):
        return ""
    return f"{_KEY} needs torchao, which this environment lacks: {INSTALL_TORCHAO}"


def _linear_problems(config: RunConfig, converter: str) -> Iterator[Problem]:
    float8, degrees = config.quantize.linear.float8, config.parallelism
    if converter == FLOAT8_LINEAR and float8.recipe_name == "rowwise_with_gw_hp":
        if AUTO_FILTER in float8.filter_fqns:
            keys = (names_key(converter), f"{converter}.recipe_name")
            yield Problem(keys, f'"{AUTO_FILTER}" has no rule for {setting_text(config, keys[1])}: name the layers')
        return
    if is_emulated(config):
        return
    # The gradient of a weight is a product over the tokens of a pass. The output layer gets them in chunks.
    is_pipelined = degrees.pipeline_parallel_degree > 1
    sequences = degrees.pipeline_parallel_microbatch_size if is_pipelined else config.training.local_batch_size
    chunks = 1 if is_named("lm_head", names_for(config, converter)) else loss_chunks(config)
    tokens = sequences * config.training.seq_len // (degrees.context_parallel_degree * chunks)
    if tokens % CONVERTERS[converter]:
        yield Problem(
            ("training.seq_len", "training.local_batch_size", _KEY),
            f'{setting_text(config, "training.seq_len")} gives a layer {tokens} tokens at once, and "{converter}" in '
            f"{_KEY} needs a multiple of {CONVERTERS[converter]}: choose a length that 256 divides",
        )


def _expert_problems(config: RunConfig, converter: str) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    shape, degrees, subject = shape_of(config.model), config.parallelism, f'"{converter}" in {_KEY}'
    if not shape.experts:
        yield Problem((_KEY, "model.flavor"), f"{subject} needs a model with experts: leave it out")
        return
    has_whole_experts = degrees.expert_parallel_degree > 1
    if has_whole_experts and degrees.expert_parallel_comm_backend not in ("standard", "hybridep"):
        key = "parallelism.expert_parallel_comm_backend"
        yield Problem(
            (key, _KEY),
            f'{setting(key)} does not pad the experts\' tokens, as {subject} needs: use "standard" or "hybridep"',
        )
    parts = 1 if has_whole_experts else degrees.tensor_parallel_degree
    for key, width, pieces in (("model.dim", shape.dim, 1), ("model.moe_hidden_dim", shape.expert_hidden, parts)):
        if width % (multiple := CONVERTERS[converter] * pieces):
            yield Problem((key, _KEY), f"{key} = {width} is not divisible by {multiple}, as {subject} needs")
