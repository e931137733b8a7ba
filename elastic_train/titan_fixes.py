"""Patches torchtitan 0.3.0 for the installed torch and device. Import it before any torchtitan module.

Other torchtitan modules bind the device's name and module when they are imported, so both are set here first.
"""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
import torchtitan.tools.utils as titan_utils
from torch.distributed import distributed_c10d
from torch.distributed.pipelining.schedules import PipelineScheduleMulti, PipelineScheduleSingle
from torch.distributed.pipelining.stage import _PipelineStageBase

from elastic_train.device import detect

DEVICE = detect()

titan_utils.device_type = DEVICE.type
titan_utils.device_module = DEVICE.module

if not hasattr(dist, "set_timeout"):
    # torchtitan 0.3.0 calls a function that torch has from 2.14 on; before, it had this private name.
    dist.set_timeout = distributed_c10d._set_pg_timeout  # type: ignore[attr-defined]


def _import_without_compiler(module: str) -> None:
    """Import a module, deferring its ``torch.compile`` calls until their functions are used."""
    compile_now = torch.compile

    def compile_later(function: Callable[..., Any], **options: Any) -> Callable[..., Any]:
        compiled = functools.cache(lambda: compile_now(function, **options))

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return compiled()(*args, **kwargs)

        return call

    torch.compile = compile_later  # type: ignore[assignment]
    try:
        import_module(module)
    finally:
        torch.compile = compile_now


if DEVICE.kind == "cpu":
    # It compiles flex attention, which a CPU does not train with. The compiler is a fifth of all imports.
    _import_without_compiler("torchtitan.models.common.attention")
    # The router of experts asks for float32, which a CPU computes in anyway.
    warnings.filterwarnings("ignore", message="In CPU autocast, but the target dtype is not supported")


def _takes_microbatches(step: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a schedule's ``step`` to accept a batch that is already split, as torch does from 2.14 on."""

    @functools.wraps(step)
    def stepped(
        schedule: Any,
        *args: Any,
        arg_mbs: list[Any] | None = None,
        kwarg_mbs: list[Any] | None = None,
        target_mbs: list[Any] | None = None,
        losses: list[Any] | None = None,
        return_outputs: bool = True,
        loss_kwargs: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> Any:
        if kwarg_mbs is None:
            return step(
                schedule, *args, losses=losses, return_outputs=return_outputs, loss_kwargs=loss_kwargs, **kwargs
            )
        for stage in [schedule._stage] if isinstance(schedule, PipelineScheduleSingle) else schedule._stages:
            stage.has_backward = schedule._has_backward
            stage.clear_runtime_states()
        schedule._step_microbatches(arg_mbs, kwarg_mbs, target_mbs, losses, return_outputs, loss_kwargs=loss_kwargs)
        return None

    return stepped


for _schedule in (PipelineScheduleSingle, PipelineScheduleMulti):
    if "arg_mbs" not in inspect.signature(_schedule.step).parameters:
        _schedule.step = _takes_microbatches(_schedule.step)  # type: ignore[method-assign]


def _only_with_backward(pass_on: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method that passes gradients between local stages, to skip it in evaluations, which have none."""

    @functools.wraps(pass_on)
    def passed_on(stage: _PipelineStageBase, *args: Any) -> Any:
        return pass_on(stage, *args) if stage.has_backward else None

    return passed_on


# Schedules in which a rank has neighbouring stages (a V) cannot evaluate without this.
_PipelineStageBase.get_local_bwd_output = _only_with_backward(  # type: ignore[method-assign]
    _PipelineStageBase.get_local_bwd_output
)
_PipelineStageBase.set_local_bwd_input = _only_with_backward(  # type: ignore[method-assign]
    _PipelineStageBase.set_local_bwd_input
)
