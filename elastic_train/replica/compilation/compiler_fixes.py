"""Adapts torch's compiler to the model, in a rank with ``compile.enable``.

Without this, some layouts fail in their first step, and a second compilation repeats much of the first.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.metadata import version
from typing import Any

from elastic_train import titan_fixes  # isort: skip

import torch
from torch import nn
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.distributed.tensor import DTensor

from elastic_train.config import RunConfig
from elastic_train.config.parallelism import schedule_name

_SDPA_CHOICE = ("torch.nn.attention._backend_from_string", "torch.nn.attention._sdpa_kernel")
"""What ``sdpa_kernel`` puts into a graph. They depend only on their arguments, which are part of the cache's key."""

_UNSPLIT_BACKWARD = ("1F1B", "GPipe", "Interleaved1F1B", "LoopedBFS")
"""The pipeline schedules that compute the gradients of inputs and of weights in one pass."""


class _Policies:
    """Holds the policies of selective checkpointing. A cache's key pickles them, which needs a global name."""


def adapt_compiler(model_parts: Sequence[Any], config: RunConfig) -> None:
    """Call this after the model is built, and before it first runs."""
    if not config.compile.enable:
        return
    _make_cacheable(model_parts, config)
    parallelism = config.parallelism
    if parallelism.tensor_parallel_degree > 1:
        for embedding in filter(None, (part.tok_embeddings for part in model_parts)):
            embedding.register_forward_hook(_await_output)
    if parallelism.pipeline_parallel_degree > 1 and schedule_name(config) not in _UNSPLIT_BACKWARD:
        # The first pass must not overwrite what the second still reads.
        torch._functorch.config.donated_buffer = False
    if titan_fixes.DEVICE.kind == "cpu":
        _recompute_attention_without_seed()
        _precompile_headers_only_for_use()


def _make_cacheable(model_parts: Sequence[Any], config: RunConfig) -> None:
    """Let AOTAutograd cache the model's blocks. It passes over a graph with any Python function unknown to it."""
    from torch._inductor import config as inductor

    marked = inductor.unsafe_marked_cacheable_functions
    inductor.unsafe_marked_cacheable_functions = marked | dict.fromkeys(_SDPA_CHOICE, str(torch.__version__))
    for path, module in (named for part in model_parts for named in part.named_modules()):
        if policy := getattr(getattr(module, "checkpoint_fn", None), "keywords", {}).get("context_fn"):
            # Each layer has its own, as the settings may name the modules of single layers.
            name = path.replace(".", "_")
            setattr(_Policies, name, policy)
            policy.__module__, policy.__qualname__ = __name__, f"{_Policies.__name__}.{name}"
            policy.cache_hash = f"{version('torchtitan')} {config.activation_checkpoint}"


def _await_output(module: nn.Module, inputs: object, output: torch.Tensor) -> None:
    """Give the first block a plain shard, as the others get. Its graph would not fit them, yet be used for them."""
    if isinstance(output, DTensor) and isinstance(output._local_tensor, AsyncCollectiveTensor):
        output._local_tensor = output._local_tensor.wait()


def _recompute_attention_without_seed() -> None:
    """Keep the partitioner from saving the generator's state for a CPU's attention, the models' only seeded operation.

    Without dropout it draws nothing. torch mistakes a saved device mesh for that state, and so fails with activation
    checkpointing under tensor or expert parallelism.
    """
    from torch._functorch import partitioners

    attention = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default

    def has_others(joint: torch.fx.GraphModule) -> bool:
        targets = {node.target for node in joint.graph.nodes if partitioners.must_recompute(node)} - {attention}
        return any(torch.Tag.nondeterministic_seeded in getattr(target, "tags", ()) for target in targets)

    partitioners.has_recomputable_rng_ops = has_others  # type: ignore[assignment]


def _precompile_headers_only_for_use() -> None:
    """Keep Inductor from precompiling its C++ headers while all graphs come from the cache, with their libraries.

    It does so before it looks for a library, and outside of the cache's folder. On a new host that takes seconds.
    """
    from torch._dynamo.utils import counters
    from torch._inductor import codecache

    precompile = codecache._precompile_header

    def unless_cached(*arguments: Any, **options: Any) -> str | None:
        compiles = counters["inductor"]["fxgraph_cache_miss"] or counters["inductor"]["fxgraph_cache_bypass"]
        return precompile(*arguments, **options) if compiles else None

    codecache._precompile_header = unless_cached  # type: ignore[assignment]
