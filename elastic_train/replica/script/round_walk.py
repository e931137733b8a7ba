"""Follows one round of a script's loop through its source, and notes what each of its effects depends on.

The script's objects exist by then, so the walk knows which function a call means, and enters the script's own. Of any
other call it assumes that the result depends on all arguments. It enters a module's ``forward`` and a library's methods
only to see what their objects remember.
"""

from __future__ import annotations

import ast
import os
import shutil
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from types import BuiltinFunctionType, FrameType, GeneratorType, MethodType
from typing import Any, NamedTuple

import torch

from elastic_train.replica.script.dependence import (
    SAVES,
    Asked,
    Assignment,
    Effect,
    NextElement,
    Origin,
    Round,
    Sources,
    Tested,
    without_set_up,
)
from elastic_train.replica.script.emptied_logs import emptied_file, emptied_path
from elastic_train.replica.script.liveness import line_of
from elastic_train.replica.script.running_source import tree_of
from elastic_train.replica.script.scopes import Scope, Variable, Variables, with_source
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.state_encoding import MISSING, is_generator
from elastic_train.replica.script.traced import (
    Traced,
    TracedMethod,
    any_of,
    holding,
    method_of,
    sources_of,
    whole_variables,
    without_origins,
)
from elastic_train.replica.script.variables import attributes_of, is_installed, is_own_module, modules_of, script_frames

_MOST_ELEMENTS = 8
"""Of a list of optimizers or callbacks, say."""
_MOST_LINES, _MOST_INNER_LINES, _DEPTH = 5000, 400, 8
"""Beyond them the walk enters no function, since its time grows with the ways to reach one. The second limit is for
each ``forward`` and each call of a library."""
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
_REPORTING = ("save", "dump", "DataFrame", "plot", "write_text")
_MOVING_FILES = (
    shutil.copy,
    shutil.copy2,
    shutil.copyfile,
    shutil.copytree,
    shutil.move,
    os.replace,
    os.rename,
    os.link,
)


class _Call(NamedTuple):
    """Of a function that the walk is in."""

    file: str
    conditions: Sources
    results: list[Traced]
    arguments: Sequence[Traced] = ()


def follow_round(
    frame: FrameType, loop: ast.For | ast.While, evaluate: Callable[[], object] | None, parts: Container[int]
) -> Round:
    """``parts`` are the ids of the objects whose change is an effect."""
    variables = Variables()
    first = _Walk(variables, frame, loop, parts, None)
    first.round(evaluate)
    found = _Walk(variables, frame, loop, parts, first).round(evaluate)
    frames = script_frames(with_trainer=True)
    for each in frames[frames.index(frame) :]:
        if not is_installed(each.f_code.co_filename):
            found.reported |= _Walk(variables, each, loop, parts, first).read_by(_lines_after(each, loop))
    return found


class _Walk:
    def __init__(
        self,
        variables: Variables,
        frame: FrameType,
        loop: ast.For | ast.While,
        parts: Container[int],
        first: _Walk | None,
    ) -> None:
        """The variables that a ``first`` walk has not seen change are settings, which may rule out a branch."""
        self._variables, self._loop, self._parts = variables, loop, parts
        self._round: Round = Round()
        self._changing: Container[Variable] | None = first._round.changes if first else None
        self._remembering: set[type] = first._remembering if first else set()
        """The kinds of module whose ``forward`` changes a variable. Of any other the walk enters only one."""
        self._read_first: set[Variable] = set()
        self._running = {(each.f_code.co_filename, each.f_lineno) for each in script_frames(with_trainer=True)}
        """The lines that ask for the batch."""
        self._scope: Scope = variables.of_running(frame)
        self._calls = [_Call(frame.f_code.co_filename, frozenset(), [])]
        self._lines_left = _MOST_LINES
        self._values: dict[Variable, Traced] = {}
        self._around: Sources = frozenset()
        """Of the tests of the blocks that the walk is in."""
        self._passed: Sources = frozenset()
        """Of those under which the script would have left before this line."""
        self._line, self._changes = "", 0
        self._has_saved = self._has_stepped = self._is_in_forward = False
        self._names_of_first = _names_of_first(tree_of(frame.f_code.co_filename))

    @property
    def _conditions(self) -> Sources:
        return self._around | self._passed

    @property
    def _is_in_library(self) -> bool:
        return len(self._calls) > 1 and is_installed(self._calls[-1].file)

    def read_by(self, lines: Sequence[ast.stmt]) -> set[Variable]:
        """Return the variables whose present values those lines of the frame read."""
        self._run(lines)
        return self._read_first

    def round(self, evaluate: Callable[[], object] | None) -> Round:
        if isinstance(loop := self._loop, ast.For):
            self._assign(loop.target, Traced(frozenset([Origin.MEASURE])))
            targets, at = getattr(loop.target, "elts", ()), self._place_of_count(loop.iter)
            for target, values in zip(targets, self._zipped(loop.iter), strict=False):
                if not self._has_batches(values):
                    drawn = NextElement(ast.unparse(values), self._name_line(values))
                    self._assign(target, Traced(frozenset([Origin.MEASURE, drawn])))
            if at is not None and at < len(targets):
                self._round.enumerated = count = Variable(ast.unparse(targets[at]))
                self._assign(targets[at], Traced(frozenset([count]), variable=count))
        # The loop assigns its own variables anew in each round.
        self._round.changes.clear()
        self._run(loop.body)
        self._values, self._around, self._passed = {}, frozenset([Origin.FIRST]), frozenset()
        self._lines_left = _MOST_LINES
        self._enter(Traced(known=evaluate), [], {})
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

    def _zipped(self, values: ast.expr) -> Sequence[ast.expr]:
        """Return what the loop goes through side by side, if that is the run's batches and more."""
        match values:
            case ast.Call(ast.Name("zip"), parts):
                return parts if any(map(self._has_batches, parts)) else ()
            case ast.Call(function, [inner, *_]) if name_of(function) != "enumerate":
                return self._zipped(inner)
        return ()

    def _has_batches(self, values: ast.expr) -> bool:
        known = [self._value(each).known for each in ast.walk(values) if isinstance(each, ast.Name | ast.Attribute)]
        known += [attributes_of(each).get("iterable") for each in known]
        return any(map(_is_running, known)) or "batches" in map(name_of, ast.walk(values))

    def _name_line(self, node: ast.stmt | ast.expr) -> str:
        return f"{os.path.basename(self._calls[-1].file)}, line {node.lineno}"

    # -- statements

    def _run(self, block: Sequence[ast.stmt]) -> bool:
        """Return whether the line after it is reached."""
        for line in block:
            self._lines_left -= 1
            self._line = self._line if self._is_in_library else self._name_line(line)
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
        sources = _as_tested(self._test(test))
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
                    entry = value.entries.get(at) or Traced(value.sources, is_part=value.is_part)
                    self._assign(each, entry, is_arithmetic=is_arithmetic)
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
                else:
                    sources = value.sources | self._sources([getattr(target, "slice", None)])
                    is_added = is_arithmetic and owner.variable in value.sources
                    self._change_in_place(whole, owner, owner.sources | sources, is_added)

    def _change(self, variable: Variable, value: Traced, is_arithmetic: bool) -> None:
        self._values[variable] = value._replace(variable=value.variable or variable)
        if variable.write:
            self._changes += 1
            change = Assignment(value.sources, self._conditions, is_arithmetic, self._line, self._is_in_library)
            self._round.changes.setdefault(variable, []).append(change)

    def _change_in_place(self, node: ast.expr, old: Traced, sources: Sources, is_arithmetic: bool) -> None:
        if old.is_part:
            return
        whole = _container_of(node) if old.known is MISSING else None
        if whole and issubclass(type((container := self._value(whole)).known), dict | list):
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
            case ast.Name(name):
                return self._read(self._scope(name))
            case ast.Attribute(_, "is_first"):
                asked = Asked(self._calls[-1].file, node.end_lineno or 0, self._conditions, not self._has_stepped)
                return Traced(frozenset([Origin.FIRST, asked]))
            case ast.Attribute(run, "step_number" | "epoch") if is_own_module(type(self._value(run).known).__module__):
                return Traced(frozenset([Origin.STEP]))
            case ast.Attribute(whole, "data") if issubclass(type((tensor := self._value(whole)).known), torch.Tensor):
                return tensor
            case ast.Attribute(whole, name) if name in _OF_LAYOUT:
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
                    self._around = outer | _as_tested(sources)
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
            case ast.Name() | ast.Attribute() if self._changing is not None:
                value = self._value(test)
                if type(value.known) is bool and not any(each in self._changing for each in value.sources):
                    return value.known
        return None

    def _read(self, variable: Variable) -> Traced:
        return self._values.get(variable) or self._first_value(variable)

    def _first_value(self, variable: Variable) -> Traced:
        self._read_first.update(() if self._is_in_library else [variable])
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
        return elements or [Traced(whole.sources, is_part=whole.is_part)]

    def _elements(self, whole: Traced) -> list[Traced]:
        """Return those of a short list of objects."""
        if type(whole.known) not in (list, tuple) or whole.variable is None or len(whole.known) > _MOST_ELEMENTS:
            return [each for at, each in whole.entries.items() if type(at) is int][:_MOST_ELEMENTS]
        if not all(type(each) is dict or type(each).__dictoffset__ for each in whole.known):
            return []
        return [
            Traced(whole.sources, each, Variable(f"{whole.variable.path}[{at}]"), id(each) in self._parts)
            for at, each in enumerate(whole.known)
        ]

    def _part_of(self, owner: Traced, node: ast.AST) -> Traced:
        index = getattr(node, "slice", None)
        if isinstance(index, ast.Constant):
            entries = owner.entries or dict(enumerate(self._elements(owner)))
            if index.value in entries:
                return entries[index.value]
        if (variable := self._member(owner, node)) is None:
            sources = owner.sources | self._sources([index])
            if index is not None:
                self._round.together.append(sources)
            return Traced(sources, is_part=owner.is_part)
        value = self._read(variable)
        if type(value.known) is property:
            getter = Traced(known=TracedMethod(value.known.fget, owner))
            return self._enter(getter, [], {}) or Traced(owner.sources | self._remembered_by(getter, [], {}))
        is_number = issubclass(type(value.known), int | float)
        return value._replace(
            sources=value.sources | owner.sources, is_part=value.is_part or (owner.is_part and not is_number)
        )

    # -- calls

    def _call(self, call: ast.Call) -> Traced:
        name, (function, receiver) = name_of(call.func), self._callee(call.func)
        given = list(map(self._value, call.args))
        named = {each.arg or "": self._value(each.value) for each in call.keywords}
        if name == "next" and given and (method := method_of(given[0], "__next__", type(given[0].known).__mro__)):
            function = method
        if result := self._enter(function, given, named):
            return result
        values = [receiver or function, *given, *named.values()]
        sources = sources_of(values)
        if name == "backward" or (name == "step" and is_own_module(type(values[0].known).__module__)):
            weight = [each for key, each in named.items() if key in ("loss", "weight", "gradient")]
            self._affect("the loss", sources_of([values[0], *given, *weight]), lasts=False)
            self._has_stepped |= name == "step"
            return Traced(frozenset([Origin.STEPPED]))
        self._note_save(call.func, function, values)
        self._note_files(call, values)
        sources |= self._drawn_by(call, values) | self._remembered_by(function, given, named)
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
        return Traced(sources, is_part=is_view)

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
                function = self._part_of(receiver := self._value(whole), node)
                method = method_of(receiver, name, type(receiver.known).__mro__)
                return method if method and method.known.function is function.known else function, receiver
        return self._value(node), None

    def _note_method(self, method: ast.Attribute, of: Traced, named: Mapping[str, Traced], sources: Sources) -> None:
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

    def _note_save(self, node: ast.expr, function: Traced, values: Sequence[Traced]) -> None:
        """What is saved beside the weights, such as a list of losses, does not count."""
        others = [each for each in values if not (each.is_part or Origin.WEIGHTS in each.sources)]
        writes = name_of(node).startswith("save") or name_of(getattr(node, "value", node)) in _PICKLING
        is_tokenizer = name_of(node) == "save_pretrained" and not _may_be_model(values[0].known)
        saves = (name_of(node) in _SAVING_WEIGHTS and not is_tokenizer) or (writes and len(others) < len(values))
        self._has_saved |= saves
        if saves or (self._has_saved and any(function.known is each for each in _MOVING_FILES)):
            names = sources_of(others)
            self._round.file_names.update(each.variable for each in others)
            self._round.beside_weights |= sources_of(values)
            self._round.effects.append(Effect(SAVES, names, self._conditions))

    def _note_files(self, call: ast.Call, values: Sequence[Traced]) -> None:
        if self._is_in_library:
            return
        if name_of(call.func).startswith(_REPORTING):
            self._round.reported.update(whole_variables(values[1:]))
        names = [emptied_file(each.known) for each in values]
        if name_of(call.func) == "open":
            path = values[isinstance(call.func, ast.Name) and len(values) > 1].known
            names.append(emptied_path(call, path, tree_of(self._calls[-1].file), self._loop))
        self._round.emptied += [f"{each} ({self._line})" for each in names if each]

    def _drawn_by(self, call: ast.Call, values: Sequence[Traced]) -> Sources:
        """Note the generators of random numbers that it advances. Return the mark of any other iterator."""
        for value in values:
            if (generator := value.variable) and is_generator(value.known):
                self._change(generator, value._replace(sources=value.sources | {generator}), is_arithmetic=True)
        is_batch = (self._calls[-1].file, call.lineno) in self._running
        if name_of(call.func) != "next" or not call.args or is_batch or self._is_in_library:
            return frozenset()
        for each in values[1].sources:
            # The loop may be the first to make it.
            if isinstance(each, Variable) and not _is_running(known := each.read()):
                is_named = each.path.rpartition(".")[2] == name_of(call.args[0])
                if issubclass(type(known), Iterator) or (
                    is_named and each.write and (known is None or known is MISSING)
                ):
                    return frozenset([NextElement(each.path, self._line)])
        return frozenset()

    def _remembered_by(self, function: Traced, given: Sequence[Traced], named: Mapping[str, Traced]) -> Sources:
        """Return what else the call of a module or of a library's method depends on."""
        if issubclass(type(function.known), torch.nn.Module):
            return self._forward(function, sources_of([*given, *named.values()]))
        # A long call must not hide the next, as of a trainer's callbacks.
        lines_left, is_outer = self._lines_left, sum(is_installed(each.file) for each in self._calls[1:]) < 2
        self._lines_left = _MOST_INNER_LINES if is_outer and lines_left > 0 else lines_left
        result = self._enter(function, given, named, of_library=True)
        self._lines_left = lines_left if is_outer else self._lines_left
        return without_origins(result)

    def _forward(self, model: Traced, sources: Sources) -> Sources:
        """Walk that of each module by itself, as containers and wrappers hide which calls which."""
        if self._is_in_forward:
            return frozenset()
        found, lines_left, self._is_in_forward = frozenset[Any](), self._lines_left, True
        argument, seen = Traced(sources | {Origin.MEASURE, Origin.INPUT}), set()
        for at, module in modules_of(model.known):
            path = (model.variable.path if model.variable else "model") + at
            own, kind = Traced(known=module, variable=Variable(path), is_part=id(module) in self._parts), type(module)
            for hook in (*module._forward_pre_hooks.values(), *module._forward_hooks.values()):
                self._lines_left = _MOST_INNER_LINES
                found |= without_origins(self._enter(Traced(known=hook), [own, argument, argument], {}))
            if (kind in self._remembering or kind not in seen) and (forward := method_of(own, "forward", kind.__mro__)):
                changes, self._lines_left = self._changes, _MOST_INNER_LINES
                found |= without_origins(self._enter(forward, [argument] * _MOST_ELEMENTS, {}, of_library=True))
                self._remembering |= {kind} if self._changes > changes else set()
            seen.add(kind)
        self._lines_left, self._is_in_forward = lines_left, False
        return found

    def _enter(
        self, function: Traced, given: Sequence[Traced], named: Mapping[str, Traced], *, of_library: bool = False
    ) -> Traced | None:
        """Walk a function of the script's own, or also a method ``of_library``. Return its result; None for others."""
        known = (method_of(function, "__call__", type(function.known).__mro__) or function).known
        is_method = type(known) in (TracedMethod, MethodType)
        if type(known) is TracedMethod:
            given, known = [known.receiver, *given], known.function
        elif type(known) is MethodType:
            known, given = known.__func__, [Traced(known=function.known.__self__), *given]
        elif type(known) is staticmethod:
            known = known.__func__
        if len(self._calls) > _DEPTH or self._lines_left <= 0 or (found := with_source(known)) is None:
            return None
        if is_installed(found[0].__code__.co_filename) and not (of_library and is_method):
            return None
        (known, source), outer = found, (self._scope, self._passed, self._line)
        self._calls.append(_Call(known.__code__.co_filename, self._conditions, [], given))
        self._scope, names = self._variables.of_call(known), source.args
        bound = dict(zip((each.arg for each in names.posonlyargs + names.args), given, strict=False)) | dict(named)
        rest = Traced(sources_of([*given[len(names.posonlyargs + names.args) :], *named.values()]))
        bound |= {each.arg: rest._replace(entries=named) for each in (names.vararg, names.kwarg) if each}
        own = {each.arg for each in ast.walk(names) if isinstance(each, ast.arg)}
        before, self._values = self._values, dict(self._values)
        self._values |= {self._scope(name): value for name, value in bound.items() if name in own}
        self._run(source.body)
        self._scope, self._passed, self._line = outer
        self._values = {each: value for each, value in self._values.items() if each.write or each in before}
        return any_of(self._calls.pop().results or [Traced()])


def _as_tested(sources: Sources) -> Sources:
    return frozenset(Tested(each) if isinstance(each, Variable) else each for each in sources)


def _container_of(node: ast.expr) -> ast.expr | None:
    match node:
        case ast.Subscript(whole) | ast.Call(ast.Attribute(whole, "setdefault")):
            return whole
    return None


def _is_running(value: Any) -> bool:
    """Only the generator of the run's batches is, and those around it."""
    return type(value) is GeneratorType and value.gi_running


def _lines_after(frame: FrameType, loop: ast.AST) -> list[ast.stmt]:
    """Return those of its function that follow the loop, or the line that has led there."""
    line, later = line_of(frame), list[ast.stmt]()
    nodes = line.nodes[line.nodes.index(line.scope) : line.nodes.index(loop) + 1 if loop in line.nodes else None]
    for outer, inner in reversed(list(pairwise(nodes))):
        for block in (getattr(outer, field, []) for field in ("body", "orelse")):
            later += block[block.index(inner) + 1 :] if inner in block else []
        later += getattr(outer, "finalbody", [])
    return later


def _may_be_model(value: Any) -> bool:
    return value is MISSING or issubclass(type(value), torch.nn.Module)


def _names_of_first(tree: ast.Module) -> set[str]:
    """Return those that a script gives to ``run.is_first``."""
    assignments = (node for node in ast.walk(tree) if isinstance(node, ast.Assign))
    return {name_of(each) for node in assignments if name_of(node.value) == "is_first" for each in node.targets}


def _is_at_beginning(value: Any) -> bool:
    """Unlike the value of a count that runs down to 0."""
    return value is None or value is MISSING or type(value) is dict or (type(value) in (bool, int) and value <= 1)
