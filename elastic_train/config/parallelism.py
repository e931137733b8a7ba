"""Splits a model into pipeline stages, and checks that the degrees fit the ranks, the model and each other.

The split is torchtitan's (``torchtitan.distributed.pipeline_parallel``), worked out without importing it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from math import lcm, prod
from pathlib import Path

from elastic_train.config.accelerator_limits import refused_by_accelerators
from elastic_train.config.keys import Problem, setting_text
from elastic_train.config.model.schema import has_own_sizes, is_wrapped, shape_of
from elastic_train.config.quantization import cpu_problem, missing_torchao
from elastic_train.config.schema import RunConfig

_FORMER_NAMES = {"output": "lm_head"}
"""Modules that have another name in files of torchtitan 0.2."""

_ATTENTION_BLOCK = 128
"""Tokens per block of flex attention's mask. Context parallelism gives its ranks whole blocks."""


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """One of torch's pipeline schedules."""

    loops: bool = False
    """A rank has several stages."""
    turns: bool = False
    """A rank has two stages, the first rank those at both ends (a V)."""
    needs_full_pipeline: bool = False
    """There must be as many microbatches as stages."""
    deals_in_rounds: bool = False
    """The microbatches must be divisible by the number of times that they fill the pipeline."""
    forward_first: bool = False
    """Every microbatch has gone forward before the first goes backward, so that all activations are kept."""
    is_from_file: bool = False
    """``parallelism.pipeline_parallel_schedule_csv`` has the order; the name says only how many stages a rank has."""


SCHEDULES = {
    "1F1B": Schedule(needs_full_pipeline=True),
    "GPipe": Schedule(forward_first=True),
    "Interleaved1F1B": Schedule(loops=True, deals_in_rounds=True),
    "LoopedBFS": Schedule(loops=True, forward_first=True),
    "InterleavedZeroBubble": Schedule(loops=True, deals_in_rounds=True),
    "ZBVZeroBubble": Schedule(loops=True, turns=True),
    "DualPipeV": Schedule(loops=True, turns=True, needs_full_pipeline=True),
    "PipelineScheduleSingle": Schedule(is_from_file=True),
    "PipelineScheduleMulti": Schedule(loops=True, is_from_file=True),
}


def schedule_name(config: RunConfig) -> str:
    """The schedule as torch spells it: the config may have it in any case.

    Raises:
        KeyError: there is no such schedule.
    """
    given = config.parallelism.pipeline_parallel_schedule
    return {name.lower(): name for name in SCHEDULES}[given.lower()]


def microbatches(config: RunConfig) -> int:
    """Microbatches in one pass of a rank."""
    return config.training.local_batch_size // config.parallelism.pipeline_parallel_microbatch_size


def modules(config: RunConfig) -> list[str]:
    """The modules that are split, in the order of the forward pass."""
    layers = [f"layers.{number}" for number in range(shape_of(config.model).layers)]
    return ["tok_embeddings", *layers, "norm", "lm_head"]


def stage_count(config: RunConfig) -> int:
    """Stages on all ranks."""
    parallelism = config.parallelism
    if parallelism.module_fqns_per_model_part is not None:
        return len(parallelism.module_fqns_per_model_part)
    if parallelism.pipeline_parallel_layers_per_stage is not None:
        return -(-_layer_slots(config) // parallelism.pipeline_parallel_layers_per_stage)
    return parallelism.pipeline_parallel_degree * (2 if SCHEDULES[schedule_name(config)].loops else 1)


def stages(config: RunConfig) -> list[list[str]]:
    """The modules of each stage: as the config names them, or by the number of layers."""
    parallelism = config.parallelism
    if parallelism.module_fqns_per_model_part is not None:
        return [[_FORMER_NAMES.get(name, name) for name in part] for part in parallelism.module_fqns_per_model_part]
    first, *layers, norm, head = modules(config)
    per_stage, extra = divmod(_layer_slots(config), stage_count(config))
    sizes = [per_stage + (number < extra) for number in range(stage_count(config))]
    sizes[0] -= parallelism.pipeline_parallel_first_stage_less_layers
    sizes[-1] -= parallelism.pipeline_parallel_last_stage_less_layers
    left = iter(layers)
    split = [list(islice(left, size)) for size in sizes]
    return [[first, *split[0]], *split[1:-1], [*split[-1], norm, head]]


def modules_of_ranks(config: RunConfig) -> list[list[str]]:
    """The modules of each rank of the pipeline."""
    degree = config.parallelism.pipeline_parallel_degree
    if degree == 1:
        return [modules(config)]
    turns = SCHEDULES[schedule_name(config)].turns
    ranks: list[list[str]] = [[] for _ in range(degree)]
    for number, names in enumerate(stages(config)):
        lap, rank = divmod(number, degree)
        ranks[degree - 1 - rank if turns and lap % 2 else rank] += names
    return ranks


def kept_microbatches(config: RunConfig) -> int:
    """Microbatches whose activations the first rank keeps at once, at most, for all of its layers."""
    count, ranks = microbatches(config), config.parallelism.pipeline_parallel_degree
    schedule = SCHEDULES[schedule_name(config)]
    if schedule.forward_first:
        return count
    if schedule.loops and not schedule.turns:
        # It goes forward through its stages in turn before the first microbatch comes back, each a part of its layers.
        stages_per_rank = stage_count(config) // ranks
        return min(count, -(-(2 * (ranks - 1) + (stages_per_rank - 1) * ranks + 1) // stages_per_rank))
    return min(count, ranks)


def _layer_slots(config: RunConfig) -> int:
    """Return the number of layers to distribute, counting in the embedding and the output layer."""
    parallelism = config.parallelism
    return (
        shape_of(config.model).layers
        + parallelism.pipeline_parallel_first_stage_less_layers
        + parallelism.pipeline_parallel_last_stage_less_layers
    )


def parallelism_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield what is wrong with the degrees of one replica."""
    setting = partial(setting_text, config)
    degrees, procs = config.parallelism, config.orchestrator.procs_per_replica
    shape, flavor = shape_of(config.model), model_text(config)
    others = {
        f"parallelism.{name}": getattr(degrees, name)
        for name in (
            "data_parallel_replicate_degree",
            "tensor_parallel_degree",
            "pipeline_parallel_degree",
            "context_parallel_degree",
        )
    }
    used = [key for key, degree in others.items() if degree > 1]
    product = " * ".join(setting(key) for key in used) or "no other degree"
    if degrees.data_parallel_shard_degree == -1:
        if procs % prod(others.values()):
            yield Problem(
                ("orchestrator.procs_per_replica", *used),
                f"{setting('orchestrator.procs_per_replica')} is not divisible by {product}",
            )
    elif degrees.data_parallel_shard_degree < 1:
        yield Problem(
            ("parallelism.data_parallel_shard_degree",),
            f"{setting('parallelism.data_parallel_shard_degree')} must be at least 1, or -1 for what is left",
        )
    elif procs != degrees.data_parallel_shard_degree * prod(others.values()):
        yield Problem(
            ("orchestrator.procs_per_replica", "parallelism.data_parallel_shard_degree", *used),
            f"{setting('orchestrator.procs_per_replica')} is not the product of the degrees, "
            f"{degrees.data_parallel_shard_degree * prod(others.values())}: "
            f"{setting('parallelism.data_parallel_shard_degree')} with {product}",
        )
    tensor, context = degrees.tensor_parallel_degree, degrees.context_parallel_degree
    undivided = [
        f"{count} {noun}"
        for count, noun in ((shape.heads, "heads"), (shape.kv_heads, "key-value heads"))
        if count % tensor
    ]
    if undivided:
        yield Problem(
            ("parallelism.tensor_parallel_degree", "model.flavor"),
            f"{setting('parallelism.tensor_parallel_degree')} does not divide {undivided[0]} of {flavor}",
        )
    divisor = lcm(2 * context * tensor, _ATTENTION_BLOCK * context) if context > 1 else tensor
    if config.training.seq_len % divisor:
        yield Problem(
            ("training.seq_len", "parallelism.tensor_parallel_degree", "parallelism.context_parallel_degree"),
            f"{setting('training.seq_len')} is not divisible by {divisor}, which "
            f"{setting('parallelism.tensor_parallel_degree')} and "
            f"{setting('parallelism.context_parallel_degree')} need",
        )
    if degrees.enable_async_tensor_parallel and not compiles_model(config):
        yield Problem(
            ("parallelism.enable_async_tensor_parallel", "compile.enable", "compile.components"),
            'parallelism.enable_async_tensor_parallel = true needs compile.enable = true and "model" in '
            "compile.components",
        )
    if shape.experts and degrees.expert_parallel_degree > 1:
        yield from _experts(config)
    if degrees.pipeline_parallel_degree > 1:
        yield from _pipeline(config)


def model_text(config: RunConfig) -> str:
    """Return how a message names the model."""
    is_flavor = not (has_own_sizes(config.model) or is_wrapped(config.model))
    return setting_text(config, "model.flavor") if is_flavor else "the model"


def expert_ranks(config: RunConfig) -> int:
    """Return the ranks that expert parallelism can use: it takes those of FSDP, context and tensor parallelism."""
    degrees = config.parallelism
    others = degrees.data_parallel_replicate_degree * degrees.pipeline_parallel_degree
    return config.orchestrator.procs_per_replica // others


def ranks_route_same_tokens(config: RunConfig) -> bool:
    """Return whether several ranks of a replica each choose the experts for one token, as tensor parallel ones do."""
    return config.parallelism.tensor_parallel_degree > 1 and bool(shape_of(config.model).experts)


def _experts(config: RunConfig) -> Iterator[Problem]:
    key, procs = "parallelism.expert_parallel_degree", "orchestrator.procs_per_replica"
    degree, experts = config.parallelism.expert_parallel_degree, shape_of(config.model).experts
    if experts % degree:
        yield Problem(
            (key, "model.num_experts", "model.flavor"),
            f"{setting_text(config, key)} does not divide {experts} experts of {model_text(config)}",
        )
    if expert_ranks(config) % degree:
        yield Problem(
            (key, procs),
            f"{setting_text(config, key)} does not divide the {expert_ranks(config)} ranks that shard the model with "
            f"{setting_text(config, procs)}: it adds no ranks, but uses those of FSDP, context and tensor parallelism",
        )


def machine_problem(config: RunConfig, *, accelerated: bool) -> str:
    """Return why this machine cannot run the config's model in its layout; empty if it can.

    Args:
        accelerated: whether it has accelerators.
    """
    degrees = config.parallelism
    if accelerated and (problems := [problem.text for problem in refused_by_accelerators(config)]):
        return "; ".join(problems)
    if not accelerated and degrees.context_parallel_degree > 1:
        return (
            f"{setting_text(config, 'parallelism.context_parallel_degree')} needs GPUs: torch has "
            "no attention on a CPU that shares a sequence; set it to 1"
        )
    if not accelerated and degrees.enable_async_tensor_parallel and degrees.tensor_parallel_degree > 1:
        return (
            "parallelism.enable_async_tensor_parallel = true needs GPUs that reach each other's memory; leave "
            "it at false"
        )
    if not accelerated and (problem := cpu_problem(config)):
        return problem
    if problem := missing_torchao(config):
        return problem
    file = degrees.pipeline_parallel_schedule_csv
    if degrees.pipeline_parallel_degree > 1 and file and not Path(file).is_file():
        return f"{setting_text(config, 'parallelism.pipeline_parallel_schedule_csv')} is not a file here"
    return ""


def _pipeline(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of the pipeline. Stop at the first one that makes further checks meaningless."""
    setting = partial(setting_text, config)
    degrees, shape = config.parallelism, shape_of(config.model)
    degree, schedule_key = "parallelism.pipeline_parallel_degree", "parallelism.pipeline_parallel_schedule"
    if shape.is_tied:
        yield Problem(
            (degree, "model.flavor"),
            f"{setting(degree)} is not supported with {model_text(config)}, whose output layer has the "
            "weights of the embedding: the first and the last stage would share them",
        )
        return
    if degrees.pipeline_parallel_degree > shape.layers:
        yield Problem(
            (degree, "model.flavor"),
            f"{setting(degree)} is more than {shape.layers} layers of {model_text(config)}",
        )
        return
    size, batch = "parallelism.pipeline_parallel_microbatch_size", "training.local_batch_size"
    if config.training.local_batch_size % degrees.pipeline_parallel_microbatch_size:
        yield Problem((size, batch), f"{setting(batch)} is not divisible by {setting(size)}")
        return
    try:
        schedule = SCHEDULES[schedule_name(config)]
    except KeyError:
        yield Problem((schedule_key,), f"{setting(schedule_key)} is not a schedule: there are {', '.join(SCHEDULES)}")
        return
    if schedule.is_from_file and not degrees.pipeline_parallel_schedule_csv:
        file = "parallelism.pipeline_parallel_schedule_csv"
        yield Problem((schedule_key, file), f"{setting(schedule_key)} takes its schedule from a file: set {file}")
        return
    problem = next(_stages(config, schedule), None)
    if problem is not None:
        yield problem
        return
    if not degrees.pipeline_parallel_schedule_csv:
        yield from _microbatches(config, schedule)
    fewest = min(sum(name.startswith("layers.") for name in names) for names in modules_of_ranks(config))
    if config.diloco.fragments > max(1, fewest):
        yield Problem(
            ("diloco.fragments", degree),
            f"{setting('diloco.fragments')} is more than {fewest} layers, which a rank has with {setting(degree)}",
        )


def _stages(config: RunConfig, schedule: Schedule) -> Iterator[Problem]:
    """Yield the problems of the stages."""
    setting = partial(setting_text, config)
    degrees, flavor = config.parallelism, model_text(config)
    ranks, count = degrees.pipeline_parallel_degree, stage_count(config)
    by_name, by_layers = "parallelism.module_fqns_per_model_part", "parallelism.pipeline_parallel_layers_per_stage"
    key = by_name if degrees.module_fqns_per_model_part is not None else by_layers
    if schedule.turns:
        fits, wanted = count == 2 * ranks, f"{2 * ranks}"
    elif schedule.loops:
        fits, wanted = count % ranks == 0 and count >= 2 * ranks, f"{2 * ranks}, {3 * ranks} or more"
    else:
        fits, wanted = count == ranks, f"{ranks}"
    if not fits:
        yield Problem(
            (key, "parallelism.pipeline_parallel_schedule"),
            f"{key} makes {count} stages, and {setting('parallelism.pipeline_parallel_schedule')} takes {wanted} on "
            f"{ranks} ranks",
        )
    if key == by_name:
        yield from _named_stages(config)
        return
    first, last = (
        "parallelism.pipeline_parallel_first_stage_less_layers",
        "parallelism.pipeline_parallel_last_stage_less_layers",
    )
    less = (degrees.pipeline_parallel_first_stage_less_layers, degrees.pipeline_parallel_last_stage_less_layers)
    layers = shape_of(config.model).layers
    smallest = (layers + sum(less)) // count
    if smallest < max(1, *less):
        yield Problem(
            (first, last, by_layers),
            f"{layers} layers of {flavor} are too few for {count} stages with {setting(first)} and {setting(last)}",
        )


def _named_stages(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of stages whose modules the config names."""
    key, order = "parallelism.module_fqns_per_model_part", modules(config)
    named = [name for names in stages(config) for name in names]
    for name in named:
        if name not in order:
            yield Problem((key, "model.flavor"), f'{key}: "{name}" is not a module of {model_text(config)}')
        elif named.count(name) > 1:
            yield Problem((key,), f'{key}: "{name}" is in more than one place')
    missing = [name for name in order if name not in named]
    if missing:
        yield Problem((key, "model.flavor"), f"{key}: no stage has {', '.join(missing)}")
    if not all(stages(config)):
        yield Problem((key,), f"{key}: a stage is empty")
    if [name for names in stages(config) for name in sorted(names, key=order.index)] != order:
        yield Problem((key,), f"{key}: the stages are not in the order of the model, {order[0]} to {order[-1]}")


def _microbatches(config: RunConfig, schedule: Schedule) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    count, ranks = microbatches(config), config.parallelism.pipeline_parallel_degree
    keys = (
        "training.local_batch_size",
        "parallelism.pipeline_parallel_microbatch_size",
        "parallelism.pipeline_parallel_schedule",
    )
    finding = f"{setting(keys[0])} makes {count} microbatches of {setting(keys[1])}"
    if schedule.needs_full_pipeline and count < stage_count(config):
        yield Problem(keys, f"{finding}, and {setting(keys[2])} needs one for each of {stage_count(config)} stages")
    rounds = max(1, count // ranks)
    if schedule.deals_in_rounds and count % rounds:
        yield Problem(keys, f"{finding}, and {setting(keys[2])} needs a multiple of {ranks}, the ranks of the pipeline")


def compiles_model(config: RunConfig) -> bool:
    """Return whether torch.compile compiles the model."""
    return config.compile.enable and "model" in config.compile.components
