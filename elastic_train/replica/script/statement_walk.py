"""Walks Python statements without running them, and notes what each assignment depends on.

The script's objects exist by then, so the walk knows which function a call means, and can enter it.
"""

from __future__ import annotations

import ast
import os
from abc import ABC, abstractmethod
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import FrameType, MethodType, NoneType
from typing import Any, NamedTuple

import torch

from elastic_train.replica.script.dependence import (
    Asked,
    Assignment,
    Effect,
    Origin,
    Round,
    Sources,
    StatementLines,
    Tested,
    without_set_up,
)
from elastic_train.replica.script.liveness import own_lines
from elastic_train.replica.script.running_source import tree_of
from elastic_train.replica.script.scopes import Scope, Variable, Variables, static_attribute, undecorated, with_source
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.state_encoding import MISSING, is_generator
from elastic_train.replica.script.traced import (
    Traced,
    TracedMethod,
    any_of,
    holding,
    known_among,
    method_of,
    sources_of,
)
from elastic_train.replica.script.variables import (
    MOST_ENTRIES,
    entries_of,
    is_container,
    is_installed,
    is_own_module,
    modules_of,
)

MOST_ELEMENTS = 8
"""Of a list of optimizers or callbacks, say."""
MOST_LINES, _DEPTH = 5000, 8
"""Beyond them the walk enters no function, since its time grows with the ways to reach one."""
_MOST_INNER_LINES = 400
"""Likewise for each ``forward``, each call of a library, and each object that a call may mean."""
OF_LAYOUT = ("len", "shape", "size", "numel", "dim", "device", "dtype")
_OF_ALL_MODULES = frozenset(dir(torch.nn.Module()))


class _Call(NamedTuple):
    """Of a function that the walk is in."""

    file: str
    conditions: Sources
    results: list[Traced]
    arguments: Sequence[Traced] = ()
    places: tuple[StatementLines, ...] = ()
    """Of the statements that have led there."""


class StatementWalk(ABC):
    """In the scope of one running frame."""

    def __init__(
        self, variables: Variables, frame: FrameType, parts: Container[int], changing: Collection[Variable] | None
    ) -> None:
        """
        Args:
            parts: the ids of the objects whose change is an effect.
            changing: the other variables are settings, which may rule out a branch. None: not yet known.
        """
        self._variables, self._parts, self._changing = variables, parts, changing
        self._round = Round()
        self._scope: Scope = variables.of_running(frame)
        self._calls = [_Call(frame.f_code.co_filename, frozenset(), [])]
        self._lines_left = MOST_LINES
        self._values: dict[Variable, Traced] = {}
        self._around: Sources = frozenset()
        """Of the tests of the blocks that the walk is in."""
        self._passed: Sources = frozenset()
        """Of those under which the script would have left before this line."""
        self._line, self._place, self._changes = "", StatementLines("", range(0)), 0
        self._has_stepped = self._is_in_forward = self._is_in_candidate = False
        self._names_of_first = _names_of_first(tree_of(frame.f_code.co_filename))

    @property
    def _conditions(self) -> Sources:
        return self._around | self._passed

    @property
    def _is_in_library(self) -> bool:
        return len(self._calls) > 1 and is_installed(self._calls[-1].file)

    def _name_line(self, node: ast.stmt | ast.expr) -> str:
        return f"{os.path.basename(self._calls[-1].file)}, line {node.lineno}"

    @contextmanager
    def _with_own_lines(self, has_own: bool = True) -> Iterator[None]:
        """A long call must not hide the next, as of a trainer's callbacks."""
        lines_left = self._lines_left
        self._lines_left = _MOST_INNER_LINES if has_own else lines_left
        yield
        self._lines_left = lines_left if has_own else self._lines_left

    # -- statements

    def _run(self, block: Sequence[ast.stmt]) -> bool:
        """Return whether the line after it is reached."""
        for line in block:
            self._lines_left -= 1
            self._line = self._line if self._is_in_library else self._name_line(line)
            self._place = StatementLines(self._calls[-1].file, own_lines(line))
            match line:
                case ast.Assign(targets, value):
                    self._assign_all(targets, value)
                case ast.AnnAssign(target, value=ast.expr() as value):
                    self._assign_all([target], value)
                case ast.AugAssign(target, _, value):
                    self._assign(target, Traced(self._sources([target, value])), is_arithmetic=True)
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
        sources = as_tested(self._test(test))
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
            merged = any_of(values)
            # Whichever object it has, a later change in place is one of this variable.
            merged = merged._replace(variable=merged.variable or (variable if variable in merged.sources else None))
            tests = without_set_up(sources, variable, merged.sources) if variable in merged.sources else sources
            before[variable] = merged._replace(sources=merged.sources | tests) if len(ends) > 1 else merged
        return bool(ends)

    def _inner_loop(self, target: ast.expr, values: Traced, body: Sequence[ast.stmt]) -> None:
        passed = self._passed
        for each in self._any_elements(values):
            self._assign(target, each)
            self._run(body)
        self._passed = passed

    def _assign_all(self, targets: Iterable[ast.expr], node: ast.expr) -> Traced:
        value = self._value(node)
        is_arithmetic = any(isinstance(n, ast.BinOp) or name_of(n).startswith(("min", "max")) for n in ast.walk(node))
        for target in targets:
            self._assign(target, value, is_arithmetic=is_arithmetic)
        return value

    def _assign(self, target: ast.expr, value: Traced, *, is_arithmetic: bool = False) -> None:
        match target:
            case ast.Name(name):
                if is_arithmetic and (old := self._read(self._scope(name))).is_part and old.sources <= value.sources:
                    self._affect("the state", value.sources, lasts=True)
                self._change(self._scope(name), value, is_arithmetic)
            case ast.Tuple(targets) | ast.List(targets):
                for at, each in enumerate(targets):
                    self._assign(each, value.entries.get(at) or _element_of(value), is_arithmetic=is_arithmetic)
            case ast.Attribute(whole, "data"):
                self._assign(ast.Subscript(whole, ast.Slice()), value, is_arithmetic=is_arithmetic)
            case ast.Attribute(whole) | ast.Subscript(whole):
                variable = self._member(owner := self._value(whole), target)
                if owner.is_part and isinstance(target, ast.Subscript) and name_of(whole) != "state":
                    self._affect("the optimizer or the weights", value.sources, lasts=is_arithmetic)
                elif owner.is_part and Origin.FIRST not in self._conditions and not (variable and self._is_in_forward):
                    # Without the conditions, since a script sets and resets many for an evaluation.
                    self._round.configuring |= self._conditions
                    stays = {variable} if variable and Origin.MOMENT in self._conditions else set()
                    self._round.effects.append(Effect("the model", value.sources | stays, frozenset()))
                if variable:
                    self._change(variable, value, is_arithmetic)
                elif members := self._possible_members(owner, target):
                    self._change_any(members, value, is_arithmetic)
                else:
                    sources = value.sources | self._sources([getattr(target, "slice", None)])
                    is_added = is_arithmetic and owner.variable in value.sources
                    self._change_in_place(whole, owner, owner.sources | sources, is_added)

    def _change_any(self, variables: Collection[Variable], value: Traced, is_arithmetic: bool) -> None:
        """The source does not tell which is meant. One that is computed from its like is computed from itself."""
        others = value.sources.difference(variables)
        with self._perhaps():
            for each in variables:
                self._change(each, Traced(others | (value.sources & {each})), is_arithmetic)

    @contextmanager
    def _perhaps(self) -> Iterator[None]:
        """Each variable that the block assigns may also keep its value."""
        before = dict(self._values)
        yield
        for variable, value in list(self._values.items()):
            if before.get(variable) is not value:
                self._values[variable] = any_of([value, before.get(variable) or self._first_value(variable)])

    def _modules(self, model: Any, path: str) -> list[Traced]:
        return [
            Traced(known=each, variable=Variable(path + at), is_part=id(each) in self._parts)
            for at, each in modules_of(model)
        ]

    def _change(self, variable: Variable, value: Traced, is_arithmetic: bool) -> None:
        self._values[variable] = value._replace(variable=value.variable or variable)
        if variable.write:
            self._changes += 1
            change = Assignment(
                value.sources, self._conditions, is_arithmetic, self._line, self._is_in_library, self._has_stepped
            )
            self._round.changes.setdefault(variable, []).append(change)

    def _change_in_place(self, node: ast.expr, old: Traced, sources: Sources, is_arithmetic: bool) -> None:
        if old.is_part:
            return
        whole = _container_of(node) if old.known is MISSING or type(old.known) is property else None
        container = self._value(whole)
        if whole and (hasattr(type(container.known), "__setitem__") or _container_of(whole)):
            self._change_in_place(whole, container, sources | container.sources, is_arithmetic)
        elif old.variable:
            self._change(old.variable, old._replace(sources=sources), is_arithmetic)
        elif isinstance(node, ast.Name):
            self._values[self._scope(node.id)] = Traced(sources)

    def _affect(self, what: str, sources: Sources, *, lasts: bool) -> None:
        # What one replica does to its model, as to draw samples, is no part of the training.
        if Origin.FIRST not in self._conditions:
            self._round.effects.append(
                Effect(what, sources | self._conditions, self._conditions if lasts else frozenset())
            )

    # -- expressions

    def _value(self, node: ast.AST | None) -> Traced:
        match node:
            case None | ast.Lambda():
                return Traced()
            case ast.Constant(str(text)):
                return Traced(known=text)
            case ast.JoinedStr(parts):
                texts = [self._value(each.value if isinstance(each, ast.FormattedValue) else each) for each in parts]
                is_known = all(type(each.known) is str for each in texts)
                return Traced(sources_of(texts), "".join(each.known for each in texts) if is_known else MISSING)
            case ast.Name(name):
                return self._read(self._scope(name))
            case ast.Attribute(_, "is_first"):
                asked = Asked((*self._calls[-1].places, self._place), self._conditions, not self._has_stepped)
                return Traced(frozenset([Origin.FIRST, asked]))
            case ast.Attribute(run, "step_number" | "epoch") if is_own_module(type(self._value(run).known).__module__):
                return Traced(frozenset([Origin.STEP]))
            case ast.Attribute(whole, "data") if issubclass(type((tensor := self._value(whole)).known), torch.Tensor):
                return tensor
            case ast.Attribute(whole, name) if name in OF_LAYOUT:
                return Traced(self._part_of(self._value(whole), node).sources - {Origin.MEASURE})
            case ast.Compare():
                return Traced(self._comparison(node))
            case ast.UnaryOp(ast.Not(), part):
                return Traced(self._test(part))
            case ast.Attribute(whole) | ast.Subscript(whole):
                return self._part_of(self._value(whole), node)
            case ast.NamedExpr(target, value):
                return self._assign_all([target], value)
            case ast.Call():
                return self._call(node)
            case ast.IfExp(test, first, second):
                either = any_of([self._value(first), self._value(second)])
                return either._replace(sources=either.sources | self._test(test))
            case ast.Tuple(values) | ast.List(values):
                return holding(dict(enumerate(map(self._value, values))))
            case ast.Dict(keys, values):
                pairs = zip(keys, values, strict=True)
                return holding({getattr(key, "value", object()): self._value(value) for key, value in pairs})
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                return self._comprehension(node, node.generators)
        sources = self._sources(ast.iter_child_nodes(node))
        if isinstance(getattr(node, "op", None), ast.Div):
            self._round.together.append(sources)
        return Traced(sources)

    def _sources(self, nodes: Iterable[ast.AST | None]) -> Sources:
        return sources_of(map(self._value, nodes))

    def _comprehension(self, node: ast.AST, loops: Sequence[ast.comprehension]) -> Traced:
        outer = self._scope
        own = {name_of(each): Variable("") for loop in loops for each in ast.walk(loop.target)}
        self._scope = lambda name: own.get(name) or outer(name)
        for loop in loops[:-1]:
            self._inner_loop(loop.target, self._value(loop.iter), [])
        sources, parts = frozenset[Any](), [each for each in ast.iter_child_nodes(node) if isinstance(each, ast.expr)]
        for element in self._any_elements(self._value(loops[-1].iter)):
            self._assign(loops[-1].target, element)
            sources |= self._sources(parts)
        self._scope = outer
        return Traced(sources)

    def _comparison(self, node: ast.Compare) -> Sources:
        match node.comparators:
            case [ast.Constant(0 | 1 | None)]:
                sources = self._test(node.left)
            case [keys] if isinstance(node.ops[0], ast.In | ast.NotIn):
                sources = self._value(node.left).sources | self._test(keys)
            case _:
                sources = self._sources([node.left, *node.comparators])
        is_moment = Origin.STEP in sources and isinstance(node.ops[0], ast.Eq | ast.In)
        return sources | {Origin.MOMENT} if is_moment else sources

    def _test(self, test: ast.expr) -> Sources:
        match test:
            case _ if self._settled(test) is not None:
                return frozenset()
            case ast.BoolOp(_, parts):
                outer, sources = self._around, frozenset[Any]()
                for part in parts:
                    sources |= self._test(part)
                    self._around = outer | as_tested(sources)
                self._around = outer
                return sources
        value = self._value(test)
        if value.variable in value.sources and _is_at_beginning(value.variable.read()):
            return value.sources - {value.variable} | {Tested(value.variable, is_for_beginning=True)}
        return value.sources

    def _settled(self, test: ast.expr) -> bool | None:
        """Return its result, if the script's settings decide that."""
        match test:
            case ast.BoolOp(operator, parts):
                results, deciding = set(map(self._settled, parts)), isinstance(operator, ast.Or)
                return deciding if deciding in results else None if None in results else not deciding
            case ast.UnaryOp(ast.Not(), part):
                return None if (result := self._settled(part)) is None else not result
            case ast.Compare(ast.Name() | ast.Attribute() as left, [ast.Eq()], [ast.Constant(str(text))]):
                return setting == text if type(setting := self._setting(left)) in (str, NoneType) else None
            case ast.Name() | ast.Attribute():
                return setting if type(setting := self._setting(test)) is bool else None
        return None

    def _setting(self, node: ast.expr) -> Any:
        """Return its object if the loop does not change that; otherwise MISSING."""
        if self._changing is None:
            return MISSING
        value = self._value(node)
        return MISSING if any(each in self._changing for each in value.sources) else value.known

    def _read(self, variable: Variable) -> Traced:
        return self._values.get(variable) or self._first_value(variable)

    def _first_value(self, variable: Variable) -> Traced:
        self._round.read_first.add(variable)
        known = variable.read()
        if type(known) is bool and variable.path.rpartition(".")[2] in self._names_of_first:
            return Traced(frozenset([Origin.FIRST, Origin.OLD_FIRST]))
        return Traced(frozenset([variable]), known, variable, id(known) in self._parts)

    def _member(self, owner: Traced, node: ast.AST) -> Variable | None:
        path, kind = owner.variable.path if owner.variable else "self", type(owner.known)
        match node:
            case ast.Attribute(_, name) if owner.known is not MISSING and not is_own_module(kind.__module__):
                return self._variables.attribute(owner.known, name, path)
            case ast.Subscript(_, ast.Constant(key)) if issubclass(kind, dict):
                return self._variables.entry(owner.known, key, path)
        return None

    def _any_elements(self, whole: Traced) -> list[Traced]:
        elements = self._elements(whole) if self._lines_left > 0 else []
        return elements or [_element_of(whole)]

    def _elements(self, whole: Traced) -> list[Traced]:
        """Return those of a short list of objects."""
        if type(whole.known) not in (list, tuple) or whole.variable is None or len(whole.known) > MOST_ELEMENTS:
            return [each for at, each in whole.entries.items() if type(at) is int][:MOST_ELEMENTS]
        if not all(type(each) is dict or type(each).__dictoffset__ for each in whole.known):
            return []
        return [
            Traced(whole.sources, each, Variable(f"{whole.variable.path}[{at}]"), id(each) in self._parts)
            for at, each in enumerate(whole.known)
        ]

    def _candidates(self, value: Traced) -> list[Traced]:
        """Return the objects that an unknown value may be, without the inner modules of those that are modules."""
        found = list(value.among if value.known is MISSING and self._lines_left > 0 else ())
        for whole in found:
            assert whole.variable is not None, "as known_among"
            entries = entries_of(whole.known, MOST_ENTRIES + 1) if is_container(whole.known) else []
            for key, each in entries if max(len(entries), len(found) // 4) <= MOST_ENTRIES else ():
                if not (_is_object(each) or is_container(each)) or type(key) not in (str, int, bool):
                    continue
                variable = self._member(whole, ast.Subscript(ast.Name(""), ast.Constant(key)))
                variable = variable or Variable(f"{whole.variable.path}[{key}]")
                found.append(Traced(value.sources, each, variable, id(each) in self._parts))
        return [each for each in found if _is_object(each.known)]

    def _having(self, value: Traced, name: str) -> list[Traced]:
        """Return the objects with this attribute that an unknown value may be."""
        found: list[Traced] = []
        for each in self._candidates(value):
            if not issubclass(type(each.known), torch.nn.Module):
                found.append(each)
            # The walk goes through each module's forward anyway, and torch sets the rest that all modules have.
            elif not (self._is_in_forward or self._is_in_candidate or name in _OF_ALL_MODULES) and each.variable:
                found += self._modules(each.known, each.variable.path)
        return [each for each in found if static_attribute(each.known, name) is not MISSING]

    def _possible_members(self, owner: Traced, target: ast.expr) -> list[Variable]:
        candidates = self._having(owner, target.attr) if isinstance(target, ast.Attribute) else ()
        return list(filter(None, (self._member(each, target) for each in candidates)))

    def _part_of(self, owner: Traced, node: ast.AST) -> Traced:
        index = getattr(node, "slice", None)
        if isinstance(index, ast.Constant):
            entries = owner.entries or dict(enumerate(self._elements(owner)))
            if index.value in entries:
                return entries[index.value]
        if (variable := self._member(owner, node)) is None:
            if index is None:
                members = [self._part_of(each, node) for each in self._having(owner, name_of(node))]
                return Traced(sources_of([owner, *members]), is_part=owner.is_part, among=known_among(members))
            changed = (self._read(each) for each in self._changing or () if each.owner is owner.known)
            self._round.together.append(sources := owner.sources | self._sources([index]) | sources_of(changed))
            return _element_of(owner)._replace(sources=sources)
        value = self._read(variable)
        if type(value.known) is property:
            getter = Traced(known=TracedMethod(value.known.fget, owner))
            return self._enter(getter, [], {}) or Traced(owner.sources | self._remembered_by(getter, [], {}))
        method = method_of(owner, name_of(node), type(owner.known).__mro__)
        if method and method.known.function is value.known:
            value = value._replace(known=MethodType(value.known, owner.known))
        is_number = issubclass(type(value.known), int | float)
        return value._replace(
            sources=value.sources | owner.sources, is_part=value.is_part or (owner.is_part and not is_number)
        )

    # -- calls

    @abstractmethod
    def _call(self, call: ast.Call) -> Traced:
        """Return its result, and note its effects."""

    @abstractmethod
    def _remembered_by(self, function: Traced, given: Sequence[Traced], named: Mapping[str, Traced]) -> Sources:
        """Return what else the call of a module or of a library's method depends on."""

    def _callee(self, node: ast.expr) -> tuple[Traced, Traced | None]:
        """Return the function, and the object on which it is called."""
        match node:
            case ast.Call(ast.Name("getattr"), [whole, key, *_]) if type(text := self._value(key).known) is str:
                return self._callee(ast.Attribute(whole, text))
            case ast.Attribute(ast.Call(ast.Name("super")), name) if self._calls[-1].arguments:
                receiver = self._calls[-1].arguments[0]
                kinds = type(receiver.known).__mro__
                own = self._read(self._scope("__class__")).known
                later = kinds[kinds.index(own) + 1 :] if own in kinds else ()
                return method_of(receiver, name, later) or Traced(), receiver
            case ast.Attribute(whole, name):
                return self._bound(receiver := self._value(whole), name), receiver
        return self._value(node), None

    def _bound(self, receiver: Traced, name: str) -> Traced:
        if receiver.known is MISSING:
            return Traced(receiver.sources, is_part=receiver.is_part)
        function = self._part_of(receiver, ast.Attribute(ast.Name(""), name))
        method = method_of(receiver, name, type(receiver.known).__mro__)
        is_bound = method and type(function.known) is MethodType and function.known.__func__ is method.known.function
        return method if method and is_bound else function

    def _enter(
        self, function: Traced, given: Sequence[Traced], named: Mapping[str, Traced], *, of_library: bool = False
    ) -> Traced | None:
        """Walk a function of the script's own, or also a method ``of_library``. Return its result; None for others."""
        known = undecorated((method_of(function, "__call__", type(function.known).__mro__) or function).known)
        is_method = type(known) in (TracedMethod, MethodType)
        if type(known) is TracedMethod:
            given, known = [known.receiver, *given], known.function
        elif type(known) is MethodType:
            owner = Variable(function.variable.path.rpartition(".")[0] or "self") if function.variable else None
            given, known = [Traced(known=known.__self__, variable=owner), *given], known.__func__
        elif type(known) is staticmethod:
            known = known.__func__
        if len(self._calls) > _DEPTH or self._lines_left <= 0 or (found := with_source(known)) is None:
            return None
        if is_installed(found[0].__code__.co_filename) and not (of_library and is_method):
            return None
        (known, source), outer = found, (self._scope, self._passed, self._line, self._place)
        places = (*self._calls[-1].places, self._place)
        self._calls.append(_Call(known.__code__.co_filename, self._conditions, [], given, places))
        self._scope, names = self._variables.of_call(known), source.args
        bound = dict(zip((each.arg for each in names.posonlyargs + names.args), given, strict=False)) | dict(named)
        rest = Traced(sources_of([*given[len(names.posonlyargs + names.args) :], *named.values()]))
        bound |= {each.arg: rest._replace(entries=named) for each in (names.vararg, names.kwarg) if each}
        own = {each.arg for each in ast.walk(names) if isinstance(each, ast.arg)}
        before, self._values = self._values, dict(self._values)
        self._values |= {self._scope(name): value for name, value in bound.items() if name in own}
        self._run(source.body)
        self._scope, self._passed, self._line, self._place = outer
        self._values = {each: value for each, value in self._values.items() if each.write or each in before}
        return any_of(self._calls.pop().results or [Traced()])


def as_tested(sources: Sources) -> Sources:
    """Return them as the condition of a block."""
    return frozenset(Tested(each) if isinstance(each, Variable) else each for each in sources)


def _element_of(whole: Traced) -> Traced:
    return Traced(whole.sources, is_part=whole.is_part, among=known_among([whole]))


def _is_object(value: Any) -> bool:
    """Return whether it may remember something, or is a function."""
    kind = type(value)
    has_attributes = bool(kind.__dictoffset__) or "__slots__" in vars(kind)
    return kind is MethodType or is_generator(value) or (has_attributes and not issubclass(kind, torch.Tensor))


def _container_of(node: ast.expr) -> ast.expr | None:
    match node:
        case (
            ast.Subscript(whole)
            | ast.Call(ast.Attribute(whole, "setdefault"))
            | ast.Attribute(whole, "loc" | "iloc" | "at")
        ):
            return whole
    return None


def _names_of_first(tree: ast.Module) -> set[str]:
    """Return those that a script gives to ``run.is_first``."""
    assignments = (node for node in ast.walk(tree) if isinstance(node, ast.Assign))
    return {name_of(each) for node in assignments if name_of(node.value) == "is_first" for each in node.targets}


def _is_at_beginning(value: Any) -> bool:
    """Unlike the value of a count that runs down to 0."""
    return value is None or value is MISSING or type(value) is dict or (type(value) in (bool, int) and value <= 1)
