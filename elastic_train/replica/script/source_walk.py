"""Follows one name through Python source from a running line on, to the first line that reads its present value.

Unlike a compiler, it trusts that an inner loop runs at least once, that a condition which is written twice has one
result within a batch, and that a call means the functions of that name.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_Loop = ast.For | ast.While
_Ways = frozenset[frozenset[tuple[str, bool]]]
"""Those through the code on which the name still has its value, each as the results of its conditions."""
_ANY_WAY: _Ways = frozenset([frozenset()])
_NO_WAY: _Ways = frozenset()
_MOST_WAYS, _MOST_CALLS, _CALLS_WITH_CONDITIONS = 64, 12, 2
_OVERWRITING = ("load_state_dict", "copy_", "clear", "truncate")
_PREPARING = ("eval", "train", "to", "requires_grad_", "seek")
_OF_ALL_ATTRIBUTES = ("vars", "asdict", "save", "dump")
_OF_ANY_MODULE = ("to", "train", "eval", "state_dict", "load_state_dict")
"""Methods that scripts call on so many objects that the name alone says nothing."""


class Followed(NamedTuple):
    """A variable, or an attribute of any object."""

    name: str
    key: str = ""
    """As ``['best']``, if only that entry is meant."""
    owner: str | None = None
    """The script's name for the object with the attribute; None for a variable."""
    classes: Container[str] = ()
    """Of that object, with its bases."""


class Line(NamedTuple):
    """Where a running function is."""

    nodes: Sequence[ast.AST]
    """The module, and each statement around the line."""
    flags: Mapping[str, bool]
    """The function's variables that are true or false."""

    @property
    def scope(self) -> ast.AST:
        return next(each for each in reversed(self.nodes) if isinstance(each, _Function | ast.Module))


def may_be_read(followed: Followed, lines: Sequence[Line], scopes: Iterable[ast.AST]) -> bool:
    """Return whether the rest of those functions may read it, or a function in the ``scopes`` that is called unseen."""
    try:
        _Walk(followed, scopes).go_on_from(lines)
    except _ReadError:
        return True
    return False


def name_of(node: ast.AST) -> str:
    """Return that of a variable or an attribute; empty for anything else."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return name
    return ""


def assigned_by(line: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yield the names of an assignment, each with its value."""
    if isinstance(line, ast.Assign):
        for target in line.targets:
            pairs = zip(getattr(target, "elts", [target]), getattr(line.value, "elts", [line.value]), strict=False)
            yield from ((name_of(each), value) for each, value in pairs)


class _ReadError(Exception):
    """Ends a walk."""


class _Walk:
    def __init__(self, followed: Followed, scopes: Iterable[ast.AST]) -> None:
        self._name, self._key, self._owner, classes = followed
        self._is_attribute = followed.owner is not None
        scopes = list(dict.fromkeys(scopes))
        self._nodes = [node for scope in scopes for node in ast.walk(scope)]
        in_source = [node for node in self._nodes if isinstance(node, ast.ClassDef)]
        self._methods = {each for node in in_source for each in node.body}
        others = (node for node in in_source if node.name not in classes)
        self._other_selves = {each for node in others for each in ast.walk(node) if getattr(each, "id", "") == "self"}
        self._functions = self._concerned(each for scope in scopes for each in self._functions_in(scope))
        self._open: list[ast.AST] = []
        """The functions that the walk is in."""
        self._results: dict[tuple[ast.AST, _Ways], _Ways] = {}
        self._returned = _NO_WAY
        self._entries: set[ast.AST] = set()
        """The targets by which an inner loop assigns each entry, as ``backup[name]``."""

    def go_on_from(self, lines: Sequence[Line]) -> None:
        # Code that the walk does not see has assigned it, and may as well read it.
        if not any(map(self._is_meant, self._nodes)):
            raise _ReadError
        running = [line.scope for line in lines]
        for line in lines:
            self._open = [*running]
            ways = _ANY_WAY if isinstance(line.nodes[-1], _Loop) else self._past(line.nodes[-1], _ANY_WAY)
            self._open = []
            self._finish(line, ways)
        called = {_callee(node) for node in self._nodes if isinstance(node, ast.Call)} - {""}
        seen = {*running, *(each for node in self._nodes if isinstance(node, _Loop) for each in ast.walk(node))}
        for name, functions in self._functions.items():
            for function in functions:
                # A hook, say.
                if name not in (*called, *_OF_ANY_MODULE, "__exit__") and function not in seen:
                    self._call(function, _ANY_WAY)

    def _finish(self, line: Line, ways: _Ways) -> None:
        inner, flags = line.nodes[-1], frozenset([frozenset(line.flags.items())])
        for outer in reversed(line.nodes[line.nodes.index(line.scope) :]):
            for block in (getattr(outer, field, []) for field in ("body", "orelse", "finalbody")):
                if inner in block:
                    ways = self._through(block[block.index(inner) + 1 :], ways)
            if isinstance(outer, _Loop):
                # The loop may end or go on, and only its next round begins with the present flags.
                one_round = [outer.target if isinstance(outer, ast.For) else outer.test, *outer.body]
                is_next = outer is line.nodes[-1] and not any(isinstance(n, ast.Continue) for n in ast.walk(outer))
                if not is_next or self._through(one_round, flags):
                    self._through(one_round, _ANY_WAY)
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
            case ast.AugAssign(target) if self._is_meant(target):
                raise _ReadError
            case ast.Call(ast.Name("getattr"), [_, ast.Constant(self._name), *_]) if self._is_attribute:
                raise _ReadError
            case ast.Attribute(whole, "__dict__") if self._is_owner(whole):
                raise _ReadError
            case ast.Call(_, [whole, *_]) if self._is_owner(whole) and _callee(node) in _OF_ALL_ATTRIBUTES:
                raise _ReadError
            case ast.Call(ast.Attribute(of, method), given, keywords) if self._is_meant(of):
                updated = [f"[{each.arg!r}]" for each in keywords if method == "update"]
                if method in _OVERWRITING or self._key in updated:
                    self._through([*given, *keywords], ways)
                    return _NO_WAY
        if self._leaves_value_alone(node):
            return ways
        match node:
            case ast.Name(name, ast.Store()) | ast.Attribute(_, name, ast.Store()):
                return _forgetting(name, self._through(ast.iter_child_nodes(node), ways))
            case ast.Name(name):
                self._call_all(name, ways, is_method=False)
                return ways
            case ast.Call(function):
                ways, name = self._through(ast.iter_child_nodes(node), ways), _callee(node)
                if (
                    name in _OF_ANY_MODULE
                    and isinstance(function, ast.Attribute)
                    and not self._is_owner(function.value)
                ):
                    return ways
                return self._call_all(name, ways, is_method=isinstance(function, ast.Attribute))
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda():
                if node in self._functions.get(_function_name(node), ()):
                    self._call(node, ways)
                return ways
        return self._past_parts(node, ways)

    def _leaves_value_alone(self, node: ast.AST) -> bool:
        """Return whether it has the name, but neither reads nor assigns what is meant."""
        match node:
            case ast.Subscript(ast.Name() | ast.Attribute() as of, key, use) if self._is_meant(of):
                return isinstance(use, ast.Store) or (bool(self._key) and isinstance(key, ast.Constant))
            case ast.Compare(of, [ast.Is() | ast.IsNot()]) | ast.UnaryOp(ast.Not(), of):
                return self._is_meant(of)
            case ast.Assign([of], ast.BoolOp(ast.Or(), [first, *_])):
                return self._is_meant(of) and self._is_meant(first)
            case ast.Expr(ast.Call(ast.Attribute(of, method))):
                return method in _PREPARING and self._is_meant(of)
        return False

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
            case ast.Return(value):
                ways = self._through([value], ways)
                self._returned |= ways
                return _NO_WAY
            case ast.Try(body, handlers, orelse, final):
                self._through(handlers, ways)
                return self._through([*body, *orelse, *final], ways)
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
        leaving = ast.Continue | ast.Raise
        return _joined(each for block, each in blocks if not (block and isinstance(block[-1], leaving)))

    def _call_all(self, name: str, ways: _Ways, *, is_method: bool) -> _Ways:
        functions = self._functions.get(name, ()) if name and ways else ()
        return _joined(
            [self._call(each, ways) for each in functions if is_method or each not in self._methods] or [ways]
        )

    def _call(self, function: _Function, ways: _Ways) -> _Ways:
        if function in self._open or len(self._open) >= _MOST_CALLS:
            return ways
        # Further down each function is walked only once, or the time would grow with the ways to reach it.
        is_near = len(self._open) < _CALLS_WITH_CONDITIONS
        first = ways if is_near else _ANY_WAY
        if (function, first) not in self._results:
            outer_returned, self._returned = self._returned, _NO_WAY
            self._open.append(function)
            last = self._through(function.body if isinstance(function.body, list) else [function.body], first)
            self._results[self._open.pop(), first] = _joined([last, self._returned])
            self._returned = outer_returned
        return self._results[function, first] if is_near else self._results[function, first] and ways

    def _entries_in(self, loop: ast.For) -> Iterator[ast.AST]:
        own = _variables_in(loop.target)
        for node in ast.walk(loop):
            match node:
                case ast.Assign([ast.Subscript(of, key) as entry], value) if self._is_meant(of):
                    if own & _variables_in(key) and own & _variables_in(value):
                        yield entry

    def _is_named(self, node: ast.AST) -> bool:
        return self._is_meant(node) or (isinstance(node, ast.Constant) and node.value == self._name)

    def _is_owner(self, node: ast.AST) -> bool:
        return self._is_attribute and name_of(node) in (self._owner, "self") and node not in self._other_selves

    def _is_meant(self, node: ast.AST) -> bool:
        match node:
            case ast.Subscript(value, ast.Constant(key)):
                return f"[{key!r}]" == self._key and self._is_meant(value) and not isinstance(value, ast.Subscript)
            case ast.Attribute(of, self._name):
                return self._is_attribute and of not in self._other_selves
            case ast.Name(self._name):
                return not self._is_attribute
        return False

    def _concerned(self, functions: Iterable[_Function]) -> dict[str, list[_Function]]:
        """Return by their names those that have ours, or that lead to one that has."""
        callers, unseen = defaultdict(list), []
        for function in dict.fromkeys(functions):
            for node in ast.walk(function):
                if self._is_named(node):
                    unseen.append(function)
                elif isinstance(node, ast.Call) and (name := _callee(node)):
                    callers[name].append(function)
        concerned: dict[str, list[_Function]] = {}
        while unseen:
            name = _function_name(function := unseen.pop())
            if function not in concerned.setdefault(name, []):
                concerned[name].append(function)
                unseen += callers.pop(name, [])
        return concerned

    def _functions_in(self, scope: ast.AST) -> Iterator[_Function]:
        """Yield those in which the name means the same."""
        for node in ast.iter_child_nodes(scope):
            if isinstance(node, _Function):
                if not self._is_attribute and _binds(node, self._name):
                    continue
                yield node
            yield from self._functions_in(node)


def _joined(parts: Iterable[_Ways]) -> _Ways:
    ways = _NO_WAY.union(*parts)
    return ways if len(ways) <= _MOST_WAYS else _ANY_WAY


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


def _variables_in(node: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}


def _callee(call: ast.Call) -> str:
    """Return its name. What calls ``super()`` is mostly called unseen itself."""
    match call.func:
        case ast.Attribute(ast.Call(ast.Name("super"))):
            return ""
    return name_of(call.func)


def _function_name(function: _Function) -> str:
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
