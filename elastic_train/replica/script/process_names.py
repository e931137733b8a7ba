"""Tells from a script's source which of its numbers and flags seem to be about one process, and not about the run."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache

from elastic_train.replica.script.running_source import tree_of
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.variables import attributes_of, is_installed, script_frames

CLOCKS = ("time", "monotonic", "perf_counter", "time_ns", "now")


class _Role(Enum):
    TESTED = auto()
    OF_PROCESS = auto()


def is_about_process(variable: Variable) -> bool:
    """Return whether it is read from a clock, or may begin a set-up that each process needs, as in ``if n == 0:``."""
    return _has_role(variable, _Role.OF_PROCESS)


def is_tested(variable: Variable) -> bool:
    """Return whether it decides on a block with a call."""
    return _has_role(variable, _Role.TESTED)


def _has_role(variable: Variable, role: _Role) -> bool:
    kind = variable.owner if issubclass(type(variable.owner), type) else type(variable.owner)
    modules = [*(each.__module__ for each in kind.__mro__), variable.path.rpartition(".")[0]]
    files = {str(attributes_of(sys.modules.get(each)).get("__file__", "")) for each in modules} - {""}
    files |= {each.f_code.co_filename for each in script_frames()}
    of_owner = [f"{each}.{variable.name}" for each in ("", *(each.__name__ for each in kind.__mro__))]
    names = [variable.name] if variable.owner is None else of_owner
    return any((name, role) in _roles_in(each) for each in files if not is_installed(each) for name in names)


@lru_cache(64)
def _roles_in(file: str) -> set[tuple[str, _Role]]:
    """A name is that of a variable, ``Class.name`` for one of ``self``, or ``.name`` for any other member."""
    roles = set()
    nodes: list[tuple[ast.AST, str, set[str]]] = [(tree_of(file), "", set())]
    for node, kind, parameters in nodes:
        for each, role in _roles_by(node):
            if isinstance(each, ast.Attribute):
                roles.add((f"{kind if name_of(each.value) == 'self' else ''}.{each.attr}", role))
            elif isinstance(each, ast.Subscript):
                roles.add((f".{getattr(each.slice, 'value', '')}", role))
            elif name_of(each) not in parameters:
                roles.add((name_of(each), role))
        own = {each.arg for each in node.args.args} if isinstance(node, ast.FunctionDef) else parameters
        nodes += [
            (each, node.name if isinstance(node, ast.ClassDef) else kind, own) for each in ast.iter_child_nodes(node)
        ]
    return roles


def _roles_by(line: ast.AST) -> Iterator[tuple[ast.AST, _Role]]:
    match line:
        case ast.Assign(targets, ast.Call(function)) if name_of(function) in CLOCKS:
            yield from ((each, _Role.OF_PROCESS) for each in targets)
        case ast.If(test, body) if any(isinstance(each, ast.Call) for line in body for each in ast.walk(line)):
            for part in ast.walk(test):
                yield part, _Role.TESTED
                yield from ((each, _Role.OF_PROCESS) for each in _tested_for_once(part))


def _tested_for_once(test: ast.AST) -> list[ast.expr]:
    match test:
        case ast.UnaryOp(ast.Not(), name) | ast.Compare(name, _, [ast.Constant(0 | 1)]):
            return [name]
        case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()], [right]):
            return [left, right]
    return []
