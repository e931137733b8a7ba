"""Count the parameters of a rank, and estimate its accelerator and host memory.

Shapes follow ``torchtitan.models``, with one fused projection to queries, keys and values. Sharding follows
torchtitan's order: pipeline stages, tensor parallelism by rows or columns, then FSDP. FSDP splits rows over the data
and context parallel ranks, and pads the last shards. Expert parallelism deals out whole experts, in place of tensor
parallelism, and FSDP splits them over the ranks that are left.

Parameters, gradients and optimizer states are exact. Activations kept for the backward pass are counted per tensor, as
in "Reducing Activation Recomputation in Large Transformer Models" (arXiv 2205.05198, section 4). Attention is assumed
never to materialize its matrix. See docs/diloco.md for the outer sync's memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import prod

from elastic_train.config import RunConfig
from elastic_train.config.flavors import Shape
from elastic_train.config.model_schema import shape_of
from elastic_train.config.parallelism import expert_ranks, kept_microbatches, modules_of_ranks

_BYTES = {"float32": 4, "bfloat16": 2}
_OUTER_BYTES = 4
"""Anchor, momentum and everything else of the outer sync are float32."""

_LOSS_CHUNKS = 8
"""Parts of a sequence whose logits are in memory one after the other (``ChunkedLossWrapper`` of torchtitan)."""
_LOSS_BYTES = 14
"""For each logit: itself in bfloat16, and in float32 its log-softmax and the gradients of both."""
_NORMALIZER_BYTES = 4
"""Kept per token by each attention head and each norm."""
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
class Weight:
    """One parameter."""

    shape: tuple[int, ...]
    split: int | None = 0
    """The dimension that tensor parallelism divides; None: every rank of it has the whole."""
    is_routed: bool = False
    """Its first dimension counts experts."""

    @property
    def numel(self) -> int:
        return prod(self.shape)

    def gathered(self, tensor_parallel: int) -> int:
        """Return the elements on one rank while FSDP has the parameter gathered."""
        return self.numel if self.split is None else self.numel // tensor_parallel

    def shard(self, tensor_parallel: int, shards: int) -> int:
        """Return the elements of the largest shard."""
        rows, rest = self.shape[0], prod(self.shape[1:])
        if self.split == 0:
            rows //= tensor_parallel
        elif self.split is not None:
            rest //= tensor_parallel
        if self.is_routed and shards > rows:
            # With more ranks than experts, FSDP splits each expert.
            return rows * -(-rest // shards)
        return -(-rows // shards) * rest


@dataclass(frozen=True, kw_only=True)
class Share:
    """The part of the model on the fullest rank."""

    layers: int
    numel: int
    """Parameters of its shard."""
    gathered: int
    """Parameters of its stage of the pipeline, with those that FSDP keeps on other ranks."""
    largest_unit: int
    """Parameters that FSDP gathers at once, at most."""
    largest_layer: int
    """The same, among the layers."""


def layer(shape: Shape, number: int = 0) -> list[Weight]:
    """The parameters of one layer, counted from 0."""
    attention = _latent_attention(shape) if shape.family == "deepseek_v3" else _attention(shape)
    feed_forward = _experts(shape) if shape.has_experts(number) else _feed_forward(shape.dim, shape.hidden)
    return [*attention, *feed_forward, _whole(shape.dim), _whole(shape.dim)]


def _whole(*shape: int) -> Weight:
    return Weight(shape=shape, split=None)


def _attention(shape: Shape) -> list[Weight]:
    queries = shape.heads * shape.head_dim
    fused = queries + 2 * shape.kv_dim
    weights = [Weight(shape=(fused, shape.dim)), Weight(shape=(shape.dim, queries), split=1)]
    if shape.family == "qwen3":
        # The norms of queries and keys.
        weights += [_whole(shape.head_dim)] * 2
    if shape.family == "gpt_oss":
        # The biases of both projections, and each head's sink.
        weights += [Weight(shape=(fused,)), _whole(shape.dim), Weight(shape=(shape.heads,))]
    return weights


def _latent_attention(shape: Shape) -> list[Weight]:
    q_rank, kv_rank = shape.q_lora_rank, shape.kv_lora_rank
    return [
        *([_whole(q_rank, shape.dim), _whole(q_rank)] if q_rank else []),
        Weight(shape=(shape.heads * (shape.head_dim + shape.rope_head_dim), q_rank or shape.dim)),
        _whole(kv_rank + shape.rope_head_dim, shape.dim),
        _whole(kv_rank),
        Weight(shape=(shape.heads * (shape.head_dim + shape.v_head_dim), kv_rank)),
        Weight(shape=(shape.dim, shape.heads * shape.v_head_dim), split=1),
    ]


def _feed_forward(dim: int, hidden: int) -> list[Weight]:
    return [Weight(shape=(hidden, dim)), Weight(shape=(dim, hidden), split=1), Weight(shape=(hidden, dim))]


def _experts(shape: Shape) -> list[Weight]:
    count, dim, hidden = shape.experts, shape.dim, shape.expert_hidden

    def routed(*sizes: int, split: int | None) -> Weight:
        return Weight(shape=(count, *sizes), split=split, is_routed=True)

    router, down = _whole(count, dim), routed(dim, hidden, split=2)
    if shape.family == "gpt_oss":
        biases = [_whole(count), routed(2 * hidden, split=1), routed(dim, split=None)]
        return [router, routed(2 * hidden, dim, split=1), down, *biases]
    shared = _feed_forward(dim, hidden * shape.shared_experts) if shape.shared_experts else []
    return [router, routed(hidden, dim, split=1), routed(hidden, dim, split=1), down, *shared]


def embedding(shape: Shape) -> list[Weight]:
    return [Weight(shape=(shape.vocabulary, shape.dim))]


def head(shape: Shape) -> list[Weight]:
    """Return the final norm, and the output layer unless it is tied to the embedding."""
    norm = Weight(shape=(shape.dim,), split=None)
    return [norm] if shape.is_tied else [norm, *embedding(shape)]


def total(shape: Shape) -> int:
    """Parameters of the whole model."""
    return sum(weight.numel for unit in _units(shape).values() for weight in unit)


def active(shape: Shape) -> int:
    """Parameters that one token passes: of the routed experts, only its own."""
    return sum(
        weight.numel * shape.top_k // shape.experts if weight.is_routed else weight.numel
        for unit in _units(shape).values()
        for weight in unit
    )


def share_of(config: RunConfig) -> Share:
    """Return the share of a replica's fullest rank."""
    units = _units(shape_of(config.model))
    stages = [{name: units[name] for name in names if name in units} for names in modules_of_ranks(config)]
    return max((_share(config, stage) for stage in stages), key=lambda share: share.numel)


def _units(shape: Shape) -> dict[str, list[Weight]]:
    """Return the FSDP units by module. The last norm is counted with the output layer."""
    layers = {f"layers.{number}": layer(shape, number) for number in range(shape.layers)}
    return {"tok_embeddings": embedding(shape), **layers, "lm_head": head(shape)}


def _share(config: RunConfig, units: dict[str, list[Weight]]) -> Share:
    tensor, expert = config.parallelism.tensor_parallel_degree, config.parallelism.expert_parallel_degree
    shards = config.data_parallel_shard_degree * config.parallelism.context_parallel_degree

    def sizes(weight: Weight) -> tuple[int, int]:
        """Return the elements of the shard, and those that FSDP gathers."""
        if weight.is_routed and expert > 1:
            own = replace(weight, split=0)
            return own.shard(expert, expert_ranks(config) // expert), own.gathered(expert)
        return weight.shard(tensor, shards), weight.gathered(tensor)

    gathered = {name: sum(sizes(weight)[1] for weight in unit) for name, unit in units.items()}
    layers = [size for name, size in gathered.items() if name.startswith("layers.")]
    return Share(
        layers=len(layers),
        numel=sum(sizes(weight)[0] for unit in units.values() for weight in unit),
        gathered=sum(gathered.values()),
        largest_unit=max(gathered.values(), default=0),
        largest_layer=max(layers, default=0),
    )


@dataclass(frozen=True, kw_only=True)
class Item:
    """A part of the memory of a rank."""

    what: str
    size: int
    """Bytes."""


@dataclass(frozen=True, kw_only=True)
class Memory:
    """Memory of the fullest rank."""

    device: tuple[Item, ...]
    host: tuple[Item, ...]
    spare: int
    """Maximum extra host bytes after keeping a snapshot for a slow peer."""

    @property
    def on_device(self) -> int:
        return sum(item.size for item in self.device)

    @property
    def on_host(self) -> int:
        return sum(item.size for item in self.host)


def memory_of(config: RunConfig, *, accelerated: bool = True) -> Memory:
    """Estimate the memory of one rank.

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

    none: the input of each norm, of each product and of attention. selective: the layer's input, attention's output,
    and every second product in the order of the layer (torchtitan's ``SelectiveAC``). full: the layer's input alone.

    Args:
        mode: of activation_checkpoint.mode.
        element: bytes of a number.
    """
    attention = _NORMALIZER_BYTES * shape.heads
    # Queries, keys, values and attention's output; and what else attention keeps without recomputation.
    heads, normed = 2 * (shape.heads * shape.head_dim + shape.kv_dim), 0
    if shape.family == "qwen3":
        normed = shape.heads * shape.head_dim + shape.kv_dim
    elif shape.family == "deepseek_v3":
        heads = 2 * shape.heads * (shape.head_dim + shape.rope_head_dim + shape.v_head_dim)
        normed = 2 * (shape.q_lora_rank + shape.kv_lora_rank)
    # With experts, each of a token's experts has its own copy of input and output. Their load is taken as even.
    hidden = (shape.top_k + shape.shared_experts) * shape.expert_hidden if shape.experts else shape.hidden
    copies = 2 * shape.top_k * shape.dim
    match mode:
        case "full":
            return element * shape.dim
        case "selective":
            return element * (2 * shape.dim + heads + hidden) + attention
    # The compiler keeps no more than mode "none" does.
    norms = 2 * _NORMALIZER_BYTES
    return element * (4 * shape.dim + heads + normed + 4 * hidden + copies) + attention + norms


def _trained(config: RunConfig, share: Share, accelerated: bool) -> Iterator[Item]:
    """Yield parameters, gradients and moments, then a step's temporary memory."""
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
    """Return the bytes of the largest unit and of the next layer, which FSDP's ``fully_shard`` prefetches.

    The unit's gradient counts twice: before and after the cast for the reduction.
    """
    cast, reduced = _BYTES[config.training.mixed_precision_param], _BYTES[config.training.mixed_precision_reduce]
    policy, pipelined = config.parallelism.fsdp_reshard_after_forward, config.parallelism.pipeline_parallel_degree > 1
    stays = policy == "never" or (policy == "default" and pipelined)
    parameters = share.gathered if stays else share.largest_unit + share.largest_layer
    return cast * parameters + (cast + reduced) * share.largest_unit


def _activations(config: RunConfig, share: Share) -> int:
    shape, mode = shape_of(config.model), config.activation_checkpoint.mode
    element = _BYTES[config.training.mixed_precision_param]
    kept = activations_per_token(shape, mode, element)
    # The backward pass recomputes one layer's activations at a time.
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
    logits = tokens * shape_of(config.model).vocabulary // config.parallelism.tensor_parallel_degree
    # A pipeline has the whole loss inside its schedule.
    return _LOSS_BYTES * logits // (_LOSS_CHUNKS if in_chunks and not pipelined else 1)


def _tokens(config: RunConfig, sequences: int) -> int:
    return sequences * config.training.seq_len // config.parallelism.context_parallel_degree


def _outer_state(config: RunConfig, share: Share, place: str) -> Iterator[Item]:
    """Yield the state that persists between syncs in ``place``."""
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
    """Yield the exchange's buffers, which live on the process group's device."""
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
    """Return the extra bytes for a slow peer. An anchor on the accelerator needs none: it is published as a copy."""
    keeps = config.diloco.engine == "elastic" and config.peer_ckpt.snapshots > 1
    return 2 * _OUTER_BYTES * share.numel if keeps and config.diloco.anchor_device == "host" else 0
