"""What only an accelerator refuses, found before a job waits in a queue.

A CPU trains with other kernels, which have none of these limits. So they hold for a config that asks for accelerators,
and for any config on a machine that has some. They stop a run, but not the commands that only plan or describe one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from importlib.metadata import requires, version

from elastic_train.config.keys import Problem, setting_text
from elastic_train.config.model.schema import is_wrapped, shape_of
from elastic_train.config.schema import RunConfig

_SMALLEST_HEAD = 16
"""Triton, in which flex attention is written, multiplies no narrower matrices."""
_ROW_MULTIPLE = 8
"""The grouped matmul of experts takes rows of whole 16 bytes, in bfloat16."""
_MOST_EXPERTS = 1023
"""Of one rank: the grouped matmul prepares them in one block of threads."""
_AMD = re.compile(r"AMD\.COM/|(?<![A-Z])MI[0-9]{3}")
_FLEX_COMPILERS = ("inductor", "aot_eager")


def asks_for_accelerators(config: RunConfig) -> str:
    """Return the key by which the config asks for accelerators; empty if it may train on CPUs."""
    scheduler = config.scheduler
    asks = {
        "diloco.backend": config.diloco.backend == "nccl",
        "scheduler.slurm.gpus_per_node": scheduler.kind == "slurm" and scheduler.slurm.gpus_per_node > 0,
        "scheduler.slurm.gres": scheduler.kind == "slurm" and "gpu" in scheduler.slurm.gres,
        "scheduler.skypilot.accelerators": scheduler.kind == "skypilot" and bool(scheduler.skypilot.accelerators),
        "scheduler.kubernetes.resources": scheduler.kind == "kubernetes"
        and any("gpu" in name for name in scheduler.kubernetes.resources),
    }
    return next((key for key, is_asking in asks.items() if is_asking), "")


def gpu_hints(config: RunConfig) -> str:
    """Return, in capitals, all that the config may say about the kind of its GPUs."""
    scheduler, slurm, pods = config.scheduler, config.scheduler.slurm, config.scheduler.kubernetes
    texts = (config.job.description, slurm.partition, slurm.gres, slurm.constraint, scheduler.skypilot.accelerators)
    return " ".join((*texts, *pods.node_selector, *pods.resources)).upper()


def uses_nccl_on_cuda(config: RunConfig) -> bool:
    """Return whether the replicas exchange by NCCL itself, as far as the config and this environment's torch tell."""
    return config.diloco.backend == "nccl" and not _AMD.search(gpu_hints(config)) and "rocm" not in version("torch")


def overlap_notes(config: RunConfig) -> Iterator[str]:
    """Yield a note if averaged gradients take the slower path. The configs of earlier releases ask for it."""
    if config.diloco.traits.averages_gradients and config.diloco.overlap_backward and uses_nccl_on_cuda(config):
        yield (
            "diloco.overlap_backward = true hides nothing with NCCL on NVIDIA's GPUs, and copies the gradients through "
            "the host: there, false is faster"
        )


def accelerator_problem(config: RunConfig) -> str:
    """Return why the accelerators that a checked config asks for cannot train it; else an empty string."""
    problems = refused_by_accelerators(config) if asks_for_accelerators(config) else ()
    return "; ".join(problem.text for problem in problems)


def refused_by_accelerators(config: RunConfig) -> Iterator[Problem]:
    """Yield the settings with which a rank fails on an accelerator. The degrees must fit the model."""
    if not is_wrapped(config.model):
        yield from _attention(config)
    if shape_of(config.model).experts:
        yield from _experts(config)
    degrees, orchestrator = config.parallelism, config.orchestrator
    tensor, on_host = degrees.tensor_parallel_degree, orchestrator.procs_per_replica // orchestrator.hosts_per_replica
    if degrees.enable_async_tensor_parallel and on_host % tensor:
        keys = ("parallelism.enable_async_tensor_parallel", "parallelism.tensor_parallel_degree")
        yield Problem(
            (*keys, "orchestrator.hosts_per_replica"),
            f"{setting_text(config, keys[0])} shares memory among the GPUs of one host, but "
            f"{setting_text(config, keys[1])} does not divide a host's {on_host} ranks: change one of them",
        )


def gpu_compiler(config: RunConfig) -> str:
    """Return ``compile.backend``, or the default if that cannot compile the flex attention of a GPU."""
    compiler = config.compile
    compiles_flex = compiler.enable and "model" in compiler.components and not is_wrapped(config.model)
    return "inductor" if compiles_flex and compiler.backend not in _FLEX_COMPILERS else compiler.backend


def shared_torch_note(config: RunConfig) -> str:
    """Return a note if SLURM's ranks would refuse this environment's torch; else an empty string.

    It is no error, because the hosts may have another environment under the same path.
    """
    scheduler, key = config.scheduler, asks_for_accelerators(config)
    if scheduler.kind != "slurm" or scheduler.python or scheduler.slurm.container_image or not key:
        return ""
    build = version("torch")
    finding = f"this environment has torch {build}, and the ranks will fail if the hosts share it"
    alternative = "or name the hosts' own environment in scheduler.python"
    if build.endswith("+cpu"):
        asks = f"{setting_text(config, key)} asks for GPUs"
        return f"{asks}, but {finding}: install a build for them, {alternative}"
    # PyPI's build for CUDA names no platform, and neither do some builds for ROCm.
    platform = build.partition("+")[2]
    is_cuda = (
        platform.startswith("cu")
        if platform
        else any(requirement.startswith("nvidia-") for requirement in requires("torch") or ())
    )
    if config.diloco.backend == "nccl" and is_cuda and build.startswith("2.13."):
        return (
            f'diloco.backend = "nccl" needs torch 2.14 or newer with CUDA, but {finding}: install that, use "gloo", '
            f"{alternative}"
        )
    return ""


def _attention(config: RunConfig) -> Iterator[Problem]:
    shape = shape_of(config.model)
    widths = {"model.head_dim": shape.head_dim}
    if shape.family == "deepseek_v3":
        widths = {
            "model.head_dim + model.qk_rope_head_dim": shape.head_dim + shape.rope_head_dim,
            "model.v_head_dim": shape.v_head_dim,
        }
    for keys, width in widths.items():
        if width < _SMALLEST_HEAD:
            yield Problem(
                (*keys.split(" + "), "model.n_heads", "model.dim"),
                f"{keys} = {width} is too small for a GPU's attention: make it {_SMALLEST_HEAD} at least",
            )


def _experts(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    shape, degrees = shape_of(config.model), config.parallelism
    needs = "which the experts need on a GPU"
    if shape.dim % _ROW_MULTIPLE:
        yield Problem(("model.dim",), f"model.dim = {shape.dim} is not divisible by {_ROW_MULTIPLE}, {needs}")
    # Expert parallelism keeps each expert whole.
    parts = 1 if degrees.expert_parallel_degree > 1 else degrees.tensor_parallel_degree
    if shape.expert_hidden % (_ROW_MULTIPLE * parts):
        split = f" with {setting('parallelism.tensor_parallel_degree')}" if parts > 1 else ""
        yield Problem(
            ("model.moe_hidden_dim", "parallelism.tensor_parallel_degree"),
            f"model.moe_hidden_dim = {shape.expert_hidden} is not divisible by {_ROW_MULTIPLE * parts}, {needs}{split}",
        )
    if (per_rank := shape.experts // degrees.expert_parallel_degree) > _MOST_EXPERTS:
        yield Problem(
            ("model.num_experts", "parallelism.expert_parallel_degree"),
            f"model.num_experts = {shape.experts} gives a rank {per_rank} experts, and a GPU computes "
            f"{_MOST_EXPERTS} at most: raise parallelism.expert_parallel_degree",
        )
