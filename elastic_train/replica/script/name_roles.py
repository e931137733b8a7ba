"""Tells from a script's source what it does with a name, also in the functions that ``round_walk`` does not enter."""

from __future__ import annotations

import ast
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from enum import Enum, auto
from functools import lru_cache

from elastic_train.replica.script.running_source import tree_of
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.source_walk import assigned_by, name_of
from elastic_train.replica.script.variables import attributes_of, class_of, is_installed, script_frames

CLOCKS = ("time", "monotonic", "perf_counter", "time_ns", "now")
_CONFIGURING = ("train", "eval", "apply", "requires_grad_", "to", "setattr", "gradient_checkpointing_enable")
_STARTING = ("init", "open", "start", "watch")


class NameRole(Enum):
    """Of a name, in some line."""

    OF_PROCESS = auto()
    """It is read from a clock, is set by a signal's handler, or lets the script configure something once."""
    ONCE = auto()
    """It lets some call happen once, as in ``if n == 0:``."""
    GUARD = auto()
    """It is assigned under a test of its own, as in ``if step != last:``, and is no count that begins again."""
    FILLED = auto()
    """A function other than ``__init__`` changes its entries."""
    INDEXED = auto()
    """Some line assigns to a part of it."""
    CALLS_METHOD = auto()
    """It decides on a call of its own object, which may assign any attribute."""


def configures(function: str) -> bool:
    """Return whether a call by this name does something to a model that no state has."""
    return function in _CONFIGURING or function.startswith(("register_", "set_", "enable_", "disable_"))


def roles_of(variable: Variable) -> set[NameRole | str]:
    """Return them together with the names that are assigned or called in the blocks on which it decides."""
    kind = class_of(variable.owner)
    modules = [*(each.__module__ for each in kind.__mro__), variable.path.rpartition(".")[0]]
    files = {str(attributes_of(sys.modules.get(each)).get("__file__", "")) for each in modules} - {""}
    files |= {each.f_code.co_filename for each in script_frames()}
    of_owner = [f"{each}.{variable.name}" for each in ("", *(each.__name__ for each in kind.__mro__))]
    names = [variable.name] if variable.owner is None else of_owner
    return {
        role for each in files if not is_installed(each) for name in names for role in _roles_in(each).get(name, ())
    }


def names_of_one_process() -> set[str]:
    """Return those that a training loop or only the first replica assigns. In a later stage a restarted one differs."""
    names: set[str] = set()
    for file in {each.f_code.co_filename for each in script_frames() if not is_installed(each.f_code.co_filename)}:
        for node in (each for each in ast.walk(tree_of(file)) if isinstance(each, ast.For | ast.While | ast.If)):
            used = set(map(name_of, ast.walk(node.test if isinstance(node, ast.If) else node)))
            # A loop over stages has a `with`, around the training loop.
            is_of_stages = any(isinstance(each, ast.With) and _has_loop(each) for each in ast.walk(node))
            if used & {"is_first", "backward", "batches"} and not is_of_stages:
                names.update(each.id for each in ast.walk(node) if isinstance(each, ast.Name) and _is_assigned(each))
    return names


@lru_cache(64)
def _roles_in(file: str) -> dict[str, set[NameRole | str]]:
    """A name is that of a variable, ``Class.name`` for one of ``self``, or ``.name`` for any other member."""
    roles, tree = defaultdict[str, set[NameRole | str]](set), tree_of(file)
    calls = (each for each in ast.walk(tree) if isinstance(each, ast.Call) and name_of(each.func) == "signal")
    handlers = {name_of(each.args[-1]) for each in calls if each.args}
    nodes: list[tuple[ast.AST, str, set[str]]] = [(tree, "", set())]
    for node, kind, parameters in nodes:
        for each, own in _roles_by(node, handlers):
            if isinstance(each, ast.Attribute):
                roles[f"{kind if name_of(each.value) == 'self' else ''}.{each.attr}"].update(own)
            elif isinstance(each, ast.Subscript):
                roles[f".{getattr(each.slice, 'value', '')}"].update(own)
            elif name_of(each) not in parameters:
                roles[name_of(each)].update(own)
        around = node.name if isinstance(node, ast.ClassDef) else kind
        inner = {each.arg for each in node.args.args} if isinstance(node, ast.FunctionDef) else parameters
        nodes += [(each, around, inner) for each in ast.iter_child_nodes(node)]
    return roles


def _roles_by(line: ast.AST, handlers: set[str]) -> Iterator[tuple[ast.AST, Collection[NameRole | str]]]:
    if isinstance(line, ast.Lambda) or (isinstance(line, ast.FunctionDef) and line.name != "__init__"):
        own = {each.id for each in ast.walk(line) if isinstance(each, ast.Name) and _is_assigned(each)}
        filled = filter(None, map(_filled_by, ast.walk(line)))
        yield from ((each, [NameRole.FILLED]) for each in filled if getattr(each, "id", "") not in own)
    is_indexing = isinstance(line, ast.Subscript) or name_of(getattr(line, "func", line)).startswith(
        ("index_", "scatter")
    )
    if is_indexing and (whole := _filled_by(line)):
        yield whole, [NameRole.INDEXED]
    match line:
        case ast.Assign(targets, ast.Call(function)) if name_of(function) in CLOCKS:
            yield from ((each, {NameRole.OF_PROCESS}) for each in targets)
        case ast.FunctionDef(name) if name in handlers:
            yield from ((each, {NameRole.OF_PROCESS}) for each in ast.walk(line) if _is_assigned(each))
        case ast.If(test, body):
            yield from _roles_by_test(test, [each for own in body for each in ast.walk(own)])


def _roles_by_test(test: ast.expr, block: Sequence[ast.AST]) -> Iterator[tuple[ast.AST, Collection[NameRole | str]]]:
    calls = [each.func for each in block if isinstance(each, ast.Call)]
    objects = [each.value for each in calls if isinstance(each, ast.Attribute)]
    changed = set(map(name_of, [*filter(_is_assigned, block), *objects]))
    names = set(map(name_of, calls))
    # Both together are those around an evaluation, which also moves batches and writes a log.
    names -= {"train", "eval", "to", "open", "set_postfix", "set_description"} if {"train", "eval"} <= names else set()
    sets_up = any(configures(name) or name in _STARTING for name in names)
    assigned = dict(pair for line in block for pair in assigned_by(line))
    counts = {name for name, value in assigned.items() if type(getattr(value, "value", None)) is int}
    for part in ast.walk(test):
        yield part, [*changed, NameRole.CALLS_METHOD] if "self" in changed else changed
        if name_of(part) in assigned.keys() - counts - {""}:
            yield part, [NameRole.GUARD]
        for each in _tested_for_once(part) if calls else ():
            is_later = isinstance(part, ast.Compare) and isinstance(part.ops[0], ast.Gt | ast.GtE)
            is_first = sets_up and not is_later and name_of(each) not in counts
            yield each, [NameRole.ONCE, NameRole.OF_PROCESS] if is_first else [NameRole.ONCE]


def _filled_by(node: ast.AST) -> ast.expr | None:
    match node:
        case ast.Subscript(whole, _, ast.Store()):
            pass
        case ast.Call(ast.Attribute(whole, name)) if name == "put" or (name.endswith("_") and name[0] != "_"):
            pass
        case ast.Call(ast.Attribute(_, "at"), [whole, *_]):
            pass
        case _:
            return None
    while isinstance(whole, ast.Subscript) or (
        isinstance(whole, ast.Attribute) and whole.attr == "data" and name_of(whole.value) != "self"
    ):
        whole = whole.value
    return whole


def _has_loop(node: ast.AST) -> bool:
    return any(
        isinstance(each, ast.For | ast.While) and "batches" in map(name_of, ast.walk(each)) for each in ast.walk(node)
    )


def _is_assigned(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Store)


def _tested_for_once(test: ast.AST) -> list[ast.expr]:
    match test:
        case ast.UnaryOp(ast.Not(), name) | ast.Compare(name, _, [ast.Constant(0 | 1)]):
            return [name]
        case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()], [right]):
            return [left, right]
    return []
