"""Turns the flags of ``elastic-train set`` into checked settings, or refuses them with what to do."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.errors import nearest
from elastic_train.config.keys import keys, source_keys, value_text
from elastic_train.config.length import EPOCHS, MOST_STEPS, STEPS
from elastic_train.config.live import (
    GRACE,
    LATER_INTERVALS,
    LIVE_KEYS,
    REPLICAS,
    SYNC_EVERY,
    check_settings,
    datasets_in,
    setting_of,
    with_settings,
)
from elastic_train.config.load import flag_value, read_flags
from elastic_train.config.mixture import SOURCES, source_names
from elastic_train.replica.checkpoint.storage import FIXED_KEYS

OFF = "off"
"""The value that takes ``diloco.grace_s`` or the planned intervals away, since TOML has none for that."""


def requested_settings(
    config: RunConfig, values: Mapping[str, str], weights: Mapping[str, str], step: int
) -> dict[str, Any]:
    """Return the settings that a request stands for. They may still have ``training.epochs`` in place of the steps.

    Args:
        config: with all earlier requests.
        values: the text of each flag, by key.
        weights: the text of a source's weight, by its name or its index.
        step: the inner step that the run has reached.

    Raises:
        ConfigError: with a line for each problem.
    """
    layer = read_flags(values)
    named = {key: setting.value for key, setting in layer.given.items() if key in keys()}
    if problems := [*layer.problems, *(_refusal(key) for key in named if key not in LIVE_KEYS)]:
        raise ConfigError("\n".join(problems))
    if config.job.script and (key := next((key for key in named if key in ("optimizer.lr", EPOCHS)), None)):
        raise ConfigError(f"{key} is not in force with a script, which decides that itself")
    if not (named or weights):
        raise ConfigError(f"name what to change: --weight, or one of {', '.join(LIVE_KEYS)}")
    named |= {key: None for key in (GRACE, LATER_INTERVALS) if named.get(key) == OFF}
    if SOURCES in named:
        named[SOURCES] = [source.table() for source in named[SOURCES]]
    if weights:
        named[SOURCES] = _with_weights(with_settings(config, named), weights, step)
    changed = with_settings(config, named)
    if LATER_INTERVALS in named or (SYNC_EVERY in named and config.diloco.sync_every_from_step):
        # A planned interval that has begun must not override the new one.
        diloco = changed.diloco
        has_begun = any(first <= step for first, _ in diloco.sync_every_from_step or ())
        named.setdefault(SYNC_EVERY, (diloco if has_begun else config.diloco).sync_every_at(step))
        named[LATER_INTERVALS] = {str(first): every for first, every in diloco.intervals if first > step} or None
    if problems := list(_problems(config, changed, named, step)):
        raise ConfigError("\n".join(problems))
    changed = check_settings(config, named)
    return {key: setting_of(changed, key) for key in named}


def _refusal(key: str) -> str:
    if key == REPLICAS:
        return f"{key} is not for this command: use `elastic-train scale --replicas N`"
    if key == "optimizer.name":
        return f"{key} cannot change while the run trains, and at a resume only between Adam and AdamW: start a new run"
    if key in FIXED_KEYS:
        return f"{key} cannot change, not even at a resume: another value needs a new run"
    return (
        f"{key} cannot change while the run trains: stop the run, and give the flag to `elastic-train run --resume` "
        "(check that first with --dry_run). `elastic-train set --help` lists the keys that can"
    )


def _with_weights(config: RunConfig, weights: Mapping[str, str], step: int) -> list[dict[str, Any]]:
    """Return the sources with these weights from now on. Weights that are planned for later steps stay."""
    if len(sources := config.training.sources) < 2:
        raise ConfigError("the run reads one dataset, so it has no weights: add [[training.sources]] at a resume")
    names = source_names(config)
    numbers = {str(number): number for number in range(len(names))} | {name: i for i, name in enumerate(names)}
    tables = [
        replace(
            source,
            weight=source.weight_at(step),
            weight_from_step=tuple(entry for entry in source.weight_from_step if entry[0] > step),
        ).table()
        for source in sources
    ]
    for name, text in weights.items():
        if name not in numbers:
            meant = f"did you mean {similar}?" if (similar := nearest(name, names)) else f"it has {', '.join(names)}"
            raise ConfigError(f"the run has no source {value_text(name):.80}: {meant}")
        weight = flag_value(text, key := source_keys()["weight"])
        if type(weight) not in (int, float) or not 0 <= weight < float("inf"):
            raise ConfigError(f"the weight of {name} wants {key.wanted}, got {text:.80}")
        tables[numbers[name]]["weight"] = weight
    return tables


def _problems(config: RunConfig, changed: RunConfig, named: Mapping[str, Any], step: int) -> Iterator[str]:
    """Yield what a new run could do, and this one cannot."""
    if STEPS in named and EPOCHS in named:
        yield f"{STEPS} and {EPOCHS} both give the run's length: keep one of them"
    elif STEPS in named and changed.training.steps <= step:
        yield f"the run is at step {step} already: name a later {STEPS}, or end the run with `elastic-train stop`"
    if config.training.steps <= (last := config.diloco.gradient_steps or 0) < changed.training.steps:
        yield f"the run would change to DiLoCo after step {last}, and has not prepared for that: stop it and resume"
    for key, value in named.items():
        if isinstance(value, int) and value > MOST_STEPS:
            yield f"{key} wants at most 2^53, got {value_text(value):.80}"
    if SOURCES in named and (
        not named[SOURCES] or datasets_in(named[SOURCES]) != datasets_in(setting_of(config, SOURCES))
    ):
        yield f"only the weights of {SOURCES} can change while the run trains: for other data, stop it and resume"
    if "validation.freq" in named and not config.validation.enable:
        yield "the run does not evaluate, so validation.freq has no effect: resume it with --validation.enable"
    if "checkpoint.interval" in named and not changed.checkpoint.enable:
        yield "the run writes no periodic checkpoints, so checkpoint.interval has no effect: add --checkpoint.enable"
