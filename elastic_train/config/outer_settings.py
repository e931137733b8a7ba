"""Chooses the outer optimizer's settings for a config that leaves them open (docs/tuning.md has the measurements)."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from elastic_train.config.keys import keys, value_text
from elastic_train.config.schema import RunConfig

_LR, _MOMENTUM, _WARMUP, _NESTEROV = (f"diloco.outer_{name}" for name in ("lr", "momentum", "warmup", "nesterov"))
_BETA2 = "optimizer.beta2"
OPEN_KEYS = (_LR, _MOMENTUM, _WARMUP, _BETA2)
"""The keys that are chosen for a config that names neither the outer learning rate nor the outer momentum."""


class OuterSettings(NamedTuple):
    """Values for the keys that the user left open, and what to tell the user."""

    values: dict[str, Any]
    note: str = ""


def outer_settings(config: RunConfig, chosen: Collection[str], resumed: Mapping[str, Any] | None) -> OuterSettings:
    """Return the outer optimizer's settings that are not among the ``chosen`` keys.

    Args:
        resumed: the values in the config of the run that is resumed; None: the run is new.
    """
    if resumed is not None:
        return _inherited(chosen, resumed)
    replicas, interval = config.orchestrator.replicas, config.diloco.sync_every
    syncs = -(-config.training.steps // interval)
    fitting = _fitting(replicas, interval, syncs)
    run = f"{replicas} replica{'s' * (replicas > 1)} and {syncs} sync{'s' * (syncs > 1)}, one every {interval} steps"
    if _LR in chosen or _MOMENTUM in chosen:
        return OuterSettings({})
    values = {key: value for key, value in fitting.items() if key not in chosen}
    return OuterSettings(values, f"outer optimizer for {run}: {_text(values)}")


def _fitting(replicas: int, interval: int, syncs: int) -> dict[str, Any]:
    gain = 1.5 * math.sqrt(min(replicas, 16))
    return {_LR: 1.0, _MOMENTUM: round(1 - 1 / gain, 2), _WARMUP: 10, _BETA2: round(min(0.99, 0.95 ** (1 / replicas)), 3)}


def _inherited(chosen: Collection[str], resumed: Mapping[str, Any]) -> OuterSettings:
    """A resumed run keeps its settings, whatever its length and its replicas are now."""
    open_keys = [key for key in OPEN_KEYS if key not in chosen]
    # Whether Nesterov's form applies depends on the momentum.
    open_keys += [_NESTEROV] if _MOMENTUM in open_keys and _NESTEROV not in chosen else []
    values = {key: resumed[key] for key in open_keys if key in resumed}
    if not values.keys() & {_LR, _MOMENTUM}:
        return OuterSettings(values)
    told = {key: value for key, value in values.items() if key != _NESTEROV or value != keys()[key].default}
    return OuterSettings(values, f"outer optimizer as in the resumed run: {_text(told)}")


def _text(values: Mapping[str, Any]) -> str:
    return ", ".join(f"{key} = {value_text(value)}" for key, value in values.items())
