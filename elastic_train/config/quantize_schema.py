"""The [quantize] section: the settings of the converters that ``model.converters`` names.

Keys and defaults are those of torchtitan v0.2.2. ``replica.titan.quantization`` gives them to the converters of 0.3.
"""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Strings, section


@section
class Float8LinearConfig:
    """Float8 in linear layers."""

    enable_fsdp_float8_all_gather: bool = False
    """Gather parameters in float8."""

    precompute_float8_dynamic_scale_for_fsdp: bool = False
    """Compute all scales in one reduction."""

    recipe_name: Literal["tensorwise", "rowwise", "rowwise_with_gw_hp"] | None = None
    """One scale for each tensor, which is fastest, or for each row, which is more accurate; rowwise_with_gw_hp also
    computes the weights' gradients without float8. Unset: tensorwise."""

    filter_fqns: Strings = ()
    """Layers whose name contains one of these stay as they are, such as "output" and "router.gate". The entry
    "auto_filter_small_kn" adds those that are too small to gain."""

    emulate: bool = False
    """Round to float8 with one scale for each tensor, but multiply in float32. It is slow, and runs on any device."""


@section
class MXLinearConfig:
    """MXFP8 in linear layers."""

    mxfp8_dim1_cast_kernel_choice: Literal["triton", "cuda", "torch"] = "triton"
    """Which kernel casts along the first dimension."""

    recipe_name: str = "mxfp8_cublas"
    """How values are scaled."""

    filter_fqns: Strings = ("output",)
    """Layers whose name contains one of these stay as they are."""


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
    """Convert only the experts whose name contains one of these, such as "layers.3."; empty: all."""


@section
class MXGroupedMMConfig:
    """MXFP8 in the experts' grouped products."""

    recipe_name: Literal["mxfp8"] = "mxfp8"
    """How values are scaled."""

    fqns: Strings | str = ()
    """Convert only the experts whose name contains one of these, such as "layers.3."; empty: all."""


@section
class QuantizeGroupedMMConfig:
    """Low precision in the experts' grouped products."""

    float8: Float8GroupedMMConfig = Float8GroupedMMConfig()
    """Float8 in the experts' grouped products."""

    mx: MXGroupedMMConfig = MXGroupedMMConfig()
    """MXFP8 in the experts' grouped products."""


@section
class QuantizeConfig:
    """Matrix products in low precision. A table is in force if model.converters names it."""

    linear: QuantizeLinearConfig = QuantizeLinearConfig()
    """Low precision in linear layers."""

    grouped_mm: QuantizeGroupedMMConfig = QuantizeGroupedMMConfig()
    """Low precision in the experts' grouped products."""
