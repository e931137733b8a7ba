"""Tells from a script's source whether it may yet read the value that a variable or an attribute has now.

That is what a compiler calls *live*. The value is dead if each way from the present line assigns the name before it
reads it. Without the source it counts as live.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Sequence
from itertools import pairwise
from types import FrameType

from elastic_train.replica.script.running_source import files_with, having, tree_of
from elastic_train.replica.script.source_walk import Followed, Line, may_be_read
from elastic_train.replica.script.variables import OWN_TRAINER, is_installed, local_names, locals_of, script_frames


def is_variable_live(name: str, key: str = "", function: str = "", *, is_in_closure: bool = False) -> bool:
    """Return it for one of the script's functions that have called this one, or of their files.

    Args:
        key: as in ``Followed``.
        function: the one whose variable is meant, if several have that name.
        is_in_closure: whether it is the variable of a closure, whose function may have returned.
    """
    followed, frames, function = Followed(name, key), script_frames(), "" if is_in_closure else function
    if is_in_closure and all(name not in each.f_code.co_cellvars for each in frames):
        return True
    owners = [each for each in frames if name in local_names(each) and function in ("", each.f_code.co_name)]
    if not owners:
        users = [each for each in frames if name in each.f_globals and name not in local_names(each)]
        # The loop may not yet have assigned it.
        return _is_live(followed, users or [each for each in frames if each.f_globals.get("__name__") == "__main__"])
    inner = [each for each in frames[: frames.index(owners[0])] if name in each.f_code.co_freevars]
    return _is_live(followed, [*inner, owners[0]], is_local=True)


def is_attribute_live(name: str, key: str, owner: str, kind: type) -> bool:
    """Return it for the object that the script calls ``owner``, as the script's files and its class use the name."""
    followed = Followed(name, key, owner, [each.__name__ for each in kind.__mro__])
    # A library may have a loop of its own that does not run, as transformers has.
    frames = [
        each
        for each in script_frames(with_trainer=True)
        if each.f_globals.get("__name__") == OWN_TRAINER
        or not is_installed(each.f_code.co_filename)
        or having(name, [each.f_code.co_filename], as_attribute=True)
    ]
    return _is_live(followed, frames, having(name, files_with(kind), as_attribute=True))


def _is_live(
    followed: Followed, frames: Sequence[FrameType], more: Iterable[str] = (), *, is_local: bool = False
) -> bool:
    try:
        lines = list(map(line_of, frames))
        scopes = [lines[-1].scope] if is_local else [*(line.nodes[0] for line in lines), *map(tree_of, more)]
        return any(len(line.nodes) == 1 for line in lines) or may_be_read(followed, lines, scopes)
    except RecursionError:
        return True


def line_of(frame: FrameType) -> Line:
    nodes: list[ast.AST] = [tree_of(frame.f_code.co_filename)]
    while True:
        parts = [each for part in ast.iter_child_nodes(nodes[-1]) for each in _statements(part)]
        around = [each for each in parts if each.lineno <= frame.f_lineno <= (each.end_lineno or 0)]
        if not around:
            return Line(nodes, {name: value for name, value in locals_of(frame).items() if type(value) is bool})
        nodes.append(around[0])


def loops_after(frame: FrameType, earlier: int) -> list[ast.For | ast.While]:
    """Return those of its function around its line, the outermost first, that are not also around the earlier line."""
    line = line_of(frame)
    loops = (each for each in line.nodes[line.nodes.index(line.scope) :] if isinstance(each, ast.For | ast.While))
    return [each for each in loops if not each.lineno <= earlier <= (each.end_lineno or 0)]


def lines_around(frame: FrameType, loop: ast.AST) -> tuple[list[ast.stmt], list[ast.stmt]]:
    """Return those of its function before and after the loop, or the line that has led there."""
    line, earlier, later = line_of(frame), list[ast.stmt](), list[ast.stmt]()
    nodes = line.nodes[line.nodes.index(line.scope) : line.nodes.index(loop) + 1 if loop in line.nodes else None]
    for outer, inner in reversed(list(pairwise(nodes))):
        for block in (getattr(outer, field, []) for field in ("body", "orelse")):
            if inner in block:
                earlier, later = block[: block.index(inner)] + earlier, later + block[block.index(inner) + 1 :]
        later += getattr(outer, "finalbody", [])
    return earlier, later


def own_lines(statement: ast.stmt) -> range:
    """Return their numbers, without those of its block."""
    block = getattr(statement, "body", None)
    last = max(statement.lineno, block[0].lineno - 1) if block else statement.end_lineno or 0
    return range(statement.lineno, last + 1)


def _statements(node: ast.AST) -> list[ast.stmt | ast.ExceptHandler]:
    if isinstance(node, ast.match_case):
        return list(node.body)
    return [node] if isinstance(node, ast.stmt | ast.ExceptHandler) else []
