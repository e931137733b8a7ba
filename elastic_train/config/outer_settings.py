"""Chooses the outer optimizer's settings for a config that leaves them open (docs/tuning.md has the rule).

The rule was fitted on small models, trained from random weights with AdamW and a decaying rate. It has no outer rates
above 1, no momentum that falls at the end and no radial-directional averaging (arXiv 2604.21428): they raise the loss.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from elastic_train.config.keys import keys, value_text
from elastic_train.config.model.files import initial_path
from elastic_train.config.schema import RunConfig
from elastic_train.config.section import is_function

_LR, _MOMENTUM, _WARMUP, _NESTEROV = (f"diloco.outer_{name}" for name in ("lr", "momentum", "warmup", "nesterov"))
_BETA2 = "optimizer.beta2"
OPEN_KEYS = (_LR, _MOMENTUM, _WARMUP, _BETA2)
"""The keys that are chosen for a config that names neither the outer learning rate nor the outer momentum."""

_PUBLISHED_LR, _PUBLISHED_MOMENTUM, _PUBLISHED_BETA2 = 0.7, 0.9, 0.99
"""Known to train large models (arXiv 2311.08105, 2503.09799). Long runs of many replicas approach these."""
_FEW_SYNCS, _MANY_SYNCS = 30, 200
_WARMUP_MEMORIES = 6
"""Length of the warm-up, as a multiple of the syncs that the momentum remembers. The first updates are large, and
full momentum would carry them on."""
_OVERSHOOT = 1.5
_PLAIN_AVERAGING = {_LR: 1.0, _MOMENTUM: 0.0, _WARMUP: 0}
"""For a trained model, outer momentum acted as a higher inner rate does, and gained little at the best rate."""


class OuterSettings(NamedTuple):
    """Values for the keys that the user left open, and what to tell the user."""

    values: dict[str, Any]
    note: str = ""


def outer_settings(config: RunConfig, chosen: Collection[str], resumed: Mapping[str, Any] | None) -> OuterSettings:
    """Return the outer optimizer's settings that are not among the ``chosen`` keys.

    Args:
        resumed: the values in the config of the run that is resumed; None: the run is new.
    """
    diloco, replicas, steps = config.diloco, config.orchestrator.replicas, config.training.steps
    beta2 = {_BETA2: resumed[_BETA2]} if resumed is not None and _BETA2 in resumed and _BETA2 not in chosen else {}
    if diloco.traits.outer_state is None:
        return OuterSettings(beta2)
    if diloco.gradient_steps_of(steps) == steps:
        return OuterSettings(beta2, f"the run ends at step {steps}, so it never changes to DiLoCo")
    if resumed is not None and had_outer_optimizer(resumed):
        return _inherited(chosen, resumed)
    syncs = max(1, -(-(steps - diloco.gradient_steps_of(steps)) // diloco.sync_every))
    run = f"{replicas} replica{'s' * (replicas > 1)} and {syncs} sync{'s' * (syncs > 1)}"
    if _LR not in chosen and _MOMENTUM not in chosen:
        is_plain = bool(initial_path(config)) and not _asks_for_momentum(config, chosen)
        fitting = _fitting(replicas, syncs) | (_PLAIN_AVERAGING if is_plain else {})
        unused = [_BETA2] if is_function(config.optimizer.name) else []
        values = {key: value for key, value in fitting.items() if key not in (*chosen, *unused)} | beta2
        subject = f"continuing a model with {run}" if is_plain else run
        note = f"chosen for {subject}, as the config names no outer optimizer: {_text(values)}"
        if values.get(_WARMUP, 0) > syncs:
            note += "; the run is shorter than that warm-up, so its momentum stays lower"
        return OuterSettings(values | ({_NESTEROV: False} if is_plain else {}), note)
    overshoots = diloco.outer_lr / (1 - diloco.outer_momentum) > _OVERSHOOT * _gain(replicas)
    if not overshoots or diloco.outer_warmup or syncs > _MANY_SYNCS:
        return OuterSettings(beta2)
    return OuterSettings(
        beta2,
        f"with {run}, {_LR} = {diloco.outer_lr:g} and {_MOMENTUM} = {diloco.outer_momentum:g} made small models "
        "learn far less than they can: leave both keys out, and the run chooses them",
    )


def unused_defaults(stored: Mapping[str, Any]) -> set[str]:
    """Return the outer optimizer's keys that a run's stored config has only because it lists every key."""
    names = {_LR, _MOMENTUM, _WARMUP}
    are_defaults = all(stored.get(key) == keys()[key].default for key in names)
    return names if are_defaults and not had_outer_optimizer(stored) else set()


def had_outer_optimizer(resumed: Mapping[str, Any]) -> bool:
    """Return whether the run with these stored values has steps of DiLoCo."""
    changes = resumed.get("diloco.gradient_steps", math.inf) < resumed.get("training.steps", math.inf)
    return resumed.get("diloco.averaging") != "gradients" or bool(changes)


def _asks_for_momentum(config: RunConfig, chosen: Collection[str]) -> bool:
    """Return whether the config sets a key that has no meaning without momentum."""
    return config.diloco.outer_warmup > 0 or (_NESTEROV in chosen and config.diloco.outer_nesterov)


def _gain(replicas: int) -> float:
    """Return lr / (1 - momentum): how far the model moves in the long run, in mean updates of the replicas.

    The mean of n updates has 1 / sqrt(n) of their noise, so it can be followed that much further.
    """
    return 1 + math.sqrt(replicas)


def _fitting(replicas: int, syncs: int) -> dict[str, Any]:
    # With few syncs the momentum has no time to make up for a rate below 1.
    lr = round(min(1.0, max(_PUBLISHED_LR, (_FEW_SYNCS / syncs) ** 0.25)), 2)
    momentum = round(min(_PUBLISHED_MOMENTUM, 1 - lr / _gain(replicas)), 2)
    return {
        _LR: lr,
        _MOMENTUM: momentum,
        _WARMUP: round(_WARMUP_MEMORIES * momentum / (1 - momentum)),
        # A replica's second moment then spans as many tokens as that of data parallel training with the default.
        _BETA2: round(min(_PUBLISHED_BETA2, keys()[_BETA2].default ** (1 / replicas)), 3),
    }


def _inherited(chosen: Collection[str], resumed: Mapping[str, Any]) -> OuterSettings:
    """A resumed run keeps its settings, whatever its length and its replicas are now."""
    open_keys = [key for key in OPEN_KEYS if key not in chosen]
    # Whether Nesterov's form applies depends on the momentum.
    open_keys += [_NESTEROV] if _MOMENTUM in open_keys and _NESTEROV not in chosen else []
    values = {key: resumed[key] for key in open_keys if key in resumed}
    if not values.keys() & {_LR, _MOMENTUM}:
        return OuterSettings(values)
    noted = {key: value for key, value in values.items() if key != _NESTEROV or value != keys()[key].default}
    return OuterSettings(values, f"as in the resumed run: {_text(noted)}")


def _text(values: Mapping[str, Any]) -> str:
    return ", ".join(f"{key} = {value_text(value)}" for key, value in values.items())
