"""Follows one round of a script's loop through its source, and notes what each of its effects depends on.

The script's objects exist by then, so the walk knows which function a call means, and enters the script's own. Of any
other call it assumes that the result depends on all arguments, and that it changes none of them.
"""

from __future__ import annotations

import ast
import os
import shutil
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from enum import Enum, auto
from types import FrameType, FunctionType, MappingProxyType, MethodType
from typing import Any, NamedTuple

from elastic_train.replica.script.scopes import Scope, Variable, Variables, own_function
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.state_encoding import MISSING
from elastic_train.replica.script.variables import is_own_module

_MOST_CALLS, _DEPTH = 500, 6
_CLOCKS = ("time", "monotonic", "perf_counter", "time_ns", "now")
_ADDING = ("append", "appendleft", "extend", "add_", "sub_", "mul_", "div_", "lerp_", "addcmul_")
_OVERWRITING = ("clear", "copy_", "zero_", "fill_")
_UPDATING = (*_ADDING, "copy_", "zero_", "fill_", "clamp_", "step", "update", "update_parameters", "load_state_dict")
_OF_PARTS = ("parameters", "named_parameters", "modules", "named_modules", "buffers", "values", "items", "detach")
_SAVING_WEIGHTS = ("save_pretrained", "save_model", "save_state", "save_checkpoint")
_MOVING_FILES = (shutil.copy, shutil.copy2, shutil.copyfile, shutil.copytree, shutil.move, os.replace, os.rename)


class Origin(Enum):
    """What a value may come from, beside the script's variables."""

    FIRST = auto()
    """``run.is_first``, or ``evaluate``: only one replica has it."""
    CLOCK = auto()
    MEASURE = auto()
    """A batch or the model."""
    WEIGHTS = auto()


class AtFirst(NamedTuple):
    """A test such as ``count == 0``, under which a script sets something up."""

    variable: Variable


Sources = frozenset[Variable | AtFirst | Origin]
"""A variable stands for the value that the last round has left in it."""


class Assignment(NamedTuple):
    """To a variable, or a change of its object in place."""

    data: Sources
    conditions: Sources
    is_arithmetic: bool
    line: str


class Effect(NamedTuple):
    """Something that the result of the run depends on."""

    what: str
    sources: Sources
    lasts: bool
    """Whether it makes a difference to do it once more, as with a save or a schedule's step."""


class Round(NamedTuple):
    """What the script does for one batch."""

    changes: Mapping[Variable, Sequence[Assignment]]
    effects: Sequence[Effect]
    together: Sequence[Sources]
    """Of each quotient, and of each index with what it indexes."""
    enumerated: Variable
    """Stands for that of ``enumerate``."""


class _Value(NamedTuple):
    sources: Sources = frozenset()
    known: Any = MISSING
    """The object itself, if it is there before the loop."""
    variable: Variable | None = None
    """Which has that object."""
    is_part: bool = False
    """Of the model, an optimizer or the state."""
    entries: Mapping[Any, _Value] = MappingProxyType({})


class _Call(NamedTuple):
    """Of a function that the walk is in."""

    file: str
    conditions: Sources
    results: list[_Value]


def follow_round(frame: FrameType, loop: ast.For | ast.While, evaluate: Any, parts: Container[int]) -> Round:
    """``parts`` are the ids of the objects whose change is an effect."""
    variables = Variables()
    changes = _Walk(variables, frame, parts, None).round(loop, evaluate).changes
    return _Walk(variables, frame, parts, changes).round(loop, evaluate)


class _Walk:
    def __init__(
        self, variables: Variables, frame: FrameType, parts: Container[int], changing: Container[Variable] | None
    ) -> None:
        """The variables that are not ``changing`` are settings, which may rule out a branch. None: not yet known."""
        self._variables, self._parts, self._changing = variables, parts, changing
        self._scope: Scope = variables.of_running(frame)
        self._calls = [_Call(frame.f_code.co_filename, frozenset(), [])]
        self._calls_left = _MOST_CALLS
        self._values: dict[Variable, _Value] = {}
        self._around: Sources = frozenset()
        """Of the tests of the blocks that the walk is in."""
        self._passed: Sources = frozenset()
        """Of those under which the script would have left before this line."""
        self._line, self._has_saved = "", False
        self._changes: dict[Variable, list[Assignment]] = defaultdict(list)
        self._effects: list[Effect] = []
        self._together: list[Sources] = []

    @property
    def _conditions(self) -> Sources:
        return self._around | self._passed

    def round(self, loop: ast.For | ast.While, evaluate: Any) -> Round:
        count = Variable("")
        if isinstance(loop, ast.For):
            self._assign(loop.target, _Value(frozenset([Origin.MEASURE])))
            called = {name_of(each.func) for each in ast.walk(loop.iter) if isinstance(each, ast.Call)}
            if "enumerate" in called or {"zip", "range"} <= called:
                count.path = ast.unparse(first := getattr(loop.target, "elts", [loop.target])[0])
                self._assign(first, _Value(frozenset([count])))
        # The loop assigns its own variables anew in each round.
        self._changes.clear()
        self._run(loop.body)
        self._values, self._around, self._passed = {}, frozenset([Origin.FIRST]), frozenset()
        self._enter(_Value(known=evaluate), [], {})
        return Round(dict(self._changes), self._effects, self._together, count)

    # -- statements

    def _run(self, block: Sequence[ast.stmt]) -> bool:
        """Return whether the line after it is reached."""
        for line in block:
            self._line = f"{os.path.basename(self._calls[-1].file)}, line {line.lineno}"
            match line:
                case ast.Assign(targets, value):
                    self._assign_all(targets, value)
                case ast.AnnAssign(target, value=ast.expr() as value):
                    self._assign_all([target], value)
                case ast.AugAssign(target, _, value):
                    self._assign(target, _Value(self._sources([target, value])), is_arithmetic=True)
                case ast.If(test, body, orelse):
                    if not self._branch(test, body, orelse):
                        return False
                case ast.While(test, body):
                    self._branch(test, [ast.copy_location(ast.For(ast.Tuple([]), test, body, []), line)], [])
                case ast.For(target, values, body):
                    self._inner_loop(target, self._value(values), body)
                case ast.With(items, body):
                    for item in items:
                        self._assign_all([item.optional_vars] if item.optional_vars else [], item.context_expr)
                    if not self._run(body):
                        return False
                case ast.Try(body, _, orelse, final):
                    self._run([*body, *orelse, *final])
                case ast.Match(subject, cases):
                    for each in cases:
                        self._branch(subject, each.body, [])
                case ast.Return(value):
                    result, call = self._value(value), self._calls[-1]
                    call.results.append(result._replace(sources=result.sources | (self._conditions - call.conditions)))
                    return False
                case ast.Continue() | ast.Break() | ast.Raise():
                    return False
                case ast.Expr(value):
                    self._value(value)
        return True

    def _branch(self, test: ast.expr, body: Sequence[ast.stmt], orelse: Sequence[ast.stmt]) -> bool:
        if (result := self._settled(test)) is not None:
            return self._run(body if result else orelse)
        sources = self._test(test)
        before, outer, ends = self._values, self._around, []
        for block in (body, orelse):
            self._values, self._around = dict(before), outer | sources
            if self._run(block):
                ends.append(self._values)
            elif not isinstance(block[-1], ast.Raise | ast.Break):
                self._passed |= self._around
        self._values, self._around = before, outer
        for variable in {each for end in ends for each, value in end.items() if before.get(each) is not value}:
            values = [end.get(variable) or self._first_value(variable) for end in ends]
            merged = _joined(values)
            before[variable] = merged._replace(sources=merged.sources | sources) if len(ends) > 1 else merged
        return bool(ends)

    def _inner_loop(self, target: ast.expr, values: _Value, body: Sequence[ast.stmt]) -> None:
        passed = self._passed
        self._assign(target, _Value(values.sources, is_part=values.is_part))
        self._run(body)
        self._passed = passed

    def _assign_all(self, targets: Iterable[ast.expr], node: ast.expr) -> _Value:
        value = self._value(node)
        is_arithmetic = any(isinstance(n, ast.BinOp) or name_of(n).startswith(("min", "max")) for n in ast.walk(node))
        for target in targets:
            self._assign(target, value, is_arithmetic=is_arithmetic)
        return value

    def _assign(self, target: ast.expr, value: _Value, *, is_arithmetic: bool = False) -> None:
        match target:
            case ast.Name(name):
                if is_arithmetic and (old := self._read(self._scope(name))).is_part and old.sources <= value.sources:
                    self._affect("the state", value.sources | self._conditions, lasts=True)
                self._change(self._scope(name), value, is_arithmetic)
            case ast.Tuple(targets) | ast.List(targets):
                for at, each in enumerate(targets):
                    entry = value.entries.get(at) or _Value(value.sources, is_part=value.is_part)
                    self._assign(each, entry, is_arithmetic=is_arithmetic)
            case ast.Attribute(whole) | ast.Subscript(whole):
                owner = self._value(whole)
                if owner.is_part and isinstance(target, ast.Subscript) and name_of(whole) != "state":
                    self._affect("the optimizer or the weights", value.sources | self._conditions, lasts=is_arithmetic)
                elif owner.is_part:
                    self._affect("the model", value.sources, lasts=False)
                if variable := self._member(owner, target):
                    self._change(variable, value, is_arithmetic)
                else:
                    sources = value.sources | self._sources([getattr(target, "slice", None)])
                    is_added = is_arithmetic and owner.variable in value.sources
                    self._change_in_place(whole, owner, owner.sources | sources, is_added)

    def _change(self, variable: Variable, value: _Value, is_arithmetic: bool) -> None:
        self._values[variable] = value
        if variable.write:
            self._changes[variable].append(Assignment(value.sources, self._conditions, is_arithmetic, self._line))

    def _change_in_place(self, node: ast.expr, old: _Value, sources: Sources, is_arithmetic: bool) -> None:
        if old.is_part:
            return
        if old.variable:
            self._change(old.variable, old._replace(sources=sources), is_arithmetic)
        elif isinstance(node, ast.Name):
            self._values[self._scope(node.id)] = _Value(sources)

    def _affect(self, what: str, sources: Sources, *, lasts: bool) -> None:
        # What one replica does to its model, as to draw samples, is no part of the training.
        if Origin.FIRST not in self._conditions:
            self._effects.append(Effect(what, sources, lasts))

    # -- expressions

    def _value(self, node: ast.AST | None) -> _Value:
        match node:
            case None | ast.Lambda():
                return _Value()
            case ast.Name(name):
                return self._read(self._scope(name))
            case ast.Attribute(_, "is_first"):
                return _Value(frozenset([Origin.FIRST]))
            case ast.Attribute(whole) | ast.Subscript(whole):
                return self._part_of(self._value(whole), node)
            case ast.NamedExpr(target, value):
                return self._assign_all([target], value)
            case ast.Call():
                return self._call(node)
            case ast.IfExp(test, first, second):
                either = _joined([self._value(first), self._value(second)])
                return either._replace(sources=either.sources | self._test(test))
            case ast.Tuple(values) | ast.List(values):
                return _holding(dict(enumerate(map(self._value, values))))
            case ast.Dict(keys, values):
                pairs = zip(keys, values, strict=True)
                return _holding({getattr(key, "value", object()): self._value(value) for key, value in pairs})
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                return self._comprehension(node, node.generators)
        sources = self._sources(ast.iter_child_nodes(node))
        if isinstance(getattr(node, "op", None), ast.Div):
            self._together.append(sources)
        return _Value(sources)

    def _sources(self, nodes: Iterable[ast.AST | None]) -> Sources:
        return _joined([_Value(), *map(self._value, nodes)]).sources

    def _comprehension(self, node: ast.AST, loops: Sequence[ast.comprehension]) -> _Value:
        outer = self._scope
        own = {name_of(each): Variable("") for loop in loops for each in ast.walk(loop.target)}
        self._scope = lambda name: own.get(name) or outer(name)
        for loop in loops:
            self._inner_loop(loop.target, self._value(loop.iter), [])
        value = _Value(self._sources(each for each in ast.iter_child_nodes(node) if isinstance(each, ast.expr)))
        self._scope = outer
        return value

    def _test(self, test: ast.expr) -> Sources:
        match test:
            case _ if self._settled(test) is not None:
                return frozenset()
            case ast.BoolOp(_, parts):
                return frozenset(each for part in parts for each in self._test(part))
            case ast.UnaryOp(ast.Not(), part):
                return self._test(part)
            case ast.Compare(ast.Name() | ast.Attribute() as part, _, [ast.Constant(0 | 1 | None)]):
                return self._test(part)
            case ast.Name() | ast.Attribute():
                value = self._value(test)
                own = self._scope(test.id) if isinstance(test, ast.Name) else value.variable
                is_plain = len(value.sources) == 1 or own in value.sources
                return frozenset(AtFirst(s) if isinstance(s, Variable) and is_plain else s for s in value.sources)
        return self._value(test).sources

    def _settled(self, test: ast.expr) -> bool | None:
        """Return its result, if the script's settings decide that."""
        match test:
            case ast.BoolOp(operator, parts):
                results, deciding = set(map(self._settled, parts)), isinstance(operator, ast.Or)
                return deciding if deciding in results else None if None in results else not deciding
            case ast.UnaryOp(ast.Not(), part):
                return None if (result := self._settled(part)) is None else not result
            case ast.Name() | ast.Attribute() if self._changing is not None:
                value = self._value(test)
                if type(value.known) is bool and not any(each in self._changing for each in value.sources):
                    return value.known
        return None

    def _read(self, variable: Variable) -> _Value:
        return self._values.get(variable) or self._first_value(variable)

    def _first_value(self, variable: Variable) -> _Value:
        known = variable.read()
        return _Value(frozenset([variable]), known, variable, id(known) in self._parts)

    def _member(self, owner: _Value, node: ast.AST) -> Variable | None:
        path, kind = owner.variable.path if owner.variable else "self", type(owner.known)
        match node:
            case ast.Attribute(_, name) if owner.known is not MISSING and not is_own_module(kind.__module__):
                return self._variables.attribute(owner.known, name, path)
            case ast.Subscript(_, ast.Constant(key)) if issubclass(kind, dict):
                return self._variables.entry(owner.known, key, path)
        return None

    def _part_of(self, owner: _Value, node: ast.AST) -> _Value:
        index = getattr(node, "slice", None)
        if isinstance(index, ast.Constant) and index.value in owner.entries:
            return owner.entries[index.value]
        if (variable := self._member(owner, node)) is None:
            self._together += [sources := owner.sources | self._sources([index])] * (index is not None)
            return _Value(sources, is_part=owner.is_part)
        value = self._read(variable)
        if type(value.known) is property:
            return self._enter(_Value(known=value.known.fget), [owner], {}) or _Value(owner.sources)
        is_number = issubclass(type(value.known), int | float)
        return value._replace(
            sources=value.sources | owner.sources, is_part=value.is_part or (owner.is_part and not is_number)
        )

    # -- calls

    def _call(self, call: ast.Call) -> _Value:
        name, receiver = name_of(call.func), None
        if isinstance(call.func, ast.Attribute):
            function = self._part_of(receiver := self._value(call.func.value), call.func)
        else:
            function = self._value(call.func)
        given = list(map(self._value, call.args))
        named = {each.arg or "": self._value(each.value) for each in call.keywords}
        is_method = receiver is not None and any(
            vars(kind).get(name, MISSING) is function.known is not MISSING for kind in type(receiver.known).__mro__
        )
        if result := self._enter(function, [receiver, *given] if receiver and is_method else given, named):
            return result
        values = [receiver or function, *given, *named.values()]
        sources = _joined([_Value(), *values]).sources
        if name == "backward" or (name == "step" and is_own_module(type(values[0].known).__module__)):
            self._affect("the loss", sources | self._conditions, lasts=False)
            return _Value()
        self._note_save(name, function, values)
        if receiver is not None and isinstance(call.func, ast.Attribute):
            self._note_method(call.func, receiver, named, sources)
        if name in _CLOCKS:
            sources |= {Origin.CLOCK}
        if any(each.is_part for each in values):
            sources |= {Origin.MEASURE}
        if "state_dict" in name:
            sources |= {Origin.WEIGHTS}
        is_view = name in (*_OF_PARTS, *_ADDING, "zip", "enumerate", "list") and any(
            each.is_part for each in ([receiver] if receiver else given)
        )
        return _Value(sources, is_part=is_view)

    def _note_method(self, method: ast.Attribute, of: _Value, named: Mapping[str, _Value], sources: Sources) -> None:
        if method.attr == "update" and issubclass(type(of.known), dict):
            for key, value in named.items():
                if variable := self._member(of, ast.Subscript(method.value, ast.Constant(key))):
                    self._change(variable, value, is_arithmetic=False)
        elif of.is_part and method.attr in _UPDATING:
            self._affect(f"`{ast.unparse(method.value)}`", sources | self._conditions, lasts=True)
        elif method.attr in _ADDING:
            self._change_in_place(method.value, of, sources, is_arithmetic=True)
        elif method.attr in _OVERWRITING:
            self._change_in_place(method.value, of, sources - of.sources, is_arithmetic=False)

    def _note_save(self, name: str, function: _Value, values: Sequence[_Value]) -> None:
        """What is saved beside the weights, such as a list of losses, does not count."""
        others = [each for each in values if not (each.is_part or Origin.WEIGHTS in each.sources)]
        saves = name in _SAVING_WEIGHTS or (name.startswith(("save", "dump")) and len(others) < len(values))
        self._has_saved |= saves
        if saves or (self._has_saved and any(function.known is each for each in _MOVING_FILES)):
            sources = _joined([_Value(self._conditions), *others]).sources
            self._effects.append(Effect("the weights that it saves", sources, lasts=True))

    def _enter(self, function: _Value, given: Sequence[_Value], named: Mapping[str, _Value]) -> _Value | None:
        """Walk a function of the script's own and return its result; None for any other."""
        known = function.known
        if type(known) is MethodType:
            known, given = known.__func__, [_Value(known=function.known.__self__), *given]
        elif type(known) is staticmethod:
            known, given = known.__func__, given[1:]
        elif type(known) is not FunctionType:
            known, given = (
                next((vars(k)["__call__"] for k in type(known).__mro__ if "__call__" in vars(k)), None),
                [function, *given],
            )
        if len(self._calls) > _DEPTH or not self._calls_left or (found := own_function(known)) is None:
            return None
        (known, source), outer = found, (self._scope, self._passed, self._line)
        self._calls_left -= 1
        self._calls.append(_Call(known.__code__.co_filename, self._conditions, []))
        self._scope, names = self._variables.of_call(known), source.args
        bound = dict(zip((each.arg for each in names.posonlyargs + names.args), given, strict=False)) | dict(named)
        rest = _joined([_Value(), *given[len(names.posonlyargs + names.args) :], *named.values()])
        bound |= {each.arg: rest for each in (names.vararg, names.kwarg) if each}
        own = {each.arg for each in ast.walk(names) if isinstance(each, ast.arg)}
        self._values |= {self._scope(name): value for name, value in bound.items() if name in own}
        self._run(source.body)
        self._scope, self._passed, self._line = outer
        return _joined(self._calls.pop().results or [_Value()])


def _joined(values: Sequence[_Value]) -> _Value:
    """Return one that may be any of them."""
    if len(values) == 1:
        return values[0]
    sources = frozenset(each for value in values for each in value.sources)
    is_one = all(each.known is values[0].known for each in values)
    return values[0]._replace(sources=sources, entries={}) if is_one else _Value(sources)


def _holding(entries: Mapping[Any, _Value]) -> _Value:
    sources = _joined([_Value(), *entries.values()]).sources
    has_parts = any(each.is_part for each in entries.values())
    return _Value(sources | {Origin.WEIGHTS} if has_parts else sources, entries=entries)
