"""Memory that a rank needs, on its accelerator and on its host: an estimate, made of parts that say what they are.

Parameters, gradients and optimizer states are exact. Activations are counted tensor by tensor for torchtitan's layer,
in the way of "Reducing Activation Recomputation in Large Transformer Models" (arXiv 2205.05198, section 4): what the
backward pass needs, for attention that never makes its matrix. What the outer sync takes is in docs/diloco.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from elastic_train.config import RunConfig
from elastic_train.config.flavors import SHAPES, Shape
from elastic_train.config.pipeline import kept_microbatches
from elastic_train.planning.parameters import Share, share_of

_BYTES = {"float32": 4, "bfloat16": 2}
_OUTER_BYTES = 4
"""Anchor, momentum and everything else of the outer sync are float32."""

_LOSS_CHUNKS = 8
"""Parts of a sequence whose logits are in memory one after the other (``ChunkedLossWrapper`` of torchtitan)."""
_LOSS_BYTES = 14
"""For each logit: itself in bfloat16, and in float32 its log-softmax and the gradients of both."""
_NORMALIZER_BYTES = 4
"""That attention keeps for each head of a token, and a norm for each token."""
_BUCKETS = 3
"""Buffers of the size of a bucket; compression takes up to as many again."""

_RUNTIME_BYTES = 2_000_000_000
"""Assumed: the context on an accelerator with the buffers of its collective library."""
_PROCESS_BYTES = 2_000_000_000
"""Assumed: Python, torch and its libraries in one rank, without tensors."""
_CPU_PROCESS_BYTES = 800_000_000
"""The same on a machine without accelerators, whose libraries are smaller."""
_STANDBY_BYTES = 640_000_000
"""Measured, for each rank of a standby at worst: on a host where ranks cannot be forked (docs/architecture.md)."""


@dataclass(frozen=True, kw_only=True)
class Item:
    """A part of the memory of a rank."""

    what: str
    size: int
    """Bytes."""


@dataclass(frozen=True, kw_only=True)
class Memory:
    """What the fullest rank needs."""

    device: tuple[Item, ...]
    host: tuple[Item, ...]
    spare: int
    """Bytes more on the host, at most, once it has kept a snapshot for a slow peer."""

    @property
    def on_device(self) -> int:
        return sum(item.size for item in self.device)

    @property
    def on_host(self) -> int:
        return sum(item.size for item in self.host)


def memory_of(config: RunConfig, *, accelerated: bool = True) -> Memory:
    """What a rank of this config needs.

    Args:
        accelerated: whether it has an accelerator. One without has both on its host; it trains in float32, with its
            logits in one piece (docs/architecture.md).
    """
    share = share_of(config)
    if not accelerated:
        config = replace(config, training=replace(config.training, mixed_precision_param="float32"))
    trained, outer = tuple(_trained(config, share, accelerated)), tuple(_outer_sync(config, share))
    offloads, at_wire = config.training.enable_cpu_offload, config.diloco.backend == "nccl"
    states, work = trained[:3], trained[3:]
    device = (*(() if offloads else states), *work, *(outer if at_wire else ()), *_outer_state(config, share, "device"))
    host = (
        *(states if offloads else ()),
        *_outer_state(config, share, "host"),
        *(() if at_wire else outer),
        Item(
            what="Python, torch and libraries (assumed)",
            size=_PROCESS_BYTES if accelerated else _CPU_PROCESS_BYTES,
        ),
        *([Item(what="standby", size=_STANDBY_BYTES * config.recovery.standbys)] if config.recovery.standby else []),
    )
    return Memory(device=device, host=host, spare=_spare(config, share))


def activations_per_token(shape: Shape, mode: str, element: int = 2) -> int:
    """Bytes that one layer keeps of one token until its backward pass.

    none: the input of each norm, of each product and of attention. selective: the layer's input, what attention gives,
    and every second product in the order of the layer (torchtitan's ``SelectiveAC``). full: the layer's input alone.

    Args:
        mode: of activation_checkpoint.mode.
        element: bytes of a number.
    """
    attention = _NORMALIZER_BYTES * shape.heads
    match mode:
        case "full":
            return element * shape.dim
        case "selective":
            return element * (4 * shape.dim + 2 * shape.kv_dim + shape.hidden) + attention
    # The compiler keeps at most what there would be without recomputing.
    norms = 2 * _NORMALIZER_BYTES
    return element * (6 * shape.dim + 2 * shape.kv_dim + 4 * shape.hidden) + attention + norms


def _trained(config: RunConfig, share: Share, accelerated: bool) -> Iterator[Item]:
    """Parameters, gradients, moments; then what comes and goes within a step."""
    number = _BYTES[config.training.dtype]
    yield Item(what="parameters", size=number * share.numel)
    yield Item(what="gradients", size=number * share.numel)
    yield Item(what="moments of the inner optimizer", size=2 * number * share.numel)
    yield Item(what="gathered by FSDP", size=_gathered(config, share))
    yield Item(what="activations", size=_activations(config, share))
    yield Item(what="logits and loss", size=_loss(config, in_chunks=accelerated))
    if accelerated:
        yield Item(what="context and collective library (assumed)", size=_RUNTIME_BYTES)


def _gathered(config: RunConfig, share: Share) -> int:
    """The largest unit whole, with its gradient before and after the cast for the reduction, and the layer behind it,
    which FSDP fetches ahead (``torch.distributed.fsdp.fully_shard``)."""
    cast, reduced = _BYTES[config.training.mixed_precision_param], _BYTES[config.training.mixed_precision_reduce]
    policy, pipelined = config.parallelism.fsdp_reshard_after_forward, config.parallelism.pipeline_parallel_degree > 1
    stays = policy == "never" or (policy == "default" and pipelined)
    parameters = share.gathered if stays else share.largest_unit + share.largest_layer
    return cast * parameters + (cast + reduced) * share.largest_unit


def _activations(config: RunConfig, share: Share) -> int:
    shape, mode = SHAPES[config.model.flavor], config.activation_checkpoint.mode
    element = _BYTES[config.training.mixed_precision_param]
    kept = activations_per_token(shape, mode, element)
    # While a layer goes backward, it has what it would have kept.
    again = activations_per_token(shape, "none", element) - kept
    parallelism, training = config.parallelism, config.training
    sequences, in_flight = training.local_batch_size, 1
    if parallelism.pipeline_parallel_degree > 1:
        sequences = parallelism.pipeline_parallel_microbatch_size
        in_flight = kept_microbatches(config)
    return _tokens(config, sequences) * (kept * share.layers * in_flight + again) // parallelism.tensor_parallel_degree


def _loss(config: RunConfig, *, in_chunks: bool) -> int:
    pipelined = config.parallelism.pipeline_parallel_degree > 1
    sequences = config.parallelism.pipeline_parallel_microbatch_size if pipelined else config.training.local_batch_size
    tokens = _tokens(config, sequences)
    logits = tokens * SHAPES[config.model.flavor].vocabulary // config.parallelism.tensor_parallel_degree
    # A pipeline has the whole loss inside its schedule.
    return _LOSS_BYTES * logits // (_LOSS_CHUNKS if in_chunks and not pipelined else 1)


def _tokens(config: RunConfig, sequences: int) -> int:
    return sequences * config.training.seq_len // config.parallelism.context_parallel_degree


def _outer_state(config: RunConfig, share: Share, place: str) -> Iterator[Item]:
    """What stays from sync to sync, as far as it is there."""
    diloco, moments = config.diloco, 2 * _BYTES[config.training.dtype] * share.numel
    pair = 2 * _OUTER_BYTES * share.numel
    if diloco.engine == "torchft":
        if place == "host":
            yield Item(what="parameters of the last sync", size=_BYTES[config.training.dtype] * share.numel)
        else:
            yield Item(what="outer momentum", size=_BYTES[config.training.dtype] * share.numel)
        return
    if place == diloco.anchor_device:
        yield Item(what="anchor and outer momentum", size=pair)
        yield Item(what="candidate for both", size=pair)
    if place == "host":
        shown = moments + (pair if diloco.anchor_device == "device" else 0)
        yield Item(what="snapshots for peers", size=shown * config.peer_ckpt.snapshots)


def _outer_sync(config: RunConfig, share: Share) -> Iterator[Item]:
    """What the exchange needs, where the group wants its tensors."""
    diloco, replicas = config.diloco, config.orchestrator.replicas
    if diloco.engine == "torchft":
        yield Item(what="averaged pseudo-gradient", size=_OUTER_BYTES * share.numel // diloco.fragments)
        return
    buckets = _BUCKETS if diloco.compression == "none" else 2 * _BUCKETS
    yield Item(what="buckets of the outer sync", size=buckets * (diloco.bucket_mb << 20))
    if diloco.overlap_steps:
        yield Item(what="stored pseudo-gradient", size=_OUTER_BYTES * share.numel // diloco.fragments)
    if diloco.compression != "none" and replicas > 1:
        summed = 2 * _OUTER_BYTES * share.numel // replicas if replicas > 2 else 0
        yield Item(what="error feedback", size=2 * _OUTER_BYTES * share.numel + summed)


def _spare(config: RunConfig, share: Share) -> int:
    """An anchor on the accelerator is shown by a copy, so keeping that takes nothing more."""
    keeps = config.diloco.engine == "elastic" and config.peer_ckpt.snapshots > 1
    return 2 * _OUTER_BYTES * share.numel if keeps and config.diloco.anchor_device == "host" else 0
