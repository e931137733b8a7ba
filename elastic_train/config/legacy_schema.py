"""Sections that exist only so that torchtitan's v0.2.2 files load.

[fault_tolerance] holds aliases of our keys, which `load` resolves. The features of the other sections are
unsupported: see `key_conditions`.
"""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Count, Fraction, PositiveInt, StringLists, section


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
