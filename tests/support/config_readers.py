"""Finds which modules read a key of the config, in their source: a key that none reads has no effect."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

import elastic_train
from elastic_train.config.keys import sections
from elastic_train.config.quantization import CONVERTERS, names_key

PACKAGE = Path(elastic_train.__file__).parent
# These judge, plan, show or translate a config, and run nothing by it. What the schema derives is used elsewhere.
NOT_READERS = ("tools/", "observe/", "replica/titan/translate.py", "config/")
READS_FOR_OTHERS = (
    "config/schema.py",
    "config/diloco_schema.py",
    "config/derived.py",
    "config/scheduler/kubernetes_template.py",
    "observe/alerts.py",
)
# People read it in the run's folder.
RECORDED = {"job.description": frozenset({"config.toml"})}
# It computes their names.
BY_CONVERTER = {names_key(converter): frozenset({"replica/titan/quantization.py"}) for converter in CONVERTERS}

Names = Mapping[str, set[str]]


@cache
def readers() -> dict[str, frozenset[str]]:
    """The modules that read each key, by key."""
    modules = defaultdict(set)
    for path in sorted(PACKAGE.rglob("*.py")):
        name, text = path.relative_to(PACKAGE).as_posix(), path.read_text()
        if "onfig" in text and (name in READS_FOR_OTHERS or not name.startswith(NOT_READERS)):
            for key in _read_in(list(ast.walk(ast.parse(text)))):
                modules[key].add(name)
    return {key: frozenset(names) for key, names in modules.items()} | RECORDED | BY_CONVERTER


def _read_in(nodes: list[ast.AST]) -> Iterator[str]:
    """Keys that are attributes of a section, or of a name that stands for one somewhere in the module."""
    names = _names_of_sections(nodes)
    every = set().union(*names.values())
    for node in nodes:
        if isinstance(node, ast.Attribute):
            yield from (f"{path}.{node.attr}" for path in _sections_of(node.value, names) if _has(path, node.attr))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            # As in getattr(settings, name), for the names in a table.
            yield from (f"{path}.{node.value}" for path in every if _has(path, node.value))


@cache
def _has(path: str, field: str) -> bool:
    return any(key.field == field for key in sections()[path].keys)


def _names_of_sections(nodes: list[ast.AST]) -> Names:
    by_schema = {section.schema.__name__: section.path for section in sections().values()}
    names: dict[str, set[str]] = {}
    for node in nodes:
        if isinstance(node, ast.ClassDef) and node.name == "DilocoConfig":
            names["self"] = {"diloco"}
        if isinstance(node, ast.alias) and node.name == "Connections":
            names["config"] = {"diloco"}
        if isinstance(node, ast.FunctionDef) and isinstance(node.returns, ast.Name) and node.returns.id in by_schema:
            # A property, for a section that a live run may change.
            names.setdefault(node.name, set()).add(by_schema[node.returns.id])
        if isinstance(node, ast.arg) and node.annotation is not None:
            for part in ast.walk(node.annotation):
                if isinstance(part, ast.Name) and part.id in by_schema:
                    names.setdefault(node.arg, set()).add(by_schema[part.id])
    assigned = [node for node in nodes if isinstance(node, ast.Assign)]
    # Twice, for a name that is given the value of another.
    for node in (*assigned, *assigned):
        for target, value in _pairs(node.targets[0], node.value):
            if paths := _sections_of(value, names):
                names.setdefault(_last(target), set()).update(paths)
    return names


def _pairs(target: ast.expr, value: ast.expr) -> Iterator[tuple[ast.expr, ast.expr]]:
    if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        yield from zip(target.elts, value.elts, strict=False)
    else:
        yield target, value


def _sections_of(value: ast.expr, names: Names) -> set[str]:
    """Sections that an expression such as ``self._run.config.recovery`` or ``settings`` may stand for."""
    last = _last(value)
    if not isinstance(value, ast.Attribute):
        return set(names.get(last, ()))
    inner = {f"{path}.{last}" for path in _sections_of(value.value, names)}
    return {path for path in (last, *inner) if path in sections()} | set(names.get(last, ()))


def _last(node: ast.expr) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""
