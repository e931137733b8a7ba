"""Looks after what a script does beside the rules of its loop: to objects that ``join`` has not got, or too often."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any

from torch import nn

from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.lost_copies import LostCopies
from elastic_train.replica.script.matrices import Matrices
from elastic_train.replica.script.once_a_step import OnceAStep
from elastic_train.replica.script.other_optimizers import OtherOptimizers
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep
from elastic_train.replica.script.variables import Found, reached_from, script_variables
from elastic_train.replica.script.weight_copies import WeightCopies
from elastic_train.tensors.shards import reshard


class Guards:
    """Those of one stage. All ranks of a replica make it together, in a call of the script's."""

    def __init__(
        self,
        model: nn.Module,
        parts: ScriptStep,
        entries: dict[str, Any],
        own: ScriptState,
        group: ReplicaGroup,
        *,
        data: Iterable[Any],
    ) -> None:
        """
        Args:
            entries: the script's ``state``.
            own: of those alone, without the run's part.
            data: the objects that ``run.batches`` has got.
        """
        self._model, self._parts, self._entries, self._own = model, parts, entries, own
        self._known = [*parts.optimizers, *data]
        # Otherwise FSDP may show parameters that it has gathered, which would count as a copy.
        reshard(model)
        matrices, in_state = Matrices(parts.model), self._in_state()
        objects = reached_from(self._variables(), [*self._known, *in_state])
        self.copies = WeightCopies(objects, matrices, [*self._trained(), *self._carried()], group)
        own.add_copies(self.copies)
        self.once_a_step = OnceAStep(parts, own, self.copies, matrices, group)
        self.other_optimizers = OtherOptimizers()
        self._lost = LostCopies(matrices, self._not_carried, self._trained, self._carried, group)
        self._lost.note_beginning(reached_from(self._variables(), self._known))

    def after_step(self, *, is_alone: bool, is_last: bool) -> str:
        """Return why the run cannot go on; empty if it can. A script that is alone has no peers and no restarts."""
        self.copies.look()
        if is_alone:
            return self.once_a_step.problem
        self._lost.look(is_last=is_last)
        return self.once_a_step.problem or self.other_optimizers.problem or self._lost.problem

    def _variables(self) -> dict[str, Any]:
        hooks = [[*each._optimizer_step_post_hooks.values()] for each in self._parts.optimizers]
        return script_variables() | {"the optimizers' hooks": hooks}

    def _in_state(self) -> list[Any]:
        return [each.value for each in reached_from({"state": self._entries}, [*self._known, self._model])]

    def _not_carried(self, without: Container[str]) -> list[Found]:
        return reached_from(self._variables(), [*self._known, *self._in_state(), *self.copies.present()], without)

    def _trained(self) -> list[Any]:
        # FSDP may show other parameters, which it has gathered.
        return [*self._model.parameters(), *self._model.buffers(), *self._parts.live_objects().values()]

    def _carried(self) -> list[Any]:
        return [each for entry in self._own.entries().values() for each in entry.numbers]
