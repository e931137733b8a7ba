"""Keys that other torchtitan releases name differently, and keys that v0.2.2 no longer has.

Taken from torchtitan's history: the TOML files of 0.1 and 0.2, those of the year before 0.1, and the flags of 0.3,
which has no TOML. A name is looked up here, and never guessed by its likeness to another.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

ANY = object()


class Renamed(NamedTuple):
    """A key that has another name here and means the same."""

    key: str
    convert: Callable[[Any], Any] = lambda value: value
    """Converts the value for the new key. A value of the wrong type passes, and fails under its own name."""


class Removed(NamedTuple):
    """A key that is gone, or means something else than the one that replaced it."""

    off: Any
    """The value with which it changed nothing, so that a file that has it still loads; ANY: every value."""
    remedy: str
    """Advice for any other value."""


def _negated(value: Any) -> Any:
    return not value if isinstance(value, bool) else value


def _moved(section: str, to: str, *names: str) -> dict[str, Renamed]:
    return {f"{section}.{name}": Renamed(f"{to}.{name}") for name in names}


def _fused(value: Any) -> Any:
    return {True: "fused", False: "foreach"}[value] if isinstance(value, bool) else value


def _float8_converter(value: Any) -> Any:
    return ["quantize.linear.float8"] * value if isinstance(value, bool) else value


_GONE = "leave it out, as torchtitan no longer has it"
_SPLIT = "name the modules of each stage in parallelism.module_fqns_per_model_part"
_MICROBATCHES = "set parallelism.pipeline_parallel_microbatch_size, the sequences in each and not their number"
_FLOAT8 = (
    *("enable_fsdp_float8_all_gather", "precompute_float8_dynamic_scale_for_fsdp"),
    *("recipe_name", "filter_fqns", "emulate"),
)

RENAMED: Mapping[str, Renamed] = MappingProxyType(
    {
        "job.print_args": Renamed("job.print_config"),
        "metrics.enable_color_printing": Renamed("metrics.disable_color_printing", _negated),
        "metrics.rank_0_only": Renamed("metrics.save_for_all_ranks", _negated),
        "optimizer.fused": Renamed("optimizer.implementation", _fused),
        "lr_scheduler.lr_min": Renamed("lr_scheduler.min_lr_factor"),
        "training.batch_size": Renamed("training.local_batch_size"),
        "training.warmup_steps": Renamed("lr_scheduler.warmup_steps"),
        "training.compile": Renamed("compile.enable"),
        "training.seed": Renamed("debug.seed"),
        "training.deterministic": Renamed("debug.deterministic"),
        "training.debug_moe_force_load_balance": Renamed("debug.moe_force_load_balance"),
        "training.enable_loss_parallel": Renamed("parallelism.disable_loss_parallel", _negated),
        **_moved(
            "training",
            "parallelism",
            *("data_parallel_replicate_degree", "data_parallel_shard_degree", "fsdp_reshard_after_forward"),
            *("tensor_parallel_degree", "disable_loss_parallel"),
        ),
        **_moved(
            "experimental",
            "parallelism",
            *("context_parallel_degree", "context_parallel_rotate_method", "enable_async_tensor_parallel"),
            *("pipeline_parallel_degree", "pipeline_parallel_schedule", "pipeline_parallel_schedule_csv"),
        ),
        "checkpoint.enable_checkpoint": Renamed("checkpoint.enable"),
        "checkpoint.initial_load_model_weights_only": Renamed("checkpoint.initial_load_model_only"),
        "checkpoint.last_save_model_weights_only": Renamed("checkpoint.last_save_model_only"),
        "checkpoint.model_weights_only": Renamed("checkpoint.last_save_model_only"),
        "float8.enable_float8_linear": Renamed("model.converters", _float8_converter),
        **_moved("float8", "quantize.linear.float8", *_FLOAT8),
        "float8.moe_fqns_prototype": Renamed("quantize.grouped_mm.float8.fqns"),
        **_moved("mx", "quantize.linear.mx", "recipe_name", "filter_fqns", "mxfp8_dim1_cast_kernel_choice"),
        "mx.moe_fqns_prototype": Renamed("quantize.grouped_mm.mx.fqns"),
        "memory_estimation.enabled": Renamed("memory_estimation.enable"),
        "validation.enabled": Renamed("validation.enable"),
        # Those of 0.3.
        "dump_folder": Renamed("job.dump_folder"),
        "hf_assets_path": Renamed("model.hf_assets_path"),
        **_moved(
            "profiler",
            "profiling",
            *("enable_profiling", "save_traces_folder", "profile_freq", "profiler_active", "profiler_warmup"),
            *("enable_memory_snapshot", "save_memory_snapshot_folder"),
        ),
        **_moved("dataloader", "training", "dataset", "dataset_path"),
        **_moved("validator", "validation", "enable", "freq", "steps"),
        **_moved("compile", "parallelism", "enable_async_tensor_parallel"),
        **_moved("debug", "job", "print_config", "save_config_file"),
    }
)

REMOVED: Mapping[str, Removed] = MappingProxyType(
    {
        "job.use_for_integration_test": Removed(ANY, _GONE),
        "model.norm_type": Removed("rmsnorm", "leave it out, as all models normalize by RMSNorm"),
        "parallelism.enable_compiled_autograd": Removed(False, _GONE),
        "experimental.enable_compiled_autograd": Removed(False, _GONE),
        "parallelism.pipeline_parallel_split_points": Removed([], _SPLIT),
        "experimental.pipeline_parallel_split_points": Removed([], _SPLIT),
        "parallelism.pipeline_parallel_microbatches": Removed(None, _MICROBATCHES),
        "experimental.pipeline_parallel_microbatches": Removed(None, _MICROBATCHES),
        "experimental.custom_model_path": Removed("", "leave it out, as only elastic_train's own models are trained"),
        "checkpoint.interval_type": Removed("steps", "leave it out, as checkpoint.interval counts training steps"),
        "float8.force_recompute_fp8_weight_in_bwd": Removed(ANY, _GONE),
        "mx.use_fp8_dim1_cast_triton_kernel": Removed(ANY, _GONE),
    }
)

SECTIONS = frozenset(name.rpartition(".")[0] for name in (*RENAMED, *REMOVED) if "." in name)
"""Tables that contain such names. Some of them are not in the schema."""

FAULT_TOLERANCE_MODULE = "torchtitan.components.ft.config"
"""``job.custom_config_module`` of torchtitan 0.2's own fault-tolerance files: it made [fault_tolerance] known there."""


def old_name_error(name: str) -> str:
    """Return the error message for a renamed or removed name used as a flag; empty for any other name."""
    if name in RENAMED:
        key, convert = RENAMED[name]
        advice = "" if convert(True) is True else f": in place of true, write {json.dumps(convert(True))}"
        return f"{name} is {key} now{advice}"
    return f"{name} is gone: {REMOVED[name].remedy}" if name in REMOVED else ""
