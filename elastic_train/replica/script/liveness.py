"""Tells from a script's source whether it may yet read the value that a variable or an attribute has now.

That is what a compiler calls *live*. The value is dead if each way from the present line assigns the name before it
reads it. Unlike a compiler, this trusts that an inner loop runs at least once, and that a condition which is written
twice has one result within a batch. What it cannot tell counts as live.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from types import FrameType

from elastic_train.replica.script.variables import attributes_of, is_own_module, script_frames

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_Loop = ast.For | ast.While
_Ways = frozenset[frozenset[tuple[str, bool]]]
"""Those through the code on which the name still has its value, each as the results of its conditions."""
_ANY_WAY: _Ways = frozenset([frozenset()])
_NO_WAY: _Ways = frozenset()
_MOST_WAYS = 64
_OVERWRITING = ("load_state_dict", "copy_", "clear")


class _ReadError(Exception):
    """Ends a walk at the first line that may read the value."""


def is_variable_live(name: str, function: str = "", key: str = "", *, is_in_closure: bool = False) -> bool:
    """Return it for one of the script's functions that have called this one, or of their files.

    Args:
        function: the one whose variable is meant, if several have that name.
        key: as ``['best']``, to ask only about that entry.
        is_in_closure: whether it is the variable of a closure, whose function may have returned.
    """
    frames, function = script_frames(), "" if is_in_closure else function
    if not name.isidentifier() or (is_in_closure and all(name not in each.f_code.co_cellvars for each in frames)):
        return True
    owners = [each for each in frames if name in _own_names(each) and function in ("", each.f_code.co_name)]
    if owners:
        seeing = [each for each in frames[: frames.index(owners[0])] if name in each.f_code.co_freevars] + owners[:1]
    else:
        seeing = [each for each in frames if name in each.f_globals and name not in _own_names(each)]
    try:
        places = [_place_of(each) for each in seeing]
        scopes = [_scope_of(places[-1])] if owners else [place[0] for place in places]
        _Walk(name, key, scopes, is_attribute=False).go_on_from(places)
    except (_ReadError, SyntaxError, RecursionError):
        return True
    return False


def is_attribute_live(name: str, owner: type, key: str = "") -> bool:
    """Return it for the attributes with this name of any object, as the script's files and that class use them."""
    try:
        places = list(map(_place_of, script_frames()))
        scopes = [_parse(source) for source in map(_source, _files_with(owner)) if name in source]
        _Walk(name, key, scopes + [place[0] for place in places], is_attribute=True).go_on_from(places)
    except (_ReadError, SyntaxError, RecursionError):
        return True
    return False


def keep_sources() -> None:
    """Read them now, since a file may be edited while its code runs."""
    for file in (*_files_with(object), *(each.f_code.co_filename for each in script_frames())):
        _source(file)


class _Walk:
    """Follows one name through the code, and raises ``_ReadError``."""

    def __init__(self, name: str, key: str, scopes: Iterable[ast.AST], *, is_attribute: bool) -> None:
        self._name, self._key, self._is_attribute = name, key, is_attribute
        self._scopes = list(dict.fromkeys(scopes))
        self._functions = [each for scope in self._scopes for each in self._functions_in(scope)]
        self._running: set[ast.AST] = set()
        self._assigns: dict[tuple[ast.AST, _Ways], bool] = {}
        self._entries: set[ast.AST] = set()
        """The targets by which an inner loop assigns each entry, as ``backup[name]``."""

    def go_on_from(self, places: Sequence[Sequence[ast.AST]]) -> None:
        """Walk the rest of each running function, and each function that may be called unseen, as a hook is."""
        running = set(map(_scope_of, places))
        for place in places:
            self._running = running
            ways = _ANY_WAY if isinstance(place[-1], _Loop) else self._past(place[-1], _ANY_WAY)
            self._running = set()
            self._finish(place, ways)
        nodes = [node for scope in self._scopes for node in ast.walk(scope)]
        called = {_callee(node) for node in nodes if isinstance(node, ast.Call)} - {""}
        seen = running | {each for node in nodes if isinstance(node, _Loop) for each in ast.walk(node)}
        for function in self._functions:
            if _name_of(function) not in called and function not in seen:
                self._call(function, _ANY_WAY)

    def _finish(self, place: Sequence[ast.AST], ways: _Ways) -> None:
        inner = place[-1]
        for outer in reversed(place[place.index(_scope_of(place)) :]):
            for block in (getattr(outer, field, []) for field in ("body", "orelse", "finalbody")):
                if inner in block:
                    ways = self._through(block[block.index(inner) + 1 :], ways)
            if isinstance(outer, _Loop):
                # The loop may go on or end, and each batch has its own conditions.
                self._through([outer.target if isinstance(outer, ast.For) else outer.test, *outer.body], _ANY_WAY)
                ways = self._through(outer.orelse, _ANY_WAY)
            elif isinstance(outer, ast.Try):
                ways = self._through([*outer.orelse, *outer.finalbody], ways)
            inner = outer

    def _through(self, nodes: Iterable[ast.AST | None], ways: _Ways) -> _Ways:
        for node in nodes:
            if ways and node is not None:
                ways = self._past(node, ways)
        return ways

    def _past(self, node: ast.AST, ways: _Ways) -> _Ways:
        match node:
            case ast.Name() | ast.Attribute() | ast.Subscript() if self._is_meant(node) or node in self._entries:
                if isinstance(node.ctx, ast.Load):
                    raise _ReadError
                return _NO_WAY
            case ast.Subscript(ast.Name() | ast.Attribute() as of, ast.Constant()) if self._key and self._is_meant(of):
                return ways
            case ast.Compare(left, [ast.Is() | ast.IsNot()]) if self._is_meant(left):
                return ways
            case ast.Call(ast.Attribute(value, method)) if method in _OVERWRITING and self._is_meant(value):
                self._through([*node.args, *node.keywords], ways)
                return _NO_WAY
            case ast.AugAssign(target) if self._is_meant(target):
                raise _ReadError
            case ast.Call(ast.Name("getattr"), [_, ast.Constant(self._name), *_]) if self._is_attribute:
                raise _ReadError
            case ast.Name(name, ast.Store()) | ast.Attribute(_, name, ast.Store()):
                return _forgetting(name, self._through(ast.iter_child_nodes(node), ways))
            case ast.Name(name):
                self._call_all(name, ways)
                return ways
            case ast.Call():
                ways = self._through(ast.iter_child_nodes(node), ways)
                return _NO_WAY if self._call_all(_callee(node), ways) else ways
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda():
                if node in self._functions:
                    self._call(node, ways)
                return ways
        return self._past_parts(node, ways)

    def _past_parts(self, node: ast.AST, ways: _Ways) -> _Ways:
        """Walk them in the order in which they run."""
        match node:
            case ast.If(test, body, orelse):
                return self._branch(test, body, orelse, ways)
            case ast.IfExp(test, first, second):
                return self._branch(test, [first], [second], ways)
            case ast.BoolOp(ast.And(), [test, *rest]):
                return self._branch(test, [ast.BoolOp(ast.And(), rest)], [], ways)
            case ast.Assign(targets, value):
                return self._through([value, *targets], ways)
            case ast.AnnAssign(target, value=value) | ast.NamedExpr(target, value):
                return self._through([value, target], ways) if value else ways
            case ast.For(target, values, body, orelse):
                self._entries |= (entries := set(self._entries_in(node)))
                ways = self._through([values, target], ways)
                return self._through(orelse, ways if self._through(body, ways) and not entries else _NO_WAY)
            case ast.comprehension(target, values, conditions):
                return self._through([values, target, *conditions], ways)
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                self._through([*node.generators, *ast.iter_child_nodes(node)], ways)
                return ways
            case ast.ExceptHandler() | ast.match_case() | ast.ClassDef():
                self._through(ast.iter_child_nodes(node), ways)
                return ways
        return self._through(ast.iter_child_nodes(node), ways)

    def _branch(self, test: ast.expr, body: Sequence[ast.AST], orelse: Sequence[ast.AST], ways: _Ways) -> _Ways:
        ways = self._through([test], ways)
        before = [_where(test, result, ways) for result in (True, False)]
        after = [self._through(block, each) for block, each in zip((body, orelse), before, strict=True)]
        if after == before:
            return ways
        # What follows is not reached from a branch that leaves.
        blocks = zip((body, orelse), after, strict=True)
        leaving = ast.Continue | ast.Return | ast.Raise
        left = _NO_WAY.union(*(each for block, each in blocks if not (block and isinstance(block[-1], leaving))))
        return left if len(left) <= _MOST_WAYS else _ANY_WAY

    def _call_all(self, name: str, ways: _Ways) -> bool:
        """Return whether the functions of this name assign ours."""
        results = [self._call(each, ways) for each in self._functions if name and _name_of(each) == name]
        return bool(results) and all(results)

    def _call(self, function: _Function, ways: _Ways) -> bool:
        if function in self._running:
            return False
        if (function, ways) not in self._assigns:
            # It may call itself.
            self._assigns[function, ways] = False
            body = function.body if isinstance(function.body, list) else [function.body]
            returns_early = any(isinstance(node, ast.Return) for part in body[:-1] for node in ast.walk(part))
            self._assigns[function, ways] = not (self._through(body, ways) or returns_early)
        return self._assigns[function, ways]

    def _entries_in(self, loop: ast.For) -> Iterator[ast.AST]:
        keys = {node.id for node in ast.walk(loop.target) if isinstance(node, ast.Name)}
        for node in ast.walk(loop):
            match node:
                case ast.Assign([ast.Subscript(value, ast.Name(key)) as entry]) if key in keys and self._is_meant(
                    value
                ):
                    yield entry

    def _is_meant(self, node: ast.AST) -> bool:
        match node:
            case ast.Subscript(value, ast.Constant(key)):
                return f"[{key!r}]" == self._key and self._is_meant(value) and not isinstance(value, ast.Subscript)
            case ast.Attribute(_, name) | ast.Name(name):
                return name == self._name and isinstance(node, ast.Attribute) == self._is_attribute
        return False

    def _functions_in(self, scope: ast.AST) -> Iterator[_Function]:
        """Yield those in which the name means the same."""
        for node in ast.iter_child_nodes(scope):
            if isinstance(node, _Function):
                if not self._is_attribute and _binds(node, self._name):
                    continue
                yield node
            yield from self._functions_in(node)


def _where(test: ast.expr, result: bool, ways: _Ways) -> _Ways:
    """Return the ways on which a condition may have this result."""
    match test:
        case ast.UnaryOp(ast.Not(), operand):
            return _where(operand, not result, ways)
        case ast.BoolOp(operator, parts) if isinstance(operator, ast.And) != result:
            return _NO_WAY.union(*(_where(part, result, ways) for part in parts))
        case ast.BoolOp(_, parts):
            for part in parts:
                ways = _where(part, result, ways)
            return ways
    text = ast.unparse(test)
    return frozenset(way | {(text, result)} for way in ways if (text, not result) not in way)


def _forgetting(name: str, ways: _Ways) -> _Ways:
    """Return them without the conditions in which a name occurs that has changed."""
    word = re.compile(rf"\b{name}\b")
    return frozenset(frozenset(each for each in way if not word.search(each[0])) for way in ways)


def _callee(call: ast.Call) -> str:
    """Return its name. What calls ``super()`` is mostly called unseen itself."""
    match call.func:
        case ast.Attribute(ast.Call(ast.Name("super"))):
            return ""
        case ast.Name(name) | ast.Attribute(_, name):
            return name
    return ""


def _name_of(function: _Function) -> str:
    return getattr(function, "name", "")


def _binds(function: _Function, name: str) -> bool:
    nodes = [node for part in ast.iter_child_nodes(function) for node in _outside_functions(part)]
    if any(isinstance(node, ast.Global | ast.Nonlocal) and name in node.names for node in nodes):
        return False
    assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return name in assigned | {node.arg for node in nodes if isinstance(node, ast.arg)}


def _outside_functions(node: ast.AST) -> Iterator[ast.AST]:
    if not isinstance(node, _Function | ast.comprehension):
        yield node
        for part in ast.iter_child_nodes(node):
            yield from _outside_functions(part)


def _own_names(frame: FrameType) -> tuple[str, ...]:
    code = frame.f_code
    return code.co_varnames + code.co_cellvars if code.co_flags & inspect.CO_OPTIMIZED else ()


def _place_of(frame: FrameType) -> list[ast.AST]:
    """Return the module, and each statement around the frame's line."""
    line, place = frame.f_lineno, list[ast.AST]([_parse(_source(frame.f_code.co_filename))])
    while True:
        parts = [each for part in ast.iter_child_nodes(place[-1]) for each in _statements(part)]
        around = [each for each in parts if each.lineno <= line <= (each.end_lineno or 0)]
        if not around:
            break
        place.append(around[0])
    if len(place) == 1:
        raise _ReadError
    return place


def _statements(node: ast.AST) -> list[ast.stmt | ast.ExceptHandler]:
    if isinstance(node, ast.match_case):
        return list(node.body)
    return [node] if isinstance(node, ast.stmt | ast.ExceptHandler) else []


def _scope_of(place: Sequence[ast.AST]) -> ast.AST:
    return next(each for each in reversed(place) if isinstance(each, _Function | ast.Module))


def _files_with(owner: type) -> set[str]:
    """Return those of the script's own modules, and of a class."""
    of_class, standard = {each.__module__ for each in owner.__mro__}, sysconfig.get_path("stdlib")
    files = {name: str(attributes_of(module).get("__file__", "")) for name, module in list(sys.modules.items())}
    return {
        file
        for name, file in files.items()
        if file.endswith(".py")
        and (name in of_class or not (file.startswith(standard) or "-packages" in file or is_own_module(name)))
    }


@lru_cache(1024)
def _source(file: str) -> str:
    return "".join(linecache.getlines(file))


_parse = lru_cache(64)(ast.parse)
