"""Sections that exist only so that torchtitan's v0.2.2 files load.

[fault_tolerance] holds aliases of our keys, which `load` resolves. The features of the other sections are
unsupported: see `key_conditions`.
"""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Count, Fraction, PositiveInt, StringLists, Strings, section


@section
class FaultToleranceConfig:
    """torchtitan's torchft settings. With enable = true they are aliases of elastic_train's keys. An unset alias leaves
    elastic_train's default."""

    enable: bool = False
    """Treat the keys below as aliases. Replicas are fault tolerant in any case."""

    process_group: Literal["gloo", "nccl"] | None = None
    """Alias of diloco.backend."""

    process_group_timeout_ms: PositiveInt | None = None
    """Alias of diloco.timeout_s, in milliseconds."""

    replica_id: Count | None = None
    """Which replica this is."""

    group_size: Count | None = None
    """Alias of orchestrator.replicas; 0 means not set."""

    min_replica_size: Count | None = None
    """Alias of lighthouse.min_replicas."""

    semi_sync_method: Literal["diloco", "local_sgd"] | None = None
    """Sync method of the replicas; only diloco."""

    sync_steps: Count | None = None
    """Alias of diloco.sync_every; torchtitan's default was 5."""

    should_quantize: bool | None = None
    """Alias of diloco.compression: true is "int8", false is "none"."""

    fragment_sync_delay: Count | None = None
    """Alias of diloco.overlap_steps."""

    fragment_update_alpha: Fraction | None = None
    """Alias of diloco.merge_alpha."""

    module_fqns_per_model_fragment: StringLists = ()
    """Modules of each fragment by their full names."""

    num_fragments: Count | None = None
    """Alias of diloco.fragments."""


@section
class ExperimentalConfig:
    """torchtitan's hooks for custom code."""

    custom_import: str = ""
    """Python module to import at the start."""

    custom_args_module: str = ""
    """Old name of job.custom_config_module."""


@section
class MemoryEstimationConfig:
    """torchtitan's estimate of memory instead of a run."""

    enable: bool = False
    """Estimate memory and end."""

    disable_fake_mode: bool = False
    """Estimate with real tensors."""


@section
class Float8LinearConfig:
    """Float8 in linear layers."""

    enable_fsdp_float8_all_gather: bool = False
    """Gather parameters in float8."""

    precompute_float8_dynamic_scale_for_fsdp: bool = False
    """Compute all scales in one reduction."""

    recipe_name: Literal["tensorwise", "rowwise", "rowwise_with_gw_hp"] | None = None
    """How values are scaled."""

    filter_fqns: Strings = ()
    """Modules that stay as they are."""

    emulate: bool = False
    """Emulate float8 where the hardware has none."""


@section
class MXLinearConfig:
    """MXFP8 in linear layers."""

    mxfp8_dim1_cast_kernel_choice: Literal["triton", "cuda", "torch"] = "triton"
    """Which kernel casts along the first dimension."""

    recipe_name: str = "mxfp8_cublas"
    """How values are scaled."""

    filter_fqns: Strings = ("output",)
    """Modules that stay as they are."""


@section
class QuantizeLinearConfig:
    """Low precision in linear layers."""

    float8: Float8LinearConfig = Float8LinearConfig()
    """Float8 in linear layers."""

    mx: MXLinearConfig = MXLinearConfig()
    """MXFP8 in linear layers."""


@section
class Float8GroupedMMConfig:
    """Float8 in the experts' grouped products."""

    fqns: Strings | str = ()
    """Modules that are converted."""


@section
class MXGroupedMMConfig:
    """MXFP8 in the experts' grouped products."""

    recipe_name: Literal["mxfp8"] = "mxfp8"
    """How values are scaled."""

    fqns: Strings | str = ()
    """Modules that are converted."""


@section
class QuantizeGroupedMMConfig:
    """Low precision in the experts' grouped products."""

    float8: Float8GroupedMMConfig = Float8GroupedMMConfig()
    """Float8 in the experts' grouped products."""

    mx: MXGroupedMMConfig = MXGroupedMMConfig()
    """MXFP8 in the experts' grouped products."""


@section
class QuantizeConfig:
    """Low-precision training."""

    linear: QuantizeLinearConfig = QuantizeLinearConfig()
    """Low precision in linear layers."""

    grouped_mm: QuantizeGroupedMMConfig = QuantizeGroupedMMConfig()
    """Low precision in the experts' grouped products."""
