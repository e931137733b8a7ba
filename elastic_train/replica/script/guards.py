"""Looks after what a script does beside the rules of its loop: to objects that ``join`` has not got, or too often."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

from torch import nn

from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.lost_copies import LostCopies
from elastic_train.replica.script.matrices import Matrices
from elastic_train.replica.script.name_roles import names_of_one_process
from elastic_train.replica.script.once_a_step import OnceAStep
from elastic_train.replica.script.other_optimizers import OtherOptimizers
from elastic_train.replica.script.remembered import Remembered, find_remembered
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.state_encoding import is_generator
from elastic_train.replica.script.step import ScriptStep
from elastic_train.replica.script.unseen_changes import ScriptObjects
from elastic_train.replica.script.variables import Found, reached_from, script_variables
from elastic_train.replica.script.weight_copies import WeightCopies
from elastic_train.tensors.samples import is_plain_float, memory_of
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
        evaluate: Callable[[], object] | None,
        joined_at: Mapping[int, int],
        is_alone: bool,
    ) -> None:
        """
        Args:
            entries: the script's ``state``.
            own: of those alone, without the run's part.
            data: the objects that ``run.batches`` has got.
            evaluate: the script's, if the run calls it.
            joined_at: as for ``find_remembered``.
            is_alone: whether the script has no peers and no restarts.
        """
        self._model, self._parts, self._entries, self._own = model, parts, entries, own
        self._data, self._is_alone = list(data), is_alone
        # Otherwise FSDP may show parameters that it has gathered, which would count as a copy.
        reshard(model)
        matrices, in_state = Matrices(parts.model), self._in_state()
        objects = reached_from(self._variables(), [*self._data, *in_state])
        self.copies = WeightCopies(objects, matrices, [*self._trained(), *self._carried()], group)
        own.add_copies(self.copies)
        self.once_a_step = OnceAStep(parts, own, self.copies, matrices, group)
        self.other_optimizers = OtherOptimizers()
        self._lost = LostCopies(matrices, self._not_carried, self._trained, self._carried, group)
        self.remembered = Remembered()
        if not is_alone:
            self._lost.note_beginning(reached_from(self._variables(), self._data))
            self.remembered = self._find_remembered(evaluate, joined_at, in_state)

    def after_step(self, *, steps_left: int) -> str:
        """Return why the run cannot go on; empty if it can."""
        self.copies.look()
        if self._is_alone:
            return self.once_a_step.problem
        # A copy that is first seen after the last step is then known to be of that step.
        self._lost.look(is_due=steps_left <= 1)
        return self.once_a_step.problem or self.other_optimizers.problem or self._lost.problem

    def release(self) -> None:
        """After the loop: let the script free its objects."""
        self.copies.release()
        self.remembered.release()

    def _find_remembered(
        self, evaluate: Callable[[], object] | None, joined_at: Mapping[int, int], in_state: list[Any]
    ) -> Remembered:
        optimizers = list(self._parts.optimizers)
        groups = [group for each in optimizers for group in each.param_groups]
        copies = self.copies.all_present()
        stepped = [
            each for each in in_state if not (isinstance(each, dict | list | tuple | deque) or is_generator(each))
        ]
        parts = [*self._model.modules(), *optimizers, *groups, *stepped, *copies, *self._data]
        carried = [*groups, *in_state, *copies, *self._data, *self._trained()]
        memory = {memory_of(each) for each in (*self._trained(), *self._carried()) if is_plain_float(each)}
        hooks = _hooks_of(self._model, optimizers)
        # A `state_dict` lacks a module's plain attributes. This name is found first, whichever others it has.
        variables, passing = script_variables() | hooks | {"<model>": self._model}, names_of_one_process()
        objects = reached_from({name: each for name, each in variables.items() if name not in passing}, self._data)
        objects += reached_from(variables, [*self._data, *(each.value for each in objects)])
        return find_remembered(
            evaluate,
            joined_at,
            _ids(parts),
            _ids(carried) | memory,
            ScriptObjects(objects, hooks),
        )

    def _variables(self) -> dict[str, Any]:
        hooks = [[*each._optimizer_step_post_hooks.values()] for each in self._parts.optimizers]
        return script_variables() | {"the optimizers' hooks": hooks}

    def _in_state(self) -> list[Any]:
        known = [*self._parts.optimizers, *self._data, self._model]
        return [each.value for each in reached_from({"state": self._entries}, known)]

    def _not_carried(self, without: Container[str]) -> list[Found]:
        carried = [*self._in_state(), *self.copies.present(), *self.remembered.values().values()]
        return reached_from(self._variables(), [*self._data, *carried], without)

    def _trained(self) -> list[Any]:
        # FSDP may show other parameters, which it has gathered.
        return [*self._model.parameters(), *self._model.buffers(), *self._parts.live_objects().values()]

    def _carried(self) -> list[Any]:
        return [each for entry in self._own.entries().values() for each in entry.numbers]


def _hooks_of(model: nn.Module, optimizers: Iterable[Any]) -> dict[str, Any]:
    """The script may have no other name for one. Their keys differ between processes."""
    tables = [own for each in optimizers for own in (each._optimizer_step_pre_hooks, each._optimizer_step_post_hooks)]
    for each in model.modules():
        tables += [each._forward_pre_hooks, each._forward_hooks, each._backward_pre_hooks, each._backward_hooks]
    tables += [each._backward_hooks or {} for each in model.parameters()]
    return {f"hook {at}": hook for at, hook in enumerate(hook for table in tables for hook in table.values())}


def _ids(objects: Iterable[Any]) -> set[int]:
    return {id(each) for each in objects if each is not None}
