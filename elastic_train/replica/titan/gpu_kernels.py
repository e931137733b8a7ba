"""Chooses torchtitan's attention, exchange of the experts' tokens and FSDP's memory for this rank's accelerator.

Some need a library or a recent GPU. torchtitan would find that out late, with an exception after which a rank restarts.
A ``ConfigError`` ends the run instead.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

from collections.abc import Callable
from dataclasses import replace
from importlib import import_module

import torch
from torchtitan.tools import utils as titan_utils

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.keys import setting_text
from elastic_train.config.model.schema import is_wrapped
from elastic_train.replica.titan.families import DEFAULT_BACKENDS, Backends

_ATTENTION = "model.attn_backend"
_EXCHANGE = "parallelism.expert_parallel_comm_backend"
_HOPPER = (9, 0)

_LIBRARIES = {
    "FA3": ("FlashAttention 3", "flash_attn_interface", "flash_attn_func"),
    "FA4": ("FlashAttention 4", "flash_attn.cute", "flash_attn_func"),
    "deepep": ("DeepEP 2", "deep_ep", "ElasticBuffer"),
    "hybridep": ("DeepEP's branch hybrid-ep", "deep_ep", "HybridEPBuffer"),
}
"""Each library's title, its module, and a name that only the right version of that has."""


def choose_backends(config: RunConfig) -> Backends:
    """Return the backends of a built-in model.

    Raises:
        ConfigError: this host lacks what one of them needs.
    """
    if titan_fixes.DEVICE.kind == "cpu":
        return DEFAULT_BACKENDS
    attention, exchange = config.model.attn_backend, _wanted_exchange(config)
    # Before Hopper, varlen uses the FlashAttention 2 inside torch.
    flash = titan_utils.get_cuda_flash_attention_impl() if attention == "varlen" else None
    if lack := _lack("FA4" if attention == "flex_flash" else flash):
        raise ConfigError(f'{setting_text(config, _ATTENTION)} {lack}; "flex" works on any GPU')
    if lack := _exchange_lack(config):
        # Configs of earlier releases train with this value on any host. `fallback_note` tells the user.
        if exchange != "deepep":
            raise ConfigError(f'{setting_text(config, _EXCHANGE)} {lack}; "standard" works on any GPU')
        exchange = DEFAULT_BACKENDS.exchange
    return Backends(attention, exchange)


def fallback_note(config: RunConfig, gather_texts: Callable[[str], list[str]]) -> str:
    """Return why the replica cannot use DeepEP; empty if it can, or need not. All of its ranks must call this."""
    lacks = gather_texts(_exchange_lack(config)) if _wanted_exchange(config) == "deepep" else []
    if not any(lacks):
        return ""
    rank, lack = next((rank, lack) for rank, lack in enumerate(lacks) if lack)
    where = "" if all(lacks) else f"on rank {rank}, "
    return f"{where}{setting_text(config, _EXCHANGE)} {lack}; the tokens travel by all-to-all instead"


def without_deepep(config: RunConfig) -> RunConfig:
    """Return the config that a replica with a ``fallback_note`` builds its model from."""
    parallelism = replace(config.parallelism, expert_parallel_comm_backend="standard")
    return replace(config, parallelism=parallelism)


def uses_symmetric_memory(config: RunConfig) -> bool:
    """Return whether FSDP does. Raise ``ConfigError`` if it should, and this GPU cannot."""
    if not config.parallelism.enable_fsdp_symm_mem or titan_fixes.DEVICE.kind == "cpu" or is_wrapped(config.model):
        return False
    if titan_fixes.DEVICE.kind == "cuda" and (lack := _hopper_lack()):
        raise ConfigError(f"parallelism.enable_fsdp_symm_mem = true {lack}: leave it out")
    return True


def _wanted_exchange(config: RunConfig) -> str:
    parallelism = config.parallelism
    is_in_force = parallelism.expert_parallel_degree > 1 and titan_fixes.DEVICE.kind != "cpu"
    return parallelism.expert_parallel_comm_backend if is_in_force else DEFAULT_BACKENDS.exchange


def _exchange_lack(config: RunConfig) -> str:
    exchange = _wanted_exchange(config)
    if exchange in _LIBRARIES and config.training.mixed_precision_param != "bfloat16":
        return 'needs training.mixed_precision_param = "bfloat16"'
    return _lack(exchange)


def _lack(library: str | None) -> str:
    """Return why this host cannot use a library; empty if it can, or if this is none of ``_LIBRARIES``."""
    if library not in _LIBRARIES:
        return ""
    if lack := _hopper_lack():
        return lack
    title, module, name = _LIBRARIES[library]
    try:
        getattr(import_module(module), name)
    except Exception as error:
        # A library that was built for another torch or CUDA raises all kinds.
        return f"needs {title} on every host, and it does not load ({type(error).__name__}: {error})"
    return ""


def _hopper_lack() -> str:
    if titan_utils.has_cuda_capability(*_HOPPER):
        return ""
    return f"needs NVIDIA's H100 or a newer GPU, and this host has {torch.cuda.get_device_name()}"
