"""The numbers that belong to a copy of the weights, such as an EMA's count of updates or the loss of the best weights.

A copy that travels without them is wrong: a sum of six snapshots would be divided by two.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from elastic_train.replica.script.running_source import having, tree_of
from elastic_train.replica.script.source_walk import assigned_by, name_of
from elastic_train.replica.script.variables import (
    Found,
    assign_locals,
    attributes_of,
    is_installed,
    locals_of,
    script_frames,
)
from elastic_train.tensors.samples import is_count

_PLAIN = (bool, int, float, np.float32, np.float64, np.int64, str, type(None))


class Counts:
    """Those among some variables or attributes that have changed. An EMA may count long before it first moves."""

    def __init__(
        self,
        read: Callable[[], Mapping[str, Any]],
        write: Callable[[Mapping[str, Any]], None],
        only: Collection[str] | None = None,
    ) -> None:
        """``only`` names those that are meant; None: all, as they are the copy's own."""
        self._read, self._write, self.only = read, write, only
        self._first = self._numbers()

    def state_dict(self) -> dict[str, Any]:
        present = self._read()
        return {name: present[name] for name, number in self._numbers().items() if number != self._first.get(name)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        present = self._read()
        first = {name: each for name, each in self._first.items() if type(present.get(name)) in _PLAIN}
        self._write({**first, **state})

    def _numbers(self) -> dict[str, Any]:
        meant = {
            name: each
            for name, each in self._read().items()
            if name != "training" and (self.only is None or name in self.only)
        }
        plain = {name: each for name, each in meant.items() if type(each) in _PLAIN}
        return plain | {name: each.item() for name, each in meant.items() if is_count(each)}


def counts_beside(copy: Found) -> dict[str, Counts]:
    """Return all of the copy's own object, and others that belong to it, by a name for the state."""
    frames = [each for each in script_frames() if not is_installed(each.f_code.co_filename)]
    modules = (copy.owner, sys.modules.get(type(copy.owner).__module__))
    of_owner = filter(None, (str(attributes_of(each).get("__file__") or "") for each in modules))
    files = {each.f_code.co_filename for each in frames} | {file for file in of_owner if not is_installed(file)}
    names = {copy.way()[0].path.rpartition(".")[2], copy.attribute} - {"self", ""}
    changed = {each for name in names for file in having(name, files) for each in _changed_with(name, tree_of(file))}
    owners = {} if copy.owner is None else {copy.path.rpartition(".")[0]: copy.owner}
    owners |= {copy.path: copy.value} if isinstance(copy.value, nn.Module) else {}
    counts = {}
    for path, owner in owners.items():
        attributes = attributes_of(owner)
        # The other counts and flags of a trainer or a Python module may be one replica's.
        is_trainer = any(issubclass(type(each), torch.optim.Optimizer) for each in list(attributes.values()))
        is_shared = is_trainer or "__file__" in attributes
        only = _numbers_among(changed, attributes) if is_shared else None
        counts[f"{path}.*"] = Counts(attributes.copy, attributes.update, only)
    for frame in frames:
        if own := _numbers_among(changed, locals_of(frame)):
            name = f"{copy.path} and the counts of {frame.f_code.co_name}"
            counts[name] = Counts(partial(locals_of, frame), partial(assign_locals, frame), own)
    return counts


def _numbers_among(names: Iterable[str], variables: Mapping[str, Any]) -> set[str]:
    return {name for name in names if name in variables and type(variables[name]) in _PLAIN}


def _changed_with(name: str, tree: ast.Module) -> set[str]:
    """Return the counts by which the copy is divided, and the scores by which it is chosen.

    Any other variable may be the process's own: a restarted script must set up again what ``if count == 0`` does.
    """
    nodes = list(ast.walk(tree))
    divisors = {each for node in nodes for part in _divisors_in(node, name) for each in _names_in(part)}
    quotients = [
        (_names_in(node.left), _names_in(node.right))
        for node in nodes
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div)
    ]
    changed, switches = set[str](), set[str]()
    for block in (node for node in nodes if isinstance(node, ast.If | ast.FunctionDef)):
        test = getattr(block, "test", ast.Pass())
        if name not in _names_in(block):
            switches.update(name_of(side) for pair in _compared_in(test, ast.Eq) for side in pair)
        elif "__name__" not in _names_in(test):
            assigned = dict(pair for line in block.body for pair in assigned_by(line))
            counted = {name_of(line.target) for line in block.body if isinstance(line, ast.AugAssign)}
            changed |= counted & divisors
            # Or a mean of losses would be the sum since the restart over the count of the whole run.
            changed |= counted & {each for top, bottom in quotients if bottom & counted for each in top}
            if _is_record(test, assigned):
                changed |= assigned.keys()
    return changed - switches - {""}


def _divisors_in(node: ast.AST, name: str) -> list[ast.expr]:
    """Return what it divides by, or hands to the copy's update, which may do so."""
    match node:
        case ast.BinOp(_, ast.Div() | ast.Pow(), value) | ast.AugAssign(_, ast.Div(), value):
            return [value]
        case ast.Call(function, given) if name_of(function) in ("div", "div_") or name in _names_in(function):
            return given
        case ast.Call(_, given) if name in map(name_of, given):
            return given
    return []


def _is_record(test: ast.AST, assigned: Mapping[str, ast.expr]) -> bool:
    """Return whether a block is like ``if loss < lowest - margin: lowest = loss``."""
    for pair in _compared_in(test, ast.Lt | ast.LtE | ast.Gt | ast.GtE):
        for old, new in (pair, pair[::-1]):
            value = assigned.get(name_of(getattr(old, "left", old)))
            if value is not None and ast.unparse(getattr(new, "target", new)) in ast.unparse(value):
                return not isinstance(value, ast.BinOp)
    return False


def _compared_in(test: ast.AST, kind: Any) -> list[tuple[ast.expr, ast.expr]]:
    comparisons = (node for node in ast.walk(test) if isinstance(node, ast.Compare))
    return [(each.left, each.comparators[0]) for each in comparisons if isinstance(each.ops[0], kind)]


def _names_in(node: ast.AST) -> set[str]:
    return set(map(name_of, ast.walk(node)))
