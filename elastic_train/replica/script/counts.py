"""The numbers that belong to a copy of the weights, such as an EMA's count of updates or the loss of the best weights.

A copy that travels without them is wrong: a sum of six snapshots would be divided by two.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from elastic_train.replica.script.running_source import having, tree_of
from elastic_train.replica.script.variables import (
    Found,
    assign_locals,
    attributes_of,
    is_installed,
    locals_of,
    script_frames,
)
from elastic_train.tensors.samples import is_count

_PLAIN = (bool, int, float, np.float32, np.float64, np.int64, type(None))
_CLOCKS = {"time", "monotonic", "perf_counter", "now"}
"""Their readings mean nothing on another host."""


class Counts:
    """Those among some variables or attributes that have changed. An EMA may count long before it first moves."""

    def __init__(
        self,
        read: Callable[[], Mapping[str, Any]],
        write: Callable[[Mapping[str, Any]], None],
        only: Container[str] | None = None,
    ) -> None:
        self._read, self._write, self._only = read, write, only
        self._first = self._numbers()

    def state_dict(self) -> dict[str, Any]:
        present = self._read()
        return {name: present[name] for name, number in self._numbers().items() if number != self._first.get(name)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        present = self._read()
        self._write(
            {name: first for name, first in self._first.items() if type(present.get(name)) in _PLAIN} | {**state}
        )

    def _numbers(self) -> dict[str, Any]:
        meant = {
            name: each
            for name, each in self._read().items()
            if name != "training" and (self._only is None or name in self._only)
        }
        plain = {name: each for name, each in meant.items() if type(each) in _PLAIN}
        return plain | {name: each.item() for name, each in meant.items() if is_count(each)}


def counts_beside(copy: Found) -> dict[str, Counts]:
    """Return all of the copy's own object, and those that the script changes in one block with the copy, by a name."""
    frames = [each for each in script_frames() if not is_installed(each.f_code.co_filename)]
    files = {each.f_code.co_filename for each in frames}
    for owner in (copy.owner, sys.modules.get(type(copy.owner).__module__)):
        files |= {file} if (file := attributes_of(owner).get("__file__")) and not is_installed(file) else set()
    names = {copy.way()[0].path.rpartition(".")[2], copy.attribute} - {"self", ""}
    changed = {each for name in names for file in having(name, files) for each in _changed_with(name, tree_of(file))}
    owners = {} if copy.owner is None else {copy.path.rpartition(".")[0]: copy.owner}
    owners |= {copy.path: copy.value} if isinstance(copy.value, nn.Module) else {}
    counts = {}
    for path, owner in owners.items():
        attributes = attributes_of(owner)
        # The other counts and flags of a trainer or a Python module may be one replica's.
        is_trainer = any(issubclass(type(each), torch.optim.Optimizer) for each in list(attributes.values()))
        only = _numbers_among(changed, attributes) if is_trainer or "__name__" in attributes else None
        counts[f"{path}.*"] = Counts(attributes.copy, attributes.update, only)
    for frame in frames:
        if own := _numbers_among(changed, locals_of(frame)):
            name = f"{copy.path} and the counts of {frame.f_code.co_name}"
            counts[name] = Counts(partial(locals_of, frame), partial(assign_locals, frame), own)
    return counts


def _numbers_among(names: Iterable[str], variables: Mapping[str, Any]) -> set[str]:
    return {name for name in names if name in variables and type(variables[name]) in _PLAIN}


def _changed_with(name: str, tree: ast.Module) -> set[str]:
    """Return what is assigned under a condition, or counted in a function, that has the name too."""
    changed, switches = set[str](), set[str]()
    for block in ast.walk(tree):
        if isinstance(block, ast.If | ast.FunctionDef) and name in _names_in(block):
            changed.update(_assigned_in(block))
        elif isinstance(block, ast.If):
            switches.add(_switch_of(block.test))
    return changed - switches


def _assigned_in(block: ast.If | ast.FunctionDef) -> Iterator[str]:
    for line in [*block.body, *getattr(block, "orelse", [])]:
        if _names_in(line) & _CLOCKS:
            continue
        if isinstance(line, ast.AugAssign):
            yield _name_of(line.target)
        elif isinstance(line, ast.Assign) and isinstance(block, ast.If):
            yield from (_name_of(each) for target in line.targets for each in getattr(target, "elts", [target]))


def _switch_of(test: ast.expr) -> str:
    """Return the name in ``if count == 0`` or ``if not ready``. What that sets up, a restarted script must do again."""
    match test:
        case ast.UnaryOp(ast.Not(), value) | ast.Compare(value, [ast.Eq()], [ast.Constant()]):
            return _name_of(value)
    return _name_of(test)


def _names_in(node: ast.AST) -> set[str]:
    return set(map(_name_of, ast.walk(node)))


def _name_of(node: ast.AST) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return name
    return ""
