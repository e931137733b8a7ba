"""Guards what a script does after each ``run.step``, and means for each step, such as a schedule's step.

That makes no difference while a step has one batch for it. It gets more only when a replica is missing, so the mistake
would first show weeks into a run.
"""

from __future__ import annotations

import dis
from collections.abc import Iterable
from types import FrameType
from typing import Any, NamedTuple

from elastic_train.config import ConfigError
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep

_REMEDY = "do that under `if run.step(loss):`"
_CHECKED_STEPS = 3


class _Rates(NamedTuple):
    settings: list[float]
    attributes: list[dict[str, Any]]
    """Of each schedule."""


class OnceAStep:
    """Call ``watch`` when ``run.step`` returns, and ``settle`` when the script asks for its next batch.

    Rates and schedules are small, so a change after a batch that has ended no step is undone. An EMA is too large for
    that. So it must be changed by a script that looks at the result of ``run.step``.
    """

    def __init__(self, parts: ScriptStep, state: ScriptState) -> None:
        self._parts, self._state = parts, state
        self._schedules = _with_inner(each for each in parts.schedules if hasattr(each, "step"))
        self._rates: _Rates | None = None
        self._hashes: dict[str, int] = {}

    def watch(self, step: int, caller: FrameType, *, has_stepped: bool) -> None:
        if not has_stepped:
            self._rates = _Rates(self._parts.optimizers.settings(), [dict(vars(each)) for each in self._schedules])
        elif step <= _CHECKED_STEPS and _ignores_steps(caller):
            self._hashes = self._state.hash_entries()

    def settle(self, step: int) -> None:
        """
        Raises:
            ConfigError: the script's result would depend on failures.
        """
        (rates, self._rates), (hashes, self._hashes) = (self._rates, None), (self._hashes, {})
        if rates is not None and self._undo(rates) and step == 1 and self._parts.passes > 1:
            # Its schedule may count batches or steps.
            raise ConfigError(
                f"the script changes the learning rate after each batch, and a step has {self._parts.passes}: {_REMEDY}"
            )
        if changed := hashes and [name for name, now in self._state.hash_entries().items() if now != hashes.get(name)]:
            raise ConfigError(
                f"the script changes {changed[0]} after each batch, and a replica may get any number of those in a "
                f"step: {_REMEDY}"
            )

    def _undo(self, rates: _Rates) -> bool:
        """Return whether anything had changed."""
        has_changed = self._parts.optimizers.settings() != rates.settings
        self._parts.optimizers.load_settings(rates.settings)
        for schedule, before in zip(self._schedules, rates.attributes, strict=True):
            has_changed |= any(vars(schedule).get(name) is not value for name, value in before.items())
            vars(schedule).update(before)
        return has_changed


def _with_inner(schedules: Iterable[Any]) -> list[Any]:
    """Add those that they step in turn, as a ``SequentialLR`` does."""
    found = list(schedules)
    for schedule in found:
        for value in vars(schedule).values():
            for inner in value if isinstance(value, list | tuple) else [value]:
                is_schedule = (
                    hasattr(inner, "optimizer") and hasattr(inner, "step") and not hasattr(inner, "param_groups")
                )
                found += [inner] if is_schedule and not any(inner is each for each in found) else []
    return found


def _ignores_steps(caller: FrameType) -> bool:
    """Return whether a frame's call of ``run.step`` is a statement of its own, and it does not ask accelerate."""
    following = (each for each in dis.get_instructions(caller.f_code) if each.offset > caller.f_lasti)
    return next(following).opname == "POP_TOP" and "sync_gradients" not in caller.f_code.co_names
