"""Chooses the outer optimizer's settings and ``diloco.merge_alpha`` for a config that leaves them open.

The optimizer's rule (docs/tuning.md) was fitted on small models, trained from random weights with AdamW and a decaying
rate. It has no outer rates above 1, no momentum that falls at the end and no radial-directional averaging (arXiv
2604.21428): they raise the loss.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

from elastic_train.config.derived import ACCELERATOR_TFLOPS, FLOAT32_TFLOPS, tokens_of_step
from elastic_train.config.diloco_schema import DilocoConfig
from elastic_train.config.engines import OuterStateKind
from elastic_train.config.keys import keys, value_of, value_text
from elastic_train.config.layers import Layer
from elastic_train.config.model.checks import unbuildable
from elastic_train.config.model.files import DerivedKeys, initial_path
from elastic_train.config.model.parameter_count import flops_per_token, orthogonalizing_flops
from elastic_train.config.model.schema import is_wrapped, shape_of
from elastic_train.config.optimizer_checks import rounds_stochastically
from elastic_train.config.schema import RunConfig
from elastic_train.config.section import is_function
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.config.trained_rate import RATE_KEYS

_LR, _MOMENTUM, _WARMUP, _NESTEROV = (f"diloco.outer_{name}" for name in ("lr", "momentum", "warmup", "nesterov"))
_BETA2 = "optimizer.beta2"
ISOTROPIC_GAIN = "diloco.isotropic_gain"
OPEN_KEYS = (_LR, _MOMENTUM, _WARMUP, _BETA2, ISOTROPIC_GAIN)
"""The keys that are chosen for a config that names neither the outer learning rate nor the outer momentum."""

MOMENTUM_KEYS = (_MOMENTUM, _WARMUP)
"""Those of them that follow the number of replicas while the run trains."""

_PUBLISHED_LR, _PUBLISHED_MOMENTUM, _PUBLISHED_BETA2 = 0.7, 0.9, 0.99
"""Known to train large models (arXiv 2311.08105, 2503.09799). Long runs of many replicas approach these."""
_FEW_SYNCS, _MANY_SYNCS = 30, 200
_WARMUP_MEMORIES = 6
"""Length of the warm-up, as a multiple of the syncs that the momentum remembers. The first updates are large, and
full momentum would carry them on."""
_OVERSHOOT = 1.5
_ISOTROPIC_GAIN = 1.5
_LEAST_ISOTROPIC_SYNCS = 30
_MOST_ISOTROPIC_TIME = 0.1
"""As a share of the time of training. That many more steps would lower the loss about as much."""
_LEAST_WIDTH_FOR_GPU = 256
"""Isotropic updates compute in float32, at which a GPU is slower than in training. But a narrower model trains on a
CPU, or leaves a GPU mostly idle."""
_WIDEST_ISOTROPIC = 4096
"""One GPU works on a whole matrix. A larger one may need more memory than a step has freed."""
_TOKENS_PER_EMBEDDING = 40
"""That a replica's second moment spans. With fewer it forgets rare tokens, whose embeddings then take huge steps."""
_HIGHEST_BETA2 = 0.997
_LEAST_MEMORIES_IN_A_RUN = 10
"""A run is at least that many times as long as its second moment remembers: the first gradients are large."""
_PLAIN_AVERAGING = {_LR: 1.0, _MOMENTUM: 0.0, _WARMUP: 0}
"""For a trained model, outer momentum acted as a higher inner rate does, and gained little at the best rate."""

MERGE_ALPHA = "diloco.merge_alpha"
_OVERLAP = "diloco.overlap_steps"
_WITH_OVERLAP = 0.5
"""That of Streaming DiLoCo (arXiv 2501.18512)."""


class OuterSettings(NamedTuple):
    """Values for the keys that the user left open, and what to tell the user."""

    values: dict[str, Any]
    note: str = ""


def outer_settings(
    config: RunConfig, chosen: Collection[str], resumed: Mapping[str, Any] | None, *, is_trained: bool = False
) -> OuterSettings:
    """Return the outer optimizer's settings that are not among the ``chosen`` keys.

    Args:
        resumed: the values in the config of the run that is resumed; None: the run is new.
        is_trained: the model begins with trained weights even if the config names none.
    """
    diloco, replicas, steps = config.diloco, config.orchestrator.replicas, config.training.steps
    beta2 = {_BETA2: resumed[_BETA2]} if resumed is not None and _BETA2 in resumed and _BETA2 not in chosen else {}
    if diloco.traits.outer_state is None:
        return OuterSettings(beta2)
    if diloco.gradient_steps_of(steps) == steps:
        return OuterSettings(beta2, f"the run ends at step {steps}, so it never changes to DiLoCo")
    if resumed is not None and _had_outer_optimizer(resumed):
        return _inherited(chosen, resumed)
    syncs = _count_syncs(diloco, steps)
    length = "an open length" if steps == OPEN_LENGTH else f"{syncs} sync{'s' * (syncs > 1)}"
    run = f"{replicas} replica{'s' * (replicas > 1)} and {length}"
    if _LR not in chosen and _MOMENTUM not in chosen:
        # The momentum was tuned on language models from random weights. A script may train anything.
        is_untuned = is_trained or bool(initial_path(config) or config.job.script)
        is_plain = is_untuned and not _asks_for_momentum(config, chosen)
        fitting = _fitting(replicas, syncs) | (_PLAIN_AVERAGING if is_plain else {})
        if not is_plain and replicas > 1 and not is_wrapped(config.model) and not unbuildable(config):
            fitting[_BETA2] = max(fitting[_BETA2], _beta2_for_rare_tokens(config))
            fitting[ISOTROPIC_GAIN] = _ISOTROPIC_GAIN if _suits_isotropy(config, syncs) else 0.0
        unused = [_BETA2] if is_function(config.optimizer.name) or config.job.script else []
        values = {key: value for key, value in fitting.items() if key not in (*chosen, *unused)} | beta2
        subject = f"{'a script' if config.job.script else 'continuing a model'} with {run}" if is_plain else run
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


def _count_syncs(diloco: DilocoConfig, steps: int) -> int:
    """Return about how often DiLoCo syncs the whole model."""
    begin = diloco.gradient_steps_of(steps)
    borders = sorted({begin, steps, *(step for step, _ in diloco.intervals if begin < step < steps)})
    return max(1, sum(-(-(end - first) // diloco.sync_every_at(first)) for first, end in pairwise(borders)))


def _beta2_for_rare_tokens(config: RunConfig) -> float:
    steps = _TOKENS_PER_EMBEDDING * shape_of(config.model).vocabulary / max(1, tokens_of_step(config))
    steps = max(1, min(steps, config.training.steps / _LEAST_MEMORIES_IN_A_RUN))
    # Rounding to the nearest bfloat16 would undo a slower decay.
    keeps_small_changes = config.training.dtype == "float32" or rounds_stochastically(config)
    return round(min(_HIGHEST_BETA2 if keeps_small_changes else _PUBLISHED_BETA2, 1 - 1 / steps), 3)


def _suits_isotropy(config: RunConfig, syncs: int) -> bool:
    """Return whether isotropic updates were seen to lower the loss of such a run, and are worth their work."""
    shape, steps = shape_of(config.model), config.training.steps
    is_tried = config.optimizer.name in ("Adam", "AdamW") and syncs >= _LEAST_ISOTROPIC_SYNCS
    if not is_tried or config.diloco.traits.outer_state is not OuterStateKind.FLAT or shape.dim > _WIDEST_ISOTROPIC:
        return False
    tokens = tokens_of_step(config) * (steps - config.diloco.gradient_steps_of(steps))
    ranks = config.orchestrator.procs_per_replica
    training = flops_per_token(shape, config.training.seq_len) * tokens / ranks
    work = syncs * orthogonalizing_flops(shape, ranks, config.diloco.fragments)
    slowdown = 1 if shape.dim < _LEAST_WIDTH_FOR_GPU else ACCELERATOR_TFLOPS / FLOAT32_TFLOPS
    return slowdown * work <= _MOST_ISOTROPIC_TIME * training


def earlier_choices(config: RunConfig, left_open: Collection[str]) -> dict[str, Any]:
    """Return what 0.3 gave the keys that were ``left_open``, where a new run got something else."""
    earlier = {_BETA2: _beta2_for(config.orchestrator.replicas), ISOTROPIC_GAIN: 0.0}
    earlier |= {key: keys()[key].default for key in RATE_KEYS}
    return {key: value for key, value in earlier.items() if key in left_open and value != value_of(config, key)}


def unused_defaults(stored: Mapping[str, Any]) -> set[str]:
    """Return the outer optimizer's keys that a run's stored config has only because it lists every key."""
    names = {_LR, _MOMENTUM, _WARMUP}
    are_defaults = all(stored.get(key) == keys()[key].default for key in names)
    if not are_defaults or _had_outer_optimizer(stored):
        return set()
    return names if stored.get(ISOTROPIC_GAIN) else {*names, ISOTROPIC_GAIN}


def choose_merge_alpha(diloco: DilocoConfig, chosen: Collection[str], resumed: Mapping[str, Any] | None) -> DerivedKeys:
    """Return ``diloco.merge_alpha`` for a run that overlaps its syncs with inner steps, unless it is ``chosen``.

    At 0 a sync's result overwrites what the overlapped steps learned, though their samples count as trained. The
    schema's default stays 0, the only value that has a meaning without overlap.

    Args:
        resumed: the values in the config of the run that is resumed; empty: it was not found; None: the run is new.
    """
    if not diloco.overlap_steps or diloco.traits.outer_state is None:
        return DerivedKeys()
    steps = f"the steps beside a sync ({_OVERLAP} = {diloco.overlap_steps})"
    loss = f"each sync discards what {steps} learned, though their samples count; {_WITH_OVERLAP} keeps half of it"
    if MERGE_ALPHA in chosen:
        return DerivedKeys(notes=() if diloco.merge_alpha else (f"{MERGE_ALPHA} = 0.0: {loss}",))
    if resumed is not None and not resumed:
        # Only the releases whose default was 0 wrote checkpoints without a config.
        return DerivedKeys(notes=(f"{MERGE_ALPHA} is that of the resumed run, or 0.0 if that has no config.toml",))
    if resumed is not None and _has_overlapped(resumed):
        alpha = resumed.get(MERGE_ALPHA, 0.0)
        note = f"{MERGE_ALPHA} = {value_text(alpha)}, as in the resumed run"
        return DerivedKeys({MERGE_ALPHA: alpha}, (note if alpha else f"{note}: {loss}",))
    note = f"{MERGE_ALPHA} = {_WITH_OVERLAP}, as the config names none: 0 would discard what {steps} learn"
    return DerivedKeys({MERGE_ALPHA: _WITH_OVERLAP}, (note,))


def without_stale_alpha(file: Layer, flags: Layer, *, is_resumed_config: bool) -> Layer:
    """Return the file's settings, without a ``diloco.merge_alpha`` that is not meant for this run.

    A stored config lists every key, also those that its user never named. So its value must not stand in the way of a
    flag that ends the overlap, and its 0 is no choice if the run had no overlap.
    """
    values = {key: setting.value for key, setting in file.given.items()}
    ends_overlap = values.get(_OVERLAP) and _OVERLAP in flags.given and flags.given[_OVERLAP].value == 0
    was_unused = is_resumed_config and not values.get(MERGE_ALPHA) and not _has_overlapped(values)
    if not (ends_overlap or was_unused):
        return file
    return replace(file, given={key: setting for key, setting in file.given.items() if key != MERGE_ALPHA})


def _had_outer_optimizer(resumed: Mapping[str, Any]) -> bool:
    """Return whether the run with these stored values has steps of DiLoCo."""
    changes = resumed.get("diloco.gradient_steps", math.inf) < resumed.get("training.steps", math.inf)
    return resumed.get("diloco.averaging") != "gradients" or bool(changes)


def _has_overlapped(stored: Mapping[str, Any]) -> bool:
    return bool(stored.get(_OVERLAP)) and _had_outer_optimizer(stored)


def _asks_for_momentum(config: RunConfig, chosen: Collection[str]) -> bool:
    """Return whether the config sets a key that has no meaning without momentum."""
    diloco = config.diloco
    return (_WARMUP in chosen and diloco.outer_warmup > 0) or (_NESTEROV in chosen and diloco.outer_nesterov)


def _gain(replicas: int) -> float:
    """Return lr / (1 - momentum): how far the model moves in the long run, in mean updates of the replicas.

    The mean of n updates has 1 / sqrt(n) of their noise, so it can be followed that much further.
    """
    return 1 + math.sqrt(replicas)


def momentum_for(replicas: int, outer_lr: float) -> dict[str, Any]:
    """Return the values of ``MOMENTUM_KEYS`` that the run chooses for that many replicas."""
    momentum = round(min(_PUBLISHED_MOMENTUM, 1 - outer_lr / _gain(replicas)), 2)
    return {_MOMENTUM: momentum, _WARMUP: round(_WARMUP_MEMORIES * momentum / (1 - momentum))}


def _fitting(replicas: int, syncs: int) -> dict[str, Any]:
    # With few syncs the momentum has no time to make up for a rate below 1.
    lr = round(min(1.0, max(_PUBLISHED_LR, (_FEW_SYNCS / syncs) ** 0.25)), 2)
    return {_LR: lr, **momentum_for(replicas, lr), _BETA2: _beta2_for(replicas), ISOTROPIC_GAIN: 0.0}


def _beta2_for(replicas: int) -> float:
    """A replica's second moment then spans as many tokens as that of data parallel training with the default."""
    return float(round(min(_PUBLISHED_BETA2, keys()[_BETA2].default ** (1 / replicas)), 3))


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
    named = (key for key, value in values.items() if value or key != ISOTROPIC_GAIN)
    return ", ".join(f"{key} = {value_text(values[key])}" for key in named)
