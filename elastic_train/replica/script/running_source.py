"""Reads the source of the script that runs: of its own modules, and of the classes that it uses."""

from __future__ import annotations

import ast
import linecache
import re
import sys
from collections.abc import Iterable
from functools import lru_cache

from elastic_train.replica.script.variables import attributes_of, is_installed, is_own_module, script_frames


def keep_sources() -> None:
    """Read them now, since a file may be edited while its code runs."""
    for file in (*files_with(object), *(each.f_code.co_filename for each in script_frames())):
        _source(file)


def files_with(kind: type) -> set[str]:
    """Return those of the script's own modules, and of a class."""
    of_class = {each.__module__ for each in kind.__mro__}
    files = {name: str(attributes_of(module).get("__file__", "")) for name, module in list(sys.modules.items())}
    return {
        file
        for name, file in files.items()
        if file.endswith(".py") and (name in of_class or not (is_installed(file) or is_own_module(name)))
    }


def having(name: str, files: Iterable[str], *, as_attribute: bool = False) -> list[str]:
    """Return those with this word."""
    word = re.compile((r"""[."']""" if as_attribute else r"\b") + re.escape(name) + r"\b")
    return [file for file in files if name in _source(file) and word.search(_source(file))]


@lru_cache(64)
def tree_of(file: str) -> ast.Module:
    """Return an empty one if the file is gone, or is no Python by now."""
    try:
        return ast.parse(_source(file))
    except (SyntaxError, RecursionError):
        return ast.Module([], [])


@lru_cache(1024)
def _source(file: str) -> str:
    return "".join(linecache.getlines(file))
