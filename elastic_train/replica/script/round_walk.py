"""Follows one round of a script's loop through its source, and notes what each of its effects depends on.

The script's objects exist by then, so the walk knows which function a call means, and enters the script's own. Of any
other call it assumes that the result depends on all arguments, and that it changes none of them.
"""

from __future__ import annotations

import ast
import os
import shutil
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from types import BuiltinFunctionType, FrameType, FunctionType, MappingProxyType, MethodType
from typing import Any, NamedTuple

import torch

from elastic_train.replica.script.dependence import (
    SAVES,
    Assignment,
    Effect,
    Origin,
    Round,
    Sources,
    Tested,
    without_set_up,
)
from elastic_train.replica.script.running_source import tree_of
from elastic_train.replica.script.scopes import Scope, Variable, Variables, own_function
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.state_encoding import MISSING
from elastic_train.replica.script.variables import attributes_of, is_own_module

_MOST_ELEMENTS = 8
"""Of a list of optimizers or callbacks, say."""
_MOST_LINES, _DEPTH = 5000, 6
"""Beyond them the walk enters no function, since its time grows with the ways to reach one."""
_CLOCKS = ("time", "monotonic", "perf_counter", "time_ns", "now")
_ADDING = ("append", "appendleft", "extend", "add_", "sub_", "mul_", "div_", "lerp_", "addcmul_")
_OF_CONTAINERS = ("insert", "pop", "popleft", "heappush", "heappop", "heappushpop", "heapreplace", "insort")
_OVERWRITING = ("clear", "copy_", "zero_", "fill_", "fill")
_UPDATING = (*_ADDING, "copy_", "zero_", "fill_", "clamp_", "step", "update", "update_parameters", "load_state_dict")
_OF_PARTS = ("parameters", "named_parameters", "modules", "named_modules", "buffers", "values", "items", "detach")
_OF_LAYOUT = ("len", "shape", "size", "numel", "dim", "device", "dtype")
_CONFIGURING = ("train", "eval", "apply", "requires_grad_", "to", "setattr", "gradient_checkpointing_enable")
_PICKLING = ("pickle", "cloudpickle", "dill", "joblib")
_SAVING_WEIGHTS = ("save_pretrained", "save_model", "save_state", "save_checkpoint")
_MOVING_FILES = (shutil.copy, shutil.copy2, shutil.copyfile, shutil.copytree, shutil.move, os.replace, os.rename)


class _Value(NamedTuple):
    sources: Sources = frozenset()
    known: Any = MISSING
    """The object itself, if it is there before the loop."""
    variable: Variable | None = None
    """Which has that object."""
    is_part: bool = False
    """Of the model, an optimizer or the state."""
    entries: Mapping[Any, _Value] = MappingProxyType({})


class _Method(NamedTuple):
    function: FunctionType
    receiver: _Value


class _Call(NamedTuple):
    """Of a function that the walk is in."""

    file: str
    conditions: Sources
    results: list[_Value]
    arguments: Sequence[_Value] = ()


def follow_round(
    frame: FrameType, loop: ast.For | ast.While, evaluate: Callable[[], object] | None, parts: Container[int]
) -> Round:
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
        self._lines_left = _MOST_LINES
        self._values: dict[Variable, _Value] = {}
        self._around: Sources = frozenset()
        """Of the tests of the blocks that the walk is in."""
        self._passed: Sources = frozenset()
        """Of those under which the script would have left before this line."""
        self._line, self._has_saved = "", False
        self._round = Round()
        self._names_of_first = _names_of_first(tree_of(frame.f_code.co_filename))

    @property
    def _conditions(self) -> Sources:
        return self._around | self._passed

    def round(self, loop: ast.For | ast.While, evaluate: Callable[[], object] | None) -> Round:
        if isinstance(loop, ast.For):
            self._assign(loop.target, _Value(frozenset([Origin.MEASURE])))
            targets, at = getattr(loop.target, "elts", ()), self._place_of_count(loop.iter)
            if at is not None and at < len(targets):
                self._round.enumerated = count = Variable(ast.unparse(targets[at]))
                self._assign(targets[at], _Value(frozenset([count]), variable=count))
        # The loop assigns its own variables anew in each round.
        self._round.changes.clear()
        self._run(loop.body)
        self._values, self._around, self._passed = {}, frozenset([Origin.FIRST]), frozenset()
        self._lines_left = _MOST_LINES
        self._enter(_Value(known=evaluate), [], {})
        return self._round

    def _place_of_count(self, values: ast.expr) -> int | None:
        """Return it among the loop's variables, also behind a progress bar."""
        match values:
            case ast.Call(ast.Name("enumerate")):
                return 0
            case ast.Call(ast.Name("zip"), parts):
                called = [name_of(getattr(each, "func", each)) for each in parts]
                return next((at for at, name in enumerate(called) if name in ("range", "count")), None)
            case ast.Call(_, [inner, *_]):
                return self._place_of_count(inner)
        known = self._value(values).known
        return 0 if enumerate in (type(known), type(attributes_of(known).get("iterable"))) else None

    # -- statements

    def _run(self, block: Sequence[ast.stmt]) -> bool:
        """Return whether the line after it is reached."""
        for line in block:
            self._lines_left -= 1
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
        sources = frozenset(Tested(each) if isinstance(each, Variable) else each for each in self._test(test))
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
            tests = without_set_up(sources, variable, merged.sources) if variable in merged.sources else sources
            before[variable] = merged._replace(sources=merged.sources | tests) if len(ends) > 1 else merged
        return bool(ends)

    def _inner_loop(self, target: ast.expr, values: _Value, body: Sequence[ast.stmt]) -> None:
        passed = self._passed
        for each in self._any_elements(values):
            self._assign(target, each)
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
                    self._affect("the state", value.sources, lasts=True)
                self._change(self._scope(name), value, is_arithmetic)
            case ast.Tuple(targets) | ast.List(targets):
                for at, each in enumerate(targets):
                    entry = value.entries.get(at) or _Value(value.sources, is_part=value.is_part)
                    self._assign(each, entry, is_arithmetic=is_arithmetic)
            case ast.Attribute(whole, "data"):
                self._assign(ast.Subscript(whole, ast.Slice()), value, is_arithmetic=is_arithmetic)
            case ast.Attribute(whole) | ast.Subscript(whole):
                variable = self._member(owner := self._value(whole), target)
                if owner.is_part and isinstance(target, ast.Subscript) and name_of(whole) != "state":
                    self._affect("the optimizer or the weights", value.sources, lasts=is_arithmetic)
                elif owner.is_part and Origin.FIRST not in self._conditions:
                    # Without the conditions, since a script sets and resets many for an evaluation.
                    self._round.configuring |= self._conditions
                    stays = {variable} if variable and Origin.MOMENT in self._conditions else set()
                    self._round.effects.append(Effect("the model", value.sources | stays, frozenset()))
                if variable:
                    self._change(variable, value, is_arithmetic)
                else:
                    sources = value.sources | self._sources([getattr(target, "slice", None)])
                    is_added = is_arithmetic and owner.variable in value.sources
                    self._change_in_place(whole, owner, owner.sources | sources, is_added)

    def _change(self, variable: Variable, value: _Value, is_arithmetic: bool) -> None:
        self._values[variable] = value._replace(variable=value.variable or variable)
        if variable.write:
            change = Assignment(value.sources, self._conditions, is_arithmetic, self._line)
            self._round.changes.setdefault(variable, []).append(change)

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
            self._round.effects.append(
                Effect(what, sources | self._conditions, self._conditions if lasts else frozenset())
            )

    # -- expressions

    def _value(self, node: ast.AST | None) -> _Value:
        match node:
            case None | ast.Lambda():
                return _Value()
            case ast.Constant(str(text)):
                return _Value(known=text)
            case ast.Name(name):
                return self._read(self._scope(name))
            case ast.Attribute(_, "is_first"):
                return _Value(frozenset([Origin.FIRST]))
            case ast.Attribute(run, "step_number" | "epoch") if is_own_module(type(self._value(run).known).__module__):
                return _Value(frozenset([Origin.STEP]))
            case ast.Attribute(whole, "data") if issubclass(type((tensor := self._value(whole)).known), torch.Tensor):
                return tensor
            case ast.Attribute(whole, name) if name in _OF_LAYOUT:
                return _Value(self._part_of(self._value(whole), node).sources - {Origin.MEASURE})
            case ast.Compare():
                return _Value(self._comparison(node))
            case ast.UnaryOp(ast.Not(), part):
                return _Value(self._test(part))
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
            self._round.together.append(sources)
        return _Value(sources)

    def _sources(self, nodes: Iterable[ast.AST | None]) -> Sources:
        return _sources_of(map(self._value, nodes))

    def _comprehension(self, node: ast.AST, loops: Sequence[ast.comprehension]) -> _Value:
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
        return _Value(sources)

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
                return frozenset(each for part in parts for each in self._test(part))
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
            case ast.Name() | ast.Attribute() if self._changing is not None:
                value = self._value(test)
                if type(value.known) is bool and not any(each in self._changing for each in value.sources):
                    return value.known
        return None

    def _read(self, variable: Variable) -> _Value:
        return self._values.get(variable) or self._first_value(variable)

    def _first_value(self, variable: Variable) -> _Value:
        known = variable.read()
        if type(known) is bool and variable.path.rpartition(".")[2] in self._names_of_first:
            return _Value(frozenset([Origin.FIRST, Origin.OLD_FIRST]))
        return _Value(frozenset([variable]), known, variable, id(known) in self._parts)

    def _member(self, owner: _Value, node: ast.AST) -> Variable | None:
        path, kind = owner.variable.path if owner.variable else "self", type(owner.known)
        match node:
            case ast.Attribute(_, name) if owner.known is not MISSING and not is_own_module(kind.__module__):
                return self._variables.attribute(owner.known, name, path)
            case ast.Subscript(_, ast.Constant(key)) if issubclass(kind, dict):
                return self._variables.entry(owner.known, key, path)
        return None

    def _any_elements(self, whole: _Value) -> list[_Value]:
        elements = self._elements(whole) if self._lines_left > 0 else []
        return elements or [_Value(whole.sources, is_part=whole.is_part)]

    def _elements(self, whole: _Value) -> list[_Value]:
        """Return those of a short list of objects."""
        if type(whole.known) not in (list, tuple) or whole.variable is None or len(whole.known) > _MOST_ELEMENTS:
            return [each for at, each in whole.entries.items() if type(at) is int][:_MOST_ELEMENTS]
        if not all(type(each) is dict or type(each).__dictoffset__ for each in whole.known):
            return []
        return [
            _Value(whole.sources, each, Variable(f"{whole.variable.path}[{at}]"), id(each) in self._parts)
            for at, each in enumerate(whole.known)
        ]

    def _part_of(self, owner: _Value, node: ast.AST) -> _Value:
        index = getattr(node, "slice", None)
        if isinstance(index, ast.Constant):
            entries = owner.entries or dict(enumerate(self._elements(owner)))
            if index.value in entries:
                return entries[index.value]
        if (variable := self._member(owner, node)) is None:
            sources = owner.sources | self._sources([index])
            if index is not None:
                self._round.together.append(sources)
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
        name, (function, receiver) = name_of(call.func), self._callee(call.func)
        given = list(map(self._value, call.args))
        named = {each.arg or "": self._value(each.value) for each in call.keywords}
        if result := self._enter(function, given, named):
            return result
        values = [receiver or function, *given, *named.values()]
        sources = _sources_of(values)
        if name == "backward" or (name == "step" and is_own_module(type(values[0].known).__module__)):
            weight = [each for key, each in named.items() if key in ("loss", "weight", "gradient")]
            self._affect("the loss", _sources_of([values[0], *given, *weight]), lasts=False)
            return _Value()
        self._note_save(call.func, function, values)
        if name in _OF_CONTAINERS:
            for whole, each in zip([getattr(call.func, "value", call.func), *call.args[:1]], values, strict=False):
                if issubclass(type(each.known), list | deque):
                    self._change_in_place(whole, each, sources, is_arithmetic=True)
        elif receiver is not None and isinstance(call.func, ast.Attribute):
            self._note_method(call.func, receiver, named, sources)
        if (function.known.__name__ if type(function.known) is BuiltinFunctionType else name) in _CLOCKS:
            sources |= {Origin.CLOCK}
        if any(each.is_part for each in values):
            sources |= {Origin.MEASURE}
        if name in _CONFIGURING or name.startswith(("register_", "set_", "enable_", "disable_")):
            self._round.configuring |= self._conditions
        if name in _OF_LAYOUT:
            sources -= {Origin.MEASURE}
        if "state_dict" in name:
            sources |= {Origin.WEIGHTS}
        is_view = name in (*_OF_PARTS, *_ADDING, "zip", "enumerate", "list") and any(
            each.is_part for each in ([receiver] if receiver else given)
        )
        return _Value(sources, is_part=is_view)

    def _callee(self, node: ast.expr) -> tuple[_Value, _Value | None]:
        """Return the function, and the object on which it is called."""
        match node:
            case ast.Call(ast.Name("getattr"), [whole, key, *_]) if type(text := self._value(key).known) is str:
                return self._callee(ast.Attribute(whole, text))
            case ast.Attribute(ast.Call(ast.Name("super")), name) if self._calls[-1].arguments:
                receiver = self._calls[-1].arguments[0]
                kinds = type(receiver.known).__mro__
                own = self._read(self._scope("__class__")).known
                later = kinds[kinds.index(own) + 1 :] if own in kinds else ()
                return _bound(receiver, name, later) or _Value(), receiver
            case ast.Attribute(whole, name):
                function = self._part_of(receiver := self._value(whole), node)
                method = _bound(receiver, name, type(receiver.known).__mro__)
                return method if method and method.known.function is function.known else function, receiver
        return self._value(node), None

    def _note_method(self, method: ast.Attribute, of: _Value, named: Mapping[str, _Value], sources: Sources) -> None:
        if method.attr == "update" and issubclass(type(of.known), dict):
            for key, value in named.items():
                if variable := self._member(of, ast.Subscript(method.value, ast.Constant(key))):
                    self._change(variable, value, is_arithmetic=False)
        elif of.is_part and method.attr in _UPDATING:
            self._affect(f"`{ast.unparse(method.value)}`", sources, lasts=True)
        elif method.attr in _ADDING:
            self._change_in_place(method.value, of, sources, is_arithmetic=True)
        elif method.attr in _OVERWRITING:
            self._change_in_place(method.value, of, sources - of.sources, is_arithmetic=False)

    def _note_save(self, node: ast.expr, function: _Value, values: Sequence[_Value]) -> None:
        """What is saved beside the weights, such as a list of losses, does not count."""
        others = [each for each in values if not (each.is_part or Origin.WEIGHTS in each.sources)]
        writes = name_of(node).startswith("save") or name_of(getattr(node, "value", node)) in _PICKLING
        is_tokenizer = name_of(node) == "save_pretrained" and not _may_be_model(values[0].known)
        saves = (name_of(node) in _SAVING_WEIGHTS and not is_tokenizer) or (writes and len(others) < len(values))
        self._has_saved |= saves
        if saves or (self._has_saved and any(function.known is each for each in _MOVING_FILES)):
            names = _sources_of(others)
            self._round.file_names.update(each.variable for each in others)
            self._round.beside_weights |= _sources_of(values)
            self._round.effects.append(Effect(SAVES, names, self._conditions))

    def _enter(self, function: _Value, given: Sequence[_Value], named: Mapping[str, _Value]) -> _Value | None:
        """Walk a function of the script's own and return its result; None for any other."""
        known = (_bound(function, "__call__", type(function.known).__mro__) or function).known
        if type(known) is _Method:
            given, known = [known.receiver, *given], known.function
        elif type(known) is MethodType:
            known, given = known.__func__, [_Value(known=function.known.__self__), *given]
        elif type(known) is staticmethod:
            known = known.__func__
        if len(self._calls) > _DEPTH or self._lines_left <= 0 or (found := own_function(known)) is None:
            return None
        (known, source), outer = found, (self._scope, self._passed, self._line)
        self._calls.append(_Call(known.__code__.co_filename, self._conditions, [], given))
        self._scope, names = self._variables.of_call(known), source.args
        bound = dict(zip((each.arg for each in names.posonlyargs + names.args), given, strict=False)) | dict(named)
        rest = _Value(_sources_of([*given[len(names.posonlyargs + names.args) :], *named.values()]))
        bound |= {each.arg: rest for each in (names.vararg, names.kwarg) if each}
        own = {each.arg for each in ast.walk(names) if isinstance(each, ast.arg)}
        before, self._values = self._values, dict(self._values)
        self._values |= {self._scope(name): value for name, value in bound.items() if name in own}
        self._run(source.body)
        self._scope, self._passed, self._line = outer
        self._values = {each: value for each, value in self._values.items() if each.write or each in before}
        return _joined(self._calls.pop().results or [_Value()])


def _sources_of(values: Iterable[_Value]) -> Sources:
    return frozenset(each for value in values for each in value.sources)


def _joined(values: Sequence[_Value]) -> _Value:
    """Return one that may be any of them."""
    if len(values) == 1:
        return values[0]
    sources = _sources_of(values)
    is_one = all(each.known is values[0].known and each.variable is values[0].variable for each in values)
    return values[0]._replace(sources=sources, entries={}) if is_one else _Value(sources)


def _holding(entries: Mapping[Any, _Value]) -> _Value:
    sources = _sources_of(entries.values())
    has_model = any(issubclass(type(each.known), torch.nn.Module) for each in entries.values())
    return _Value(sources | {Origin.WEIGHTS} if has_model else sources, entries=entries)


def _bound(receiver: _Value, name: str, kinds: Iterable[type]) -> _Value | None:
    """Return the method of the first of these classes that has this name."""
    function = next((vars(each)[name] for each in kinds if name in vars(each)), None)
    return _Value(known=_Method(function, receiver)) if type(function) is FunctionType else None


def _may_be_model(value: Any) -> bool:
    return value is MISSING or issubclass(type(value), torch.nn.Module)


def _names_of_first(tree: ast.Module) -> set[str]:
    """Return those that a script gives to ``run.is_first``."""
    assignments = (node for node in ast.walk(tree) if isinstance(node, ast.Assign))
    return {name_of(each) for node in assignments if name_of(node.value) == "is_first" for each in node.targets}


def _is_at_beginning(value: Any) -> bool:
    """Unlike the value of a count that runs down to 0."""
    return value is None or value is MISSING or type(value) is dict or (type(value) in (bool, int) and value <= 1)
