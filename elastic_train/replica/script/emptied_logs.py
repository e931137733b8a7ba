"""Notices a log that a script's loop adds to, and that each of its starts empties, also while the first writes it."""

from __future__ import annotations

import ast
import csv
import gc
import io
import os
import sys
from collections.abc import Iterator
from typing import Any

from elastic_train.replica.script.running_source import files_with, having
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.variables import attributes_of, script_frames

_ONLY_ONCE = ("is_first", "exists", "is_file", "isfile", "getsize", "stat")
"""Tests that fail in a restarted script."""
_CSV_WRITER = type(csv.writer(io.StringIO()))


def emptied_file(value: Any) -> str:
    """Return the name of a file, or a CSV writer's, that is open with "w" and the same for all processes; or none."""
    value = attributes_of(value).get("writer") if type(value) is csv.DictWriter else value
    if type(value) is _CSV_WRITER:
        value = next((each.__self__ for each in gc.get_referents(value) if hasattr(each, "__self__")), None)
    if type(value) not in (io.TextIOWrapper, io.BufferedWriter) or "w" not in getattr(value, "mode", ""):
        return ""
    if value.closed or not (isinstance(value.name, str) and os.path.isfile(value.name)):
        return ""
    name = os.path.basename(value.name)
    # Any other name is computed, as from the pid.
    sources = {*files_with(object), *(each.f_code.co_filename for each in script_frames())}
    return name if any(each.endswith(name) for each in sys.argv[1:]) or having(name, sources) else ""


def emptied_path(call: ast.Call, known: Any, tree: ast.Module, loop: ast.AST) -> str:
    """Return the source of a path that the call opens with "a", and a line outside the loop with "w"; or none."""
    path = _opened(call, "a")
    if not path or "getpid" in path or (isinstance(known, str | os.PathLike) and str(os.getpid()) in str(known)):
        return ""
    return path if any(_opened(each, "w") == path for each in _calls_of_each_start(tree, loop)) else ""


def _opened(call: ast.Call, mode: str) -> str:
    """Return the source of the path that it opens in this mode."""
    match call.func:
        case ast.Attribute(path, "write_text") if mode == "w":
            return ast.unparse(path)
        case ast.Attribute(path, "open"):
            others = call.args
        case ast.Name("open") if call.args:
            path, *others = call.args
        case _:
            return ""
    modes = [*others[:1], *(each.value for each in call.keywords if each.arg == "mode")]
    return ast.unparse(path) if any(str(getattr(each, "value", "")).startswith(mode) for each in modes) else ""


def _calls_of_each_start(node: ast.AST, loop: ast.AST) -> Iterator[ast.Call]:
    is_once = isinstance(node, ast.If) and any(name_of(each) in _ONLY_ONCE for each in ast.walk(node.test))
    if node is not loop and not is_once:
        yield from [node] if isinstance(node, ast.Call) else []
        for part in ast.iter_child_nodes(node):
            yield from _calls_of_each_start(part, loop)
