"""Guards what a script does after each ``run.step``, and means for each step, such as a schedule's step.

That makes no difference while a step has one batch for it. It gets more only when a replica is missing, so the mistake
would first show weeks into a run.
"""

from __future__ import annotations

import dis
from types import FrameType
from typing import Any, NamedTuple

from elastic_train.config import ConfigError
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep

_REMEDY = "do that under `if run.step(loss):`"
_CHECKED_STEPS = 3


class _Rates(NamedTuple):
    settings: list[float]
    schedules: list[dict[str, Any]]


class OnceAStep:
    """Call ``watch`` when ``run.step`` returns, and ``settle`` when the script asks for its next batch.

    Rates and schedules are small, so a change after a batch that has ended no step is undone. An EMA is too large for
    that. So it must be changed by a script that looks at the result of ``run.step``.
    """

    def __init__(self, parts: ScriptStep, state: ScriptState, *, is_told_otherwise: bool) -> None:
        """``is_told_otherwise``: whether the script may learn of a step without that result."""
        self._parts, self._state = parts, state
        self._checks_left = 0 if is_told_otherwise else _CHECKED_STEPS
        self._rates: _Rates | None = None
        self._hashes: dict[str, int] = {}

    def watch(self, caller: FrameType, *, has_stepped: bool) -> None:
        parts = self._parts
        if not has_stepped:
            self._rates = _Rates(parts.optimizers.settings(), [each.state_dict() for each in parts.schedules])
        elif self._checks_left:
            self._checks_left -= 1
            self._hashes = self._state.hash_entries() if _drops_result(caller) else {}

    def settle(self, step: int) -> None:
        """
        Raises:
            ConfigError: the script's result would depend on failures.
        """
        (rates, self._rates), (hashes, self._hashes) = (self._rates, None), (self._hashes, {})
        if rates is not None:
            self._undo(rates, step)
        if changed := hashes and [name for name, now in self._state.hash_entries().items() if now != hashes.get(name)]:
            raise ConfigError(
                f"the script changes {changed[0]} after each batch, and a replica may get any number of those in a "
                f"step: {_REMEDY}"
            )

    def _undo(self, rates: _Rates, step: int) -> None:
        parts = self._parts
        pairs = zip(parts.schedules, rates.schedules, strict=True)
        moved = [(each, before) for each, before in pairs if each.last_epoch != before["last_epoch"]]
        if step == 1 and parts.passes > 1 and (moved or parts.optimizers.settings() != rates.settings):
            # Its schedule may count batches or steps.
            raise ConfigError(
                f"the script changes the learning rate after each batch, and a step has {parts.passes}: {_REMEDY}"
            )
        for schedule, before in moved:
            schedule.load_state_dict(before)
        parts.optimizers.load_settings(rates.settings)


def _drops_result(caller: FrameType) -> bool:
    """Return whether the call that a frame is making is a statement of its own."""
    following = (each for each in dis.get_instructions(caller.f_code) if each.offset > caller.f_lasti)
    return next(following).opname == "POP_TOP"
