"""A run's length, which a config gives as ``training.steps`` or as ``training.epochs``.

Only the data tells how many steps the epochs are, and this package reads none. So ``load_config`` asks its caller, and
puts the steps in place of the epochs before anything is derived from them. Everything else knows only steps. A config
that still has epochs cannot be run: its ``training.steps`` is the default.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import NamedTuple

from elastic_train.config.keys import setting_text
from elastic_train.config.layers import Layer
from elastic_train.config.schema import RunConfig

STEPS, EPOCHS = "training.steps", "training.epochs"
MOST_STEPS = 2**53
"""Up to here a float, and so the log, counts exactly."""


class Length(NamedTuple):
    """What the data and a resumed run tell about a config's length."""

    steps: int | None = None
    """To take the place of ``training.epochs``; None: the config stays as it is."""
    epochs: float | None = None
    """That the run's steps were counted from, now or before a resume."""
    notes: tuple[str, ...] = ()


FindLength = Callable[[RunConfig], Length]


def choose_length_key(file: Layer, flags: Layer) -> Layer:
    """Return the file's layer without the length that a flag replaces, and with a problem if both keys remain."""
    is_replaced = STEPS in flags.given or EPOCHS in flags.given
    kept = {key: setting for key, setting in file.given.items() if not (is_replaced and key in (STEPS, EPOCHS))}
    problems = [
        f"{given[EPOCHS]} and {given[STEPS].name} both give the run's length: keep one of them"
        for given in (kept, flags.given)
        if STEPS in given and EPOCHS in given
    ]
    return replace(file, given=kept, problems=[*file.problems, *problems])


def warmup_notes(config: RunConfig) -> Iterator[str]:
    """Yield a note if the warm-up takes most of the run. A config with epochs does not show that."""
    schedule, steps = config.lr_scheduler, config.training.steps
    if schedule.total_steps is None and 2 * schedule.warmup_steps > steps > 1:
        yield (
            f"{setting_text(config, 'lr_scheduler.warmup_steps')} takes most of the run's {steps} steps, so the "
            f"learning rate is too low: set it to about {max(1, steps // 10)}"
        )
