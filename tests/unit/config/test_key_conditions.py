"""Every key of the config does something, or the user is told that it does not."""

import dataclasses
import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import pytest

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.distributed.activation_checkpoint import MemoryBudgetAC

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig, SourceConfig, key_conditions, load
from elastic_train.config.checks import check
from elastic_train.config.keys import keys, sections
from elastic_train.config.model.schema import SIZE_KEYS
from elastic_train.device import Device
from elastic_train.replica.titan.translate import translate
from tests.support.config_readers import readers

# Where any other value of the type is no value of the key.
VALUES = {
    "lighthouse.address": "http://head:1",
    "faults.at": ("0.0@5:exit",),
    "faults.kinds": ("exit",),
    "training.sources": (SourceConfig(dataset="org/other"),),
    "parallelism.pipeline_parallel_schedule": "GPipe",
    "optimizer.stochastic_rounding": False,
    "training.loss": "math:sqrt",
    "model.hf_config": "{}",
    "model.generation_config": "{}",
    "model.group_top_k": 1,
    # Values that fit the other sizes, so that no refusal stands in for an effect.
    "model.dim": 512,
    "model.max_seq_len": 8192,
    "model.rope_theta": 1234.0,
    "model.rope_factor": 2.0,
    "model.top_k": 1,
    "model.num_experts": 16,
    "model.route_norm": False,
    "model.score_func": "sigmoid",
    "model.num_shared_experts": 1,
}
# So that the embedded tokenizer need not be made.
GIVEN = {"model.hf_assets_path": "/assets"}
# Without it, torchtitan's config with these keys cannot be made.
COMPILED = {"compile.enable": True}
BESIDE = {
    "parallelism.enable_async_tensor_parallel": COMPILED,
    "activation_checkpoint.memory_budget": COMPILED,
    "activation_checkpoint.visualize_memory_budget_pareto": COMPILED,
}


def replaced(config: RunConfig, values: dict[str, Any]) -> RunConfig:
    def descend(section: Any, parts: list[str], value: Any) -> Any:
        head, *rest = parts
        return dataclasses.replace(section, **{head: descend(getattr(section, head), rest, value) if rest else value})

    for path, value in values.items():
        config = descend(config, path.split("."), value)
    return config


def others(path: str) -> list[Any]:
    """Values that differ from the key's default, by its type."""
    if path in VALUES:
        return [VALUES[path]]
    key = keys()[path]
    hint = get_type_hints(sections()[key.section].schema)[key.field]
    # An optional key's type is a union with None.
    kind = get_args(hint)[0] if type(None) in get_args(hint) else hint
    if "module:function" in key.wanted:
        candidates = [*get_args(get_args(hint)[0]), "math:sqrt"]
    elif get_origin(kind) is Literal:
        candidates = list(get_args(kind))
    elif get_origin(kind) is tuple or get_origin(get_args(kind)[0] if get_args(kind) else None) is tuple:
        nested = "arrays of" in key.wanted
        choices = get_args(get_args(kind)[0]) if get_origin(get_args(kind)[0]) is Literal else ("layers.0",)
        candidates = [((choice,),) if nested else (choice,) for choice in choices]
    else:
        candidates = {bool: [True, False], int: [2, 1, 0], float: [0.5, 0.25, 1.0], str: ["other"]}[kind]
    return [value for value in candidates if value != key.default]


def setting(path: str) -> dict[str, Any]:
    """What else must be set so that the key is in force, if it ever is."""
    when = key_conditions.condition(path)
    for values in product(*([keys()[key].default, *others(key)] for key in when.keys)):
        chosen = dict(zip(when.keys, values, strict=True))
        if when.holds(replaced(RunConfig(), chosen), False):
            return chosen | BESIDE.get(path, {})
    assert when is key_conditions.NEVER, f"nothing brings {path} into force"
    return {}


def flat(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        for field in dataclasses.fields(value):
            yield from flat(getattr(value, field.name), f"{path}.{field.name}" if path else field.name)
    else:
        yield path, value if isinstance(value, (int, float, str, list, tuple, dict, type(None))) else type(value)


def unread(theirs: Any) -> Iterator[str]:
    """Beginnings of the fields that torchtitan 0.3 does not look at, with the others as they are."""
    profiler, parallelism, metrics = theirs.profiler, theirs.parallelism, theirs.metrics
    records_memory = profiler.enable_memory_snapshot and titan_fixes.DEVICE.kind != "cpu"
    if not profiler.enable_profiling:
        yield from ("profiler.save_traces", "profiler.profiler_")
        if not records_memory:
            yield "profiler.profile_freq"
    if not records_memory:
        yield "profiler.save_memory"
    if not metrics.enable_tensorboard:
        yield "metrics.save_tb"
        if not metrics.enable_wandb:
            yield "metrics.save_for_all_ranks"
    if parallelism.pipeline_parallel_degree == 1:
        yield from (f"parallelism.pipeline_parallel_{name}" for name in ("first", "last", "layers", "sch", "micro"))
        yield "parallelism.module_fqns"
    if parallelism.context_parallel_degree == 1:
        yield "parallelism.context_parallel_load"
    if parallelism.tensor_parallel_degree == 1:
        yield "compile.enable_async"
    if not theirs.compile.enable:
        yield from ("compile.components", "compile.backend")
    if not theirs.comm.trace_buf_size:
        yield "comm.save_traces"
    if not theirs.debug.deterministic:
        yield "debug.deterministic_warn_only"
    if not theirs.validator.enable:
        yield "validator."
    if isinstance(theirs.activation_checkpoint, MemoryBudgetAC.Config):
        yield from (f"activation_checkpoint.{name}" for name in ("preserve_rng", "determinism", "debug"))
    # The model's parts do not compare: see `model_text`.
    yield "model_spec"
    if not any(getattr(layer, "moe", None) for layer in theirs.model_spec.model.layers):
        yield from ("parallelism.expert", "debug.moe")
    if titan_fixes.DEVICE.kind == "cpu":
        yield from ("dataloader.pin", "validator.dataloader.pin", "training.enable_cpu", "profiler.enable_memory")


def trained(values: dict[str, Any]) -> dict[str, Any]:
    """What torchtitan reads of a config."""
    theirs = translate(replaced(RunConfig(), GIVEN | values), slot=0, run_dir=Path("/run"))
    ignored = tuple(unread(theirs))
    return {path: value for path, value in flat(theirs) if not path.startswith(ignored)}


def model_text(values: dict[str, Any]) -> str:
    """The whole description of torchtitan's model, without the addresses of its functions."""
    theirs = translate(replaced(RunConfig(), GIVEN | values), slot=0, run_dir=Path("/run"))
    return re.sub(r" at 0x[0-9a-f]+", "", repr(theirs.model_spec.model))


def is_reported(path: str, values: dict[str, Any], *, on_cpu: bool) -> bool:
    """Whether a run with these values is refused for the key, is noted, or does what the value says anyway."""
    config, rule = replaced(RunConfig(), values), key_conditions.TABLE.get(path)
    if rule is not None and (values[path] == rule.off or (on_cpu and values[path] == rule.anyway)):
        return True
    notes = [*key_conditions.notes(config), *(key_conditions.notes_on_cpu(config) if on_cpu else ())]
    return any(path in note for note in notes) or any(path in problem.keys for problem in check(config))


def changes(path: str, value: Any, around: dict[str, Any]) -> bool:
    """Whether what torchtitan reads is another with this value, or is refused."""
    read = model_text if path.removeprefix("model.") in ("name", *SIZE_KEYS) else trained
    try:
        return read(around | {path: value}) != read(around)
    except (ConfigError, EnvironmentProblem):
        return True


def silent(*, around: bool, on_cpu: bool) -> list[str]:
    """Keys that can be set without any effect and without a word.

    Args:
        around: set with each what it needs to be in force.
    """
    paths = []
    # Another name is replaced by its key when a config is loaded.
    for path in keys().keys() - readers().keys() - load.names(fault_tolerance=around).keys():
        settings = setting(path) if around else {}
        # None where a type has but one value.
        for value in others(path)[:1]:
            if not is_reported(path, settings | {path: value}, on_cpu=on_cpu) and not changes(path, value, settings):
                paths.append(path)
    return sorted(paths)


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.slow)])
def on_cpu(request, monkeypatch) -> bool:
    monkeypatch.setattr(titan_fixes, "DEVICE", Device(request.param))
    return request.param == "cpu"


@pytest.mark.parametrize("around", [False, True], ids=["alone", "with what it needs"])
def test_every_key_has_an_effect_a_note_or_a_refusal(on_cpu, around):
    assert silent(around=around, on_cpu=on_cpu) == []


def test_a_key_without_effect_and_without_a_rule_is_found(on_cpu, monkeypatch):
    without = {"compile.backend", "checkpoint.async_mode", "activation_checkpoint.memory_budget"}
    monkeypatch.setattr(
        key_conditions, "TABLE", {key: rule for key, rule in key_conditions.TABLE.items() if key not in without}
    )
    assert silent(around=False, on_cpu=on_cpu) == sorted(without)


def test_keys_that_are_not_in_force_have_no_effect(on_cpu):
    wrong = []
    for path in key_conditions.TABLE.keys() & keys().keys() - readers().keys():
        is_refused = key_conditions.TABLE[path].is_error
        idle = not is_refused and not key_conditions.condition(path).holds(RunConfig(), on_cpu)
        wrong += [path for value in others(path)[:1] if idle and changes(path, value, BESIDE.get(path, {}))]
    assert wrong == []


def test_rules_name_only_existing_keys_and_sections():
    assert key_conditions.TABLE.keys() <= keys().keys() | sections().keys()
