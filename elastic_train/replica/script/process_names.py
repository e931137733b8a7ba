"""Tells from a script's source which of its numbers and flags seem to be about one process, and not about the run."""

from __future__ import annotations

import ast
import sys
from functools import lru_cache

from elastic_train.replica.script.running_source import tree_of
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.variables import attributes_of, is_installed, script_frames

CLOCKS = ("time", "monotonic", "perf_counter", "time_ns", "now")


def is_about_process(variable: Variable) -> bool:
    """Return whether it is read from a clock, or may begin a set-up that each process needs, as in ``if n == 0:``."""
    kind = variable.owner if issubclass(type(variable.owner), type) else type(variable.owner)
    modules = [*(each.__module__ for each in kind.__mro__), variable.path.rpartition(".")[0]]
    files = {str(attributes_of(sys.modules.get(each)).get("__file__", "")) for each in modules} - {""}
    files |= {each.f_code.co_filename for each in script_frames()}
    return any(variable.name in _names_in(each) for each in files if not is_installed(each))


@lru_cache(64)
def _names_in(file: str) -> set[str]:
    names = set()
    for node in ast.walk(tree_of(file)):
        match node:
            case ast.Assign(targets, ast.Call(function)) if name_of(function) in CLOCKS:
                names |= set(map(_last_name, targets))
            case ast.If(test, body) if any(isinstance(each, ast.Call) for line in body for each in ast.walk(line)):
                names |= {_last_name(each) for part in ast.walk(test) for each in _tested_for_once(part)}
    return names


def _tested_for_once(test: ast.AST) -> list[ast.expr]:
    match test:
        case ast.UnaryOp(ast.Not(), name) | ast.Compare(name, _, [ast.Constant(0 | 1 | None)]):
            return [name]
        case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()], [right]):
            return [left, right]
    return []


def _last_name(node: ast.expr) -> str:
    return str(getattr(node.slice, "value", "")) if isinstance(node, ast.Subscript) else name_of(node)
