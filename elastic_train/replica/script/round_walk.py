"""Follows one round of a script's loop through its source, and notes what each of its effects depends on.

It enters the script's own functions. Of any other call it assumes that the result depends on all arguments. It enters a
module's ``forward`` and a library's methods only to see what their objects remember.
"""

from __future__ import annotations

import ast
import os
import shutil
from collections import Counter, deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from types import BuiltinFunctionType, FrameType, GeneratorType, MethodType, ModuleType
from typing import IO, Any

import torch

from elastic_train.replica.script.dependence import (
    SAVES,
    Effect,
    NextElement,
    Origin,
    Round,
    Sources,
)
from elastic_train.replica.script.liveness import lines_around
from elastic_train.replica.script.log_files import (
    certain_lines,
    emptied_name,
    file_of,
    is_of_process,
    opened_path,
    path_text,
)
from elastic_train.replica.script.name_roles import CLOCKS, configures
from elastic_train.replica.script.scopes import Variable, Variables
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.state_encoding import MISSING, is_generator
from elastic_train.replica.script.statement_walk import (
    MOST_ELEMENTS,
    MOST_LINES,
    OF_LAYOUT,
    StatementWalk,
    as_tested,
)
from elastic_train.replica.script.traced import (
    Traced,
    any_of,
    known_among,
    method_of,
    sources_of,
    whole_variables,
    without_origins,
)
from elastic_train.replica.script.variables import (
    attributes_of,
    is_installed,
    is_of_script,
    is_own_module,
    script_frames,
)

_COUNTING = ("range", "trange", "count")
_ADDING = ("append", "appendleft", "extend", "add_", "sub_", "mul_", "div_", "lerp_", "addcmul_")
_OF_CONTAINERS = ("insert", "pop", "popleft", "heappush", "heappop", "heappushpop", "heapreplace", "insort")
_OVERWRITING = ("clear", "copy_", "zero_", "fill_", "fill")
_UPDATING = (*_ADDING, "copy_", "zero_", "fill_", "clamp_", "step", "update", "update_parameters", "load_state_dict")
_OF_PARTS = ("parameters", "named_parameters", "modules", "named_modules", "buffers", "values", "items", "detach")
_OF_ELEMENTS = ("values", "items", "get", "setdefault", "modules", "named_modules", "children", "named_children")
_OF_COLLECTIONS = ("zip", "enumerate", "list", "tuple", "sorted", "reversed", "chain", "getattr", "unwrap_model")
_PICKLING = ("pickle", "cloudpickle", "dill", "joblib")
_SAVING_WEIGHTS = ("save_pretrained", "save_model", "save_state", "save_checkpoint")
_WRITING = ("save", "dump", "DataFrame", "plot", "write", "to_csv", "to_json", "imsave", "mimsave")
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


def follow_round(
    frame: FrameType, loops: Sequence[ast.For | ast.While], evaluate: Callable[[], object] | None, parts: Container[int]
) -> Round:
    """Follow the last of the ``loops``, around which the others are."""
    variables, loop = Variables(), loops[-1]
    first = _Walk(variables, frame, loop, parts, None)
    first.round(loops, evaluate)
    frames = script_frames(with_trainer=True)
    own = [each for each in frames[frames.index(frame) :] if not is_installed(each.f_code.co_filename)]
    around = [_Walk(variables, each, loop, parts, first) for each in own]
    emptied = {name for each in own for name in _WalkBefore(variables, each, loop, parts, first).emptied()}
    found = _Walk(variables, frame, loop, parts, first, emptied).round(loops, evaluate)
    for each in around:
        each.note_lines_after(found)
    return found


class _Walk(StatementWalk):
    def __init__(
        self,
        variables: Variables,
        frame: FrameType,
        loop: ast.For | ast.While,
        parts: Container[int],
        first: _Walk | None,
        emptied: Container[str] = (),
    ) -> None:
        """
        Args:
            first: an earlier walk of the round, which has seen what changes.
            emptied: as from ``_WalkBefore.emptied``.
        """
        super().__init__(variables, frame, parts, first._round.changes if first else None)
        self._frame, self._loop, self._emptied = frame, loop, emptied
        self._remembering: set[type] = first._remembering if first else set()
        """The kinds of module whose ``forward`` changes a variable. Of any other the walk enters only one."""
        self._rewritten: set[IO[Any]] = first._rewritten if first else set()
        """The files that the loop writes anew, and so does not add to."""
        self._running = {(each.f_code.co_filename, each.f_lineno) for each in script_frames(with_trainer=True)}
        """The lines that ask for the batch."""
        self._has_saved = self._is_after_loop = False
        self._fed: set[int] = set()
        """The ids of the modules that the script calls before its step."""
        self._modes: list[tuple[str, int, Sources]] = []
        """The calls of ``train`` and ``eval``, each with the id of its module and its conditions."""

    def note_lines_after(self, loop: Round) -> None:
        """Add what the frame does with the variables once the loop has ended."""
        self._is_after_loop, self._round.read_first = True, set()
        self._run(lines_around(self._frame, self._loop)[1])
        loop.read_after |= self._round.read_first
        loop.written |= self._round.written

    def round(self, loops: Sequence[ast.stmt], evaluate: Callable[[], object] | None) -> Round:
        if isinstance(loop := self._loop, ast.For):
            self._assign(loop.target, Traced(frozenset([Origin.MEASURE])))
            self._assign_further_data(loop.target, loop.iter, lines_around(self._frame, loop)[0])
            targets, at = getattr(loop.target, "elts", ()), self._place_of_count(loop.iter)
            if at is not None and at < len(targets):
                self._count_in(targets[at])
        for each in loops:
            if isinstance(each, ast.For) and name_of(getattr(each.iter, "func", each.iter)) in _COUNTING:
                self._count_in(each.target)
        self._round.targets, self._round.changes = set(self._round.changes), {}
        self._run(loop.body)
        trained = {module for name, module, _ in self._modes if name == "train"}
        for _, module, conditions in self._modes:
            # The loss then has it in eval mode, so that was no evaluation.
            self._round.configuring |= conditions if module in self._fed - trained else frozenset()
        self._values, self._around, self._passed = {}, frozenset([Origin.FIRST]), frozenset()
        self._lines_left = MOST_LINES
        self._enter(Traced(known=evaluate), [], {})
        return self._round

    def _count_in(self, target: ast.expr) -> None:
        self._round.enumerated.add(count := Variable(ast.unparse(target)))
        self._assign(target, Traced(frozenset([count]), variable=count))

    def _place_of_count(self, values: ast.expr) -> int | None:
        """Return it among the loop's variables, also behind a progress bar."""
        match values:
            case ast.Call(ast.Name("enumerate")):
                return 0
            case ast.Call(ast.Name("zip"), parts):
                called = [name_of(getattr(each, "func", each)) for each in parts]
                return next((at for at, name in enumerate(called) if name in _COUNTING), None)
            case ast.Call(_, [inner, *_]):
                return self._place_of_count(inner)
        known = self._value(values).known
        return 0 if enumerate in (type(known), type(attributes_of(known).get("iterable"))) else None

    def _assign_further_data(self, target: ast.expr, values: ast.expr, earlier: Sequence[ast.stmt]) -> None:
        """Mark what the loop takes from other data than the run's batches. ``earlier`` lines may have joined them."""
        match target, values:
            case ast.Tuple([_, inner]), ast.Call(ast.Name("enumerate"), [data, *_]):
                self._assign_further_data(inner, data, earlier)
            case _, ast.Call(ast.Name("zip"), parts) if any(map(self._has_batches, parts)):
                for own, data in zip(getattr(target, "elts", [target] * len(parts)), parts, strict=False):
                    if not (self._has_batches(data) or name_of(getattr(data, "func", data)) == "repeat"):
                        element = NextElement(ast.unparse(data), self._name_line(data))
                        self._assign(own, Traced(frozenset([Origin.MEASURE, element])))
            case _, ast.Call(_, [data, *_]):
                self._assign_further_data(target, data, earlier)
            case _, ast.Name(name):
                for at, line in reversed(list(enumerate(earlier))):
                    if isinstance(line, ast.Assign) and name in map(name_of, line.targets):
                        self._assign_further_data(target, line.value, earlier[:at])
                        return

    def _has_batches(self, values: ast.expr) -> bool:
        known = [self._value(each).known for each in ast.walk(values) if isinstance(each, ast.Name | ast.Attribute)]
        known += [attributes_of(each).get("iterable") for each in known]
        return any(map(_is_running, known)) or "batches" in map(name_of, ast.walk(values))

    # -- calls

    def _call(self, call: ast.Call) -> Traced:
        if isinstance(call.func, ast.Attribute) and call.func.attr == "__next__":
            call = ast.copy_location(ast.Call(ast.Name("next"), [call.func.value], []), call)
        function, receiver = self._callee(call.func)
        if member := self._member_asked_by(call, receiver):
            return member
        given = list(map(self._value, call.args))
        named = {each.arg or "": self._value(each.value) for each in call.keywords}
        # The name in ``getattr(self, phase)()`` decides on all that the method does.
        choice = as_tested(self._sources(call.func.args[1:] if isinstance(call.func, ast.Call) else ()))
        around, self._around = self._around, self._around | choice
        results = [self._call_of(call, function, receiver, given, named)]
        if others := self._other_callees(name_of(call.func), function, receiver):
            was_in_candidate, self._is_in_candidate = self._is_in_candidate, True
            with self._perhaps():
                for each in others:
                    with self._with_own_lines(not was_in_candidate):
                        results.append(self._call_of(call, *each, given, named))
            self._is_in_candidate = was_in_candidate
        self._around, result = around, any_of(results)
        return result._replace(sources=result.sources | choice)

    def _member_asked_by(self, call: ast.Call, receiver: Traced | None) -> Traced | None:
        """Return it for a dict's ``get``, and for ``getattr`` with a known name."""
        match call.func, call.args:
            case ast.Attribute(whole, "get"), [key, *default] if receiver and issubclass(type(receiver.known), dict):
                member = self._part_of(receiver, ast.Subscript(whole, key))
            case ast.Name("getattr"), [whole, key, *default] if type(name := self._value(key).known) is str:
                member = self._value(ast.Attribute(whole, name))
            case _:
                return None
        return member._replace(sources=member.sources | self._sources([key, *default]))

    def _other_callees(
        self, name: str, function: Traced, receiver: Traced | None
    ) -> list[tuple[Traced, Traced | None]]:
        """Return those that an unknown one may be, as ``_callee`` does."""
        if receiver is None or receiver.known is not MISSING:
            return [(each, None) for each in self._candidates(function)]
        return [
            (self._bound(each, name), each)
            for each in self._having(receiver, name)
            if is_of_script(type(each.known)) or not (each.is_part and issubclass(type(each.known), torch.nn.Module))
        ]

    def _call_of(
        self,
        call: ast.Call,
        function: Traced,
        receiver: Traced | None,
        given: Sequence[Traced],
        named: Mapping[str, Traced],
    ) -> Traced:
        name = name_of(call.func)
        if name == "next" and given and (method := method_of(given[0], "__next__", type(given[0].known).__mro__)):
            function = method
        if result := self._enter(function, given, named):
            return result
        values = [receiver or function, *given, *named.values()]
        sources = sources_of(values)
        if type(function.known) is MethodType and is_own_module(type(function.known.__self__).__module__):
            name, values[0] = function.known.__name__, Traced(known=function.known.__self__)
        if name == "backward" or (name == "step" and is_own_module(type(values[0].known).__module__)):
            weight = [each for key, each in named.items() if key in ("loss", "weight", "gradient")]
            self._affect("the loss", sources_of([values[0], *given, *weight]), lasts=False)
            self._has_stepped |= name == "step"
            return Traced(frozenset([Origin.STEPPED]))
        self._note_save(call.func, function, values)
        self._note_files(call, values)
        sources |= self._drawn_by(call, values) | self._remembered_by(function, given, named)
        if name == "apply" and receiver and receiver.is_part and given:
            self._enter(given[0], [Traced(is_part=True, among=known_among([receiver]))], {})
        if name in _OF_CONTAINERS:
            for whole, each in zip([getattr(call.func, "value", call.func), *call.args[:1]], values, strict=False):
                if issubclass(type(each.known), list | deque):
                    self._change_in_place(whole, each, sources, is_arithmetic=True)
        elif receiver and type(receiver.known) is not ModuleType and isinstance(call.func, ast.Attribute):
            self._note_method(call.func, receiver, named, sources)
        if (function.known.__name__ if type(function.known) is BuiltinFunctionType else name) in CLOCKS:
            sources |= {Origin.CLOCK}
        if any(each.is_part for each in values):
            sources |= {Origin.MEASURE}
        is_passing = Origin.STEPPED in self._conditions and (self._is_in_library or _is_passing(name, receiver, given))
        if name in ("train", "eval") and receiver and not self._is_in_library:
            self._modes.append((name, id(receiver.known), self._conditions))
        if configures(name) and not is_passing:
            self._round.configuring |= self._conditions
        if name in OF_LAYOUT:
            sources -= {Origin.MEASURE}
        if "state_dict" in name:
            sources |= {Origin.WEIGHTS}
        is_view = name in (*_OF_PARTS, *_ADDING, "zip", "enumerate", "list") and any(
            each.is_part for each in ([receiver] if receiver else given)
        )
        wholes = given if name in _OF_COLLECTIONS else [receiver] if receiver and name in _OF_ELEMENTS else []
        return Traced(sources, is_part=is_view, among=known_among(wholes))

    def _note_method(self, method: ast.Attribute, of: Traced, named: Mapping[str, Traced], sources: Sources) -> None:
        if method.attr in ("add", "update") and issubclass(type(of.known), set | Counter):
            self._change_in_place(method.value, of, sources, is_arithmetic=True)
        elif method.attr == "update" and issubclass(type(of.known), dict):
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
        files = [file for each in values if (file := file_of(each.known))]
        is_printed = name_of(call.func) == "write" and not (files or values[0].known is MISSING)
        if name_of(call.func).startswith(_WRITING) and not is_printed:
            # In the loop a mean of the last entries, say, is only a line of a log.
            used = (each for each in sources_of(values) if isinstance(each, Variable))
            self._round.written.update(used if self._is_after_loop else whole_variables(values[1:]))
        if (name_of(call.func).startswith(_WRITING) and not is_printed) or _prints_to_file(call):
            self._round.logged.update(each for each in sources_of(values[1:]) if isinstance(each, Variable))
        self._round.files.update(files)
        self._rewritten.update(files if name_of(call.func) in ("seek", "truncate") else ())
        names = [emptied_name(each) for each in files if each not in self._rewritten]
        if (path := opened_path(call, "a")) and any(each in self._emptied for each in self._names_of_path(path)):
            names.append(ast.unparse(path))
        self._round.emptied += [f"{each} ({self._line})" for each in names if each]

    def _names_of_path(self, path: ast.expr) -> list[str]:
        """Return its value if that is known, and its source within the frame; none for a process's own file."""
        text, source = path_text(path, lambda each: self._value(each).known), ast.unparse(path)
        names = [os.path.abspath(text)] if text else []
        names += [f"{id(self._frame)} {source}"] if len(self._calls) == 1 else []
        return [] if "getpid" in source or (text and is_of_process(text)) else names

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
        if issubclass(type(function.known), torch.nn.Module):
            return self._forward(function, sources_of([*given, *named.values()]))
        is_outer = sum(is_installed(each.file) for each in self._calls[1:]) < 2
        with self._with_own_lines(is_outer and self._lines_left > 0):
            return without_origins(self._enter(function, given, named, of_library=True))

    def _forward(self, model: Traced, sources: Sources) -> Sources:
        """Walk that of each module by itself, as containers and wrappers hide which calls which."""
        if self._is_in_forward:
            return frozenset()
        found, self._is_in_forward = frozenset[Any](), True
        argument, seen = Traced(sources | {Origin.MEASURE, Origin.INPUT}), set()
        modules = self._modules(model.known, model.variable.path if model.variable else "model")
        # The walk does not enter torch's modules, which read settings such as that of a dropout.
        ids = {id(each.known) for each in modules}
        self._fed |= set() if self._has_stepped else ids
        found |= as_tested(sources_of(self._read(each) for each in self._changing or () if id(each.owner) in ids))
        for own in modules:
            module, kind = own.known, type(own.known)
            for hook in (*module._forward_pre_hooks.values(), *module._forward_hooks.values()):
                with self._with_own_lines():
                    found |= without_origins(self._enter(Traced(known=hook), [own, argument, argument], {}))
            if (kind in self._remembering or kind not in seen) and (forward := method_of(own, "forward", kind.__mro__)):
                changes = self._changes
                with self._with_own_lines():
                    found |= without_origins(self._enter(forward, [argument] * MOST_ELEMENTS, {}, of_library=True))
                self._remembering |= {kind} if self._changes > changes else set()
            seen.add(kind)
        self._is_in_forward = False
        return found


class _WalkBefore(_Walk):
    """Of the lines that have run already, so it assigns only the variables of calls that have ended."""

    def emptied(self) -> list[str]:
        """Return the names of the paths that the frame has opened with "w" on its way to the loop."""
        self._names: list[str] = []
        self._run(lines_around(self._frame, self._loop)[0])
        return self._names

    def _run(self, block: Sequence[ast.stmt]) -> bool:
        for line in certain_lines(block):
            self._lines_left -= 1
            target = line.targets[0] if isinstance(line, ast.Assign) else None
            made = self._value(target)
            for call in (each for each in ast.walk(line) if isinstance(each, ast.Call)):
                if path := opened_path(call, "w"):
                    self._names += self._names_of_path(path)
                function = self._callee(call.func)[0]
                if function.known is type(made.known):
                    function = method_of(made, "__init__", type(made.known).__mro__) or function
                named = {each.arg or "": self._argument(each.value) for each in call.keywords}
                self._enter(function, list(map(self._argument, call.args)), named)
            if isinstance(target, ast.Name) and not self._scope(target.id).write:
                self._assign(target, self._argument(line.value))
        return True

    def _call(self, call: ast.Call) -> Traced:
        return Traced()

    def _argument(self, node: ast.expr) -> Traced:
        text = path_text(node, lambda each: self._value(each).known)
        return Traced(known=text) if text else self._value(node)


def _is_passing(name: str, receiver: Traced | None, given: Sequence[Traced]) -> bool:
    """Return whether a call belongs to an evaluation or a log, as ``model.eval()`` and ``x.to(device)`` do."""
    if name in ("train", "eval"):
        return not given
    is_of_model = receiver is None or receiver.is_part or issubclass(type(receiver.known), torch.nn.Module | ModuleType)
    return not is_of_model and (name == "to" or name.startswith("set_"))


def _prints_to_file(call: ast.Call) -> bool:
    files = (each.value for each in call.keywords if each.arg == "file")
    return name_of(call.func) == "print" and any(name_of(each) not in ("stdout", "stderr") for each in files)


def _is_running(value: Any) -> bool:
    """Only the generator of the run's batches is, and those around it."""
    return type(value) is GeneratorType and value.gi_running


def _may_be_model(value: Any) -> bool:
    return value is MISSING or issubclass(type(value), torch.nn.Module)
