"""Turns a script's values into JSON and tensors, and loads those into the values that another process has.

In the JSON a list is a kind and its arguments. Reading it calls nothing that it names, as unpickling would.

A script holds other names for its values: ``ema.state_dict()`` has the tensors of ``ema``. So a load fills the tensors
and containers that are there. But two entries may begin as one tensor ``zeros``, and differ later. So a tensor is
filled only if the sender's entry is still the one that its script began with. Any other is made anew, as the sender's
script has done.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, timedelta
from functools import lru_cache
from itertools import filterfalse, islice
from pathlib import PosixPath
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elastic_train import runtime
from elastic_train.replica.script.running_source import files_with, having
from elastic_train.replica.script.variables import attributes_of, is_followed, is_installed, is_of_script, script_frames
from elastic_train.tensors.shards import inner_tensors, local

MISSING: Any = object()
"""Stands for a value that the loading script lacks."""
_KEPT = "kept"
"""The kind of a value that cannot be carried. The loading script keeps its own."""
_INLINE, _MOST_INLINE_BYTES = "#", 1024
_STACKED_AT_ONCE, _MOST_STACKED_BYTES = 256, 1 << 20

_PLAIN = (type(None), bool, int, float, str)
SCALARS = frozenset(
    [
        *_PLAIN,
        PosixPath,
        date,
        datetime,
        timedelta,
        *(np.dtype(each).type for each in "?" + np.typecodes["AllInteger"] + "efd"),
    ]
)
_STATE_METHODS = ("state_dict", "load_state_dict")
_MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, defaultdict)}
_FILLED: Mapping[str, Any] = {kind.__name__: kind for kind in (list, set, deque, bytearray)}
_IMMUTABLE: Mapping[str, Any] = {kind.__name__: kind for kind in (tuple, frozenset, bytes, torch.Size)}
_FROM_TEXT: Mapping[str, Any] = {kind.__name__: kind for kind in (complex, PosixPath, torch.device)}
_TIMES: Mapping[str, Any] = {kind.__name__: kind for kind in (date, datetime)}
_FACTORIES = {kind.__name__: kind for kind in (int, float, str, list, set, dict, deque, Counter)}
_NO_UNPICKLING = (
    "which a restarted replica cannot get, as nothing is unpickled: keep only tensors, arrays, numbers and strings, in "
    "lists, tuples, sets or dicts"
)
_TOO_LATE = "which a restarted replica cannot make by itself: put it into the state before run.batches"


class FirstValues:
    """What the state had when the loop began. A restarted script has the same."""

    def __init__(self) -> None:
        self.types: dict[str, type] = {}
        self._tensors: dict[str, tuple[weakref.ref[Any], int]] = {}
        self.is_complete = False

    def note(self, path: str, value: Any) -> None:
        self.types[path] = type(value)
        if isinstance(value, torch.Tensor | np.ndarray):
            self._tensors[path] = weakref.ref(value), _address(value)

    def has(self, path: str, tensor: torch.Tensor | np.ndarray) -> bool:
        """Return whether that is the same object, or has the same memory: ``state_dict`` makes new objects."""
        first = self._tensors.get(path)
        return first is not None and (first[0]() is tensor or first[1] == _address(tensor))


class ObjectNames(NamedTuple):
    """Of the objects and containers that each process makes before the loop, to which a variable may refer."""

    name_of: Callable[[Any], str] = lambda _: ""
    named: Callable[[str], Any] = lambda _: MISSING


class ValueEncoder:
    """Encodes the values of one state."""

    def __init__(self, beginning: FirstValues, shared: Mapping[str, Any], names: ObjectNames | None = None) -> None:
        """``shared`` are the tensors and optimizers that the run carries itself. Only their names are encoded."""
        self._names = names or ObjectNames()
        self.tensors: dict[str, torch.Tensor] = {}
        self.arrays: dict[str, np.ndarray] = {}
        """Those of the ``tensors`` that are the bytes of an array, as they are."""
        self.problems: list[str] = []
        self.problem_kind = ""
        """The type of the last value with one."""
        self._beginning = beginning
        self._shared = {_identity(value): name for name, value in shared.items()}
        self._seen: dict[object, tuple[str, Any]] = {}
        """The first path of each value. The value is kept, so that no other gets its address."""
        self._is_in_object = False
        self._is_in_variable = False

    def encode(self, value: Any, path: str) -> Any:
        if type(value) in _PLAIN:
            return value
        identity = _identity(value)
        # A checkpoint's reader learns from its own tensor at the same path how that is sharded.
        if not isinstance(value, DTensor) and identity in self._shared:
            return ["shared", self._shared[identity]]
        if not self._beginning.is_complete:
            self._beginning.note(path, value)
        may_repeat = isinstance(value, torch.Tensor | np.ndarray) or not self._is_in_object
        if may_repeat and not isinstance(value, DTensor) and identity in self._seen:
            return ["same", self._seen[identity][0]]
        # Also a `state_dict` that raises, or a list that contains itself, must not cost the run its weights.
        try:
            encoded = self._encode_new(value, path)
            if self._is_in_variable and _is_filled(value) and (name := self._names.name_of(value)):
                encoded = ["into", name, encoded]
        except Exception as error:
            reason = str(error) if isinstance(error, _NotCarried) else f"which cannot be read ({error!r}): mend that"
            self.problem_kind = type(value).__name__
            self.problems.append(f"{path} is a {self.problem_kind}, {reason}")
            return [_KEPT]
        # A name carries nothing of its object, which may still travel as a copy of the weights.
        if may_repeat and encoded[0] != "named":
            self._seen[identity] = path, value
        return encoded

    def encode_variable(self, value: Any, path: str) -> Any:
        """Return MISSING if a part cannot be carried. No later value then refers to another part of it.

        It may have new records. Its small tensors are stacked or go into the JSON, since one for each step of a history
        would outlast a joiner's timeouts.
        """
        problems, seen, tensors = len(self.problems), len(self._seen), len(self.tensors)
        self._is_in_variable = True
        encoded, self._is_in_variable = self.encode(value, path), False
        if len(self.problems) == problems:
            return encoded
        del self.problems[problems:]
        self._seen = dict(islice(self._seen.items(), seen))
        self.tensors = dict(islice(self.tensors.items(), tensors))
        self.arrays = {at: each for at, each in self.arrays.items() if at in self.tensors}
        return MISSING

    def _encode_new(self, value: Any, path: str) -> list[Any]:
        kind = type(value).__name__
        if isinstance(value, torch.Tensor | np.ndarray | np.generic):
            return self._encode_numbers(value, path)
        if self._is_in_variable and path not in self._beginning.types:
            if not _is_filled(value) and (name := self._names.name_of(value)):
                return ["named", name]
            if is_record(value):
                return ["record", _class_name(type(value)), *self._pairs(_attributes(value), path)]
        if has_state_dict(value) or _generator_of(value):
            if has_state_dict(value):
                self._require_own(value, path)
            was_in_object, self._is_in_object = self._is_in_object, True
            try:
                state = state_of(value)
                state = state if type(state) in _PLAIN else self._encode_new(state, path)
            finally:
                self._is_in_object = was_in_object
            return ["object", _generator_of(value), state]
        if isinstance(value, dict):
            if isinstance(value, defaultdict) and value.default_factory in _FACTORIES.values():
                return ["defaultdict", cast(type, value.default_factory).__name__, *self._pairs(value, path)]
            factory = value.default_factory if type(value) is defaultdict and self._is_in_variable else None
            if isinstance(factory, type) and _is_record_class(factory):
                return ["defaultdict", _class_name(factory), *self._pairs(value, path)]
            # The receiver has its own, whose factory may be a lambda.
            has_own = factory is not None and bool(self._names.name_of(value))
            if type(value) not in (dict, OrderedDict, Counter) and not has_own:
                self._require_own(value, path)
            return [kind if type(value) in (OrderedDict, Counter) else "dict", *self._pairs(value, path)]
        if isinstance(value, SimpleNamespace) or (dataclasses.is_dataclass(value) and not isinstance(value, type)):
            if type(value) is not SimpleNamespace:
                self._require_own(value, path)
            return ["attributes", *self._pairs(_attributes(value), path)]
        if type(value) in _FROM_TEXT.values() or type(value) in _TIMES.values():
            return [kind, str(value)]
        if isinstance(value, tuple) and hasattr(value, "_fields") and type(value).__base__ is tuple:
            return ["namedtuple", _tuple_name(type(value)), *self._entries(value, path)]
        if type(value) is timedelta:
            return [kind, value.days, value.seconds, value.microseconds]
        if self._is_in_variable and _can_be_stacked(value):
            return ["stacked", value[0].is_cpu, self._encode_numbers(_stacked_on_host(value), path)]
        if type(value) is deque:
            return [kind, value.maxlen, *self._entries(value, path)]
        if type(value) in _FILLED.values() or type(value) in _IMMUTABLE.values():
            return [kind, *self._entries(value, path)]
        raise _NotCarried(_NO_UNPICKLING)

    def _encode_numbers(self, value: Any, path: str) -> list[Any]:
        if isinstance(value, torch.Tensor):
            if value.layout != torch.strided or value.is_quantized or value.is_nested:
                raise _NotCarried("whose layout is not carried: keep it dense")
            if inner_tensors(value):
                raise _NotCarried("which is made of other tensors, as a quantized one is: keep it as a plain tensor")
            if isinstance(value, DTensor):
                self._require_own(value, path)
            tensor = value.detach().resolve_conj()
            dtype, is_first = str(tensor.dtype).removeprefix("torch."), self._beginning.has(path, value)
            role = "parameter" if isinstance(value, nn.Parameter) else "tensor"
            learns = value.requires_grad and value.is_leaf
            return [role, self._store(tensor, path), dtype, list(local(tensor).shape), tensor.is_cpu, is_first, learns]
        if value.dtype.kind not in "biufcmMSU" or isinstance(value, np.ma.MaskedArray):
            raise _NotCarried(_NO_UNPICKLING)
        if isinstance(value, np.generic):
            return ["scalar", np.asarray(value).dtype.str, np.asarray(value).tobytes().hex()]
        flat = np.require(np.asarray(value), requirements=["C", "W"]).reshape(-1)
        if (place := self._store(torch.from_numpy(flat.view(np.uint8)), path)) == path:
            self.arrays[path] = value
        return ["array", place, value.dtype.str, list(value.shape), True, self._beginning.has(path, value)]

    def _store(self, tensor: torch.Tensor, path: str) -> str:
        """Return where it is: its path, or its bytes."""
        if self._is_in_variable and type(tensor) is torch.Tensor and 0 < tensor.nbytes <= _MOST_INLINE_BYTES:
            return _INLINE + flat_copy(tensor).view(torch.uint8).numpy().tobytes().hex()
        self.tensors[path] = tensor
        return path

    def _entries(self, values: Iterable[Any], path: str) -> list[Any]:
        return [each if type(each) in _PLAIN else self.encode(each, f"{path}[{at}]") for at, each in enumerate(values)]

    def _pairs(self, values: Mapping[Any, Any], path: str) -> list[Any]:
        keys = [self._encode_key(key, path) for key in values]
        pairs = zip(keys, values.items(), strict=True)
        return [[encoded, self.encode(entry, _path_of(path, key, encoded))] for encoded, (key, entry) in pairs]

    def _encode_key(self, key: Any, path: str) -> Any:
        if type(key) in _PLAIN:
            return key
        if _identity(key) in self._shared:
            return ["shared", self._shared[_identity(key)]]
        encoder = ValueEncoder(FirstValues(), {})
        encoded = encoder.encode(key, "")
        if encoder.problems or encoder.tensors:
            raise _NotCarried(f"with a {type(key).__name__} as a key, {_NO_UNPICKLING}")
        return encoded

    def _require_own(self, value: Any, path: str) -> None:
        if self._beginning.types.get(path) is not type(value):
            raise _NotCarried(_TOO_LATE)


class _NotCarried(Exception):
    """Has the end of a sentence that begins with a value's path and type."""


class ValueDecoder:
    """Loads the values of one state."""

    def __init__(
        self,
        stored: Callable[[str], torch.Tensor],
        shared: Mapping[str, Any],
        device: torch.device,
        names: ObjectNames | None = None,
    ) -> None:
        """``stored`` returns the tensor of a path. One that was on an accelerator is made anew on ``device``."""
        self._of_path, self._names = stored, names or ObjectNames()
        self._shared = shared
        self._device = device
        self._loaded: dict[str, Any] = {}
        self._shared_identities = set(map(_identity, shared.values()))
        self._taken: dict[object, Any] = dict.fromkeys(self._shared_identities)
        """What no further entry may be loaded into."""
        self._is_in_object = self._is_in_variable = False
        self._target: Any = MISSING
        """The container that the sender has named."""

    def load_variable(self, encoded: Any, own: Any, path: str) -> Any:
        """It fills a container from before the loop only if the sender has that one. Any other may be a constant."""
        self._is_in_variable = True
        value = self.load(encoded, own, path)
        self._is_in_variable = False
        return value

    def load(self, encoded: Any, own: Any, path: str) -> Any:
        """Return the value: ``own`` itself, wherever that can hold it. MISSING if it can be neither filled nor made."""
        if not isinstance(encoded, list):
            return encoded
        kind, *arguments = encoded
        if kind in ("shared", "same"):
            value = (self._shared if kind == "shared" else self._loaded).get(arguments[0], own)
            return own if _identity(own) == _identity(value) else value
        value = self._loaded[path] = own if kind == _KEPT else self._load_new(kind, arguments, own, path)
        return value

    def load_object(self, encoded: Any, own: Any, path: str) -> None:
        """Load its state. That comes in new containers, as ``load_state_dict`` may clear its own before it reads."""
        was_in_object, self._is_in_object = self._is_in_object, True
        state = self.load(encoded, state_of(own), path)
        self._is_in_object = was_in_object
        if has_state_dict(own):
            own.load_state_dict(state)
        else:
            set_generator(own, state)

    def _load_new(self, kind: str, arguments: list[Any], own: Any, path: str) -> Any:
        if kind in ("tensor", "parameter"):
            return self._load_tensor(kind, own, *arguments)
        if kind == "array":
            return self._load_array(own, *arguments)
        if kind == "scalar":
            return np.frombuffer(bytes.fromhex(arguments[1]), dtype=arguments[0])[0]
        if kind in _FROM_TEXT:
            return _FROM_TEXT[kind](arguments[0])
        if kind == "object":
            generator, state = arguments
            if generator and not (_generator_of(own)[:1] == generator[:1] and self._take(own)):
                own = _new_generator(self._device, *generator)
            if generator or has_state_dict(own):
                self.load_object(state, own, path)
            return own
        if kind in _TIMES:
            return _TIMES[kind].fromisoformat(arguments[0])
        if kind == "timedelta":
            return timedelta(*arguments)
        if kind == "stacked":
            own = own if type(own) is list and self._may_fill(own) and self._take(own) else []
            tensors = self.load(arguments[1], MISSING, path).to("cpu" if arguments[0] else self._device).unbind()
            own[:] = tensors
            return own
        if kind == "named":
            return self._names.named(arguments[0])
        if kind == "into":
            self._target = own if (named := self._names.named(arguments[0])) is MISSING else named
            return self.load(arguments[1], self._target, path)
        if kind == "record":
            return _new_record(arguments[0], self._load_pairs(arguments[1:], {}, path))
        if kind == "attributes":
            target = own if isinstance(own, SimpleNamespace) or dataclasses.is_dataclass(own) else SimpleNamespace()
            target = target if self._take(target) else copy.copy(target)
            present = _attributes(target)
            loaded = self._load_pairs(arguments, present, path)
            for name in present.keys() - loaded.keys():
                object.__delattr__(target, name)
            for name, value in loaded.items():
                object.__setattr__(target, name, value)
            return target
        return (self._load_mapping if kind in _MAPPINGS else self._load_sequence)(kind, arguments, own, path)

    def _load_mapping(self, kind: str, arguments: list[Any], own: Any, path: str) -> Any:
        may_fill = self._may_fill(own)
        new: Any = _MAPPINGS[kind]()
        if kind == "defaultdict":
            new.default_factory = _FACTORIES.get(factory := arguments.pop(0)) or _record_class(factory)
        loaded = self._load_pairs(arguments, own if isinstance(own, dict) else {}, path)
        is_subclass = isinstance(own, dict) and kind == "dict" and type(own) not in (dict, OrderedDict, Counter)
        if is_subclass and not may_fill:
            new = copy.copy(own)
        fits = is_subclass or type(own) is type(new)
        target = own if fits and may_fill and self._take(own) else new
        target.clear()
        for key, value in loaded.items():
            target[key] = value
        return target

    def _load_pairs(self, pairs: Iterable[Any], own: Mapping[Any, Any], path: str) -> dict[Any, Any]:
        loaded = {}
        for encoded_key, entry in pairs:
            key = self.load(encoded_key, MISSING, "") if isinstance(encoded_key, list) else encoded_key
            value = self.load(entry, own.get(key, MISSING), _path_of(path, key, encoded_key))
            if value is not MISSING:
                loaded[key] = value
        return loaded

    def _load_sequence(self, kind: str, arguments: list[Any], own: Any, path: str) -> Any:
        may_fill = self._may_fill(own)
        option = arguments.pop(0) if kind in ("deque", "namedtuple") else None
        present = dict(enumerate(own)) if isinstance(own, list | tuple | deque) else {}
        loaded = (self.load(each, present.get(at, MISSING), f"{path}[{at}]") for at, each in enumerate(arguments))
        values = [None if value is MISSING else value for value in loaded]
        if kind == "namedtuple":
            kinds = (each for each in tuple.__subclasses__() if _tuple_name(each) == option)
            return tuple.__new__(next(kinds, tuple), values)
        if kind in _IMMUTABLE:
            return _IMMUTABLE[kind](values)
        new = deque(values, option) if kind == "deque" else _FILLED[kind](values)
        fits = type(own) is type(new) and getattr(own, "maxlen", None) == option
        if not (fits and may_fill and self._take(own)):
            return new
        own.clear()
        own.update(new) if kind == "set" else own.extend(new)
        return own

    def _load_tensor(
        self,
        kind: str,
        own: Any,
        path: str,
        dtype: str,
        shape: list[int],
        is_cpu: bool,
        is_first: bool = True,
        learns: bool = False,
    ) -> torch.Tensor:
        stored = self._stored(path)
        values = flat_copy(local(stored)).view(getattr(torch, dtype))
        # A checkpoint may have been written by another number of ranks.
        values = values.view(local(stored).shape if isinstance(stored, DTensor) else shape)
        fits = isinstance(own, torch.Tensor) and (local(own).shape, own.dtype) == (values.shape, values.dtype)
        if fits and is_first and isinstance(own, DTensor) and _identity(own) in self._shared_identities:
            return own
        if fits and is_first and is_writable(own) and self._take(own):
            target = own
        elif isinstance(own, DTensor):
            target = torch.empty_like(own.detach(), dtype=values.dtype)
        else:
            target = values.to("cpu" if is_cpu else self._device)
        with torch.inference_mode(target.is_inference()):
            local(target.detach()).copy_(values)
        if target is own:
            return target
        return nn.Parameter(target, learns) if kind == "parameter" else target.requires_grad_(learns)

    def _load_array(self, own: Any, path: str, dtype: str, shape: list[int], _: bool, is_first: bool = True) -> Any:
        values = flat_copy(self._stored(path)).view(torch.uint8).numpy().view(dtype).reshape(shape)
        fits = isinstance(own, np.ndarray) and (own.shape, own.dtype) == (values.shape, values.dtype)
        if not (fits and is_first and own.flags.writeable and self._take(own)):
            return values
        own[...] = values
        return own

    def _stored(self, place: str) -> torch.Tensor:
        if place.startswith(_INLINE):
            return torch.frombuffer(bytearray.fromhex(place.removeprefix(_INLINE)), dtype=torch.uint8)
        return self._of_path(place)

    def _may_fill(self, own: Any) -> bool:
        """Ask it before the entries are loaded."""
        is_another = self._is_in_variable and own is not self._target and bool(self._names.name_of(own))
        return not (self._is_in_object or is_another)

    def _take(self, own: Any) -> bool:
        """Return whether no other entry has been loaded into it."""
        is_free = _identity(own) not in self._taken
        self._taken[_identity(own)] = own
        return is_free


def has_state_dict(value: Any) -> bool:
    # A dict may give its entries as attributes, and raise KeyError for others.
    return all(hasattr(type(value) if isinstance(value, dict) else value, name) for name in _STATE_METHODS)


def can_be_filled(value: Any) -> bool:
    """Return whether a load can change it, so that the script's own name for it has the new value."""
    has_fields = isinstance(value, SimpleNamespace) or dataclasses.is_dataclass(value)
    is_container = isinstance(value, dict | torch.Tensor | np.ndarray) or type(value) in _FILLED.values()
    is_group = isinstance(value, tuple) and all(map(can_be_filled, value))
    return has_fields or is_container or is_group or has_state_dict(value) or bool(_generator_of(value))


def is_record(value: Any) -> bool:
    """Return whether its attributes are all that it is: of a dataclass or a plain class that the script names."""
    kind: type = type(value)
    return _is_record_class(kind)


def state_of(value: Any) -> Any:
    """Return the state of a generator, or of an object with a ``state_dict``."""
    if has_state_dict(value):
        return value.state_dict()
    if isinstance(value, np.random.Generator):
        return value.bit_generator.state
    if isinstance(value, np.random.RandomState):
        return value.get_state(legacy=False)
    return value.getstate() if isinstance(value, runtime.Random) else value.get_state()


def is_generator(value: Any) -> bool:
    """Return whether it makes random numbers. Only its type is asked."""
    return type(value) in (np.random.Generator, np.random.RandomState, torch.Generator, runtime.Random)


def set_generator(generator: Any, state: Any) -> None:
    """``state`` is from ``state_of``."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.setstate(state) if isinstance(generator, runtime.Random) else generator.set_state(state)


def is_writable(tensor: torch.Tensor) -> bool:
    """Return False for an expanded tensor, whose elements share memory."""
    shard = local(tensor.detach())
    return all(stride or size < 2 for size, stride in zip(shard.shape, shard.stride(), strict=True))


def flat_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Unlike a clone, it has the stride 1 even with less than two elements, as a view of another type needs."""
    return torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu").copy_(tensor.reshape(-1))


def _generator_of(value: Any) -> list[str]:
    """Return the library and variant for ``_new_generator``; none for any other value."""
    if isinstance(value, np.random.Generator):
        return ["numpy", type(value.bit_generator).__name__]
    if isinstance(value, torch.Generator):
        return ["torch", value.device.type]
    if isinstance(value, np.random.RandomState):
        return ["legacy", ""]
    return ["python", ""] if type(value) is runtime.Random else []


def _new_generator(device: torch.device, library: str, variant: str) -> Any:
    if library == "numpy":
        kinds: dict[str, Any] = {kind.__name__: kind for kind in np.random.BitGenerator.__subclasses__()}
        return np.random.Generator(kinds[variant]())
    if library == "torch":
        return torch.Generator("cpu" if variant == "cpu" else device)
    return np.random.RandomState() if library == "legacy" else runtime.Random()


def _is_filled(value: Any) -> bool:
    return issubclass(type(value), dict | list | deque)


def _can_be_stacked(value: Any) -> bool:
    if (
        type(value) is not list
        or len(value) < _STACKED_AT_ONCE
        or any(type(each) is not torch.Tensor for each in value)
    ):
        return False
    kinds = {(each.shape, each.dtype, each.device, each.layout) for each in value}
    return len(kinds) == 1 and value[0].layout == torch.strided and value[0].nbytes <= _MOST_STACKED_BYTES


@torch.no_grad()
def _stacked_on_host(tensors: list[torch.Tensor]) -> torch.Tensor:
    """An accelerator may have no room for a second copy."""
    starts = range(0, len(tensors), _STACKED_AT_ONCE)
    return torch.cat([torch.stack(tensors[at : at + _STACKED_AT_ONCE]).cpu() for at in starts])


@lru_cache(1024)
def _is_record_class(kind: type) -> bool:
    classes = [each for each in kind.__mro__[:-1] if each.__module__ not in ("abc", "typing")]
    special = {"__new__", "__del__", "__array__"} | (set() if dataclasses.is_dataclass(kind) else {"__slots__"})
    if any(
        special & vars(each).keys() or not (is_followed(each) or dataclasses.is_dataclass(each)) for each in classes
    ):
        return False
    # A checkpoint must not choose among all classes that are loaded.
    files = files_with(object) | {each.f_code.co_filename for each in script_frames()}
    return is_of_script(kind) or bool(having(kind.__name__, filterfalse(is_installed, files)))


def _class_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _new_record(name: str, attributes: Mapping[str, Any]) -> Any:
    """Run none of its code, such as a property's."""
    if (kind := _record_class(name)) is None:
        return SimpleNamespace(**attributes)
    record: Any = object.__new__(kind)
    for key, value in attributes.items():
        if inspect.ismemberdescriptor(slot := inspect.getattr_static(kind, key, None)):
            slot.__set__(record, value)
        else:
            attributes_of(record)[key] = value
    return record


def _record_class(name: str) -> type | None:
    """Return None if the script has no such class."""
    kinds: list[type] = [object]
    for kind in kinds:
        if name.endswith(kind.__qualname__) and _class_name(kind) == name and _is_record_class(kind):
            return kind
        derived: list[type] = type.__subclasses__(kind)
        kinds += [each for each in reversed(derived) if each.__base__ is kind]
    return None


def _attributes(value: Any) -> dict[str, Any]:
    names = [field.name for field in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
    return {name: getattr(value, name) for name in names if hasattr(value, name)} | getattr(value, "__dict__", {})


def _tuple_name(kind: type) -> str:
    return f"{kind.__name__}{getattr(kind, '_fields', '')}"


def _path_of(path: str, key: Any, encoded_key: Any) -> str:
    return f"{path}[{encoded_key[1] if isinstance(key, torch.Tensor) else key!r}]"


def _address(value: torch.Tensor | np.ndarray) -> int:
    """Return where its first number lies; 0 if it has no plain memory."""
    if isinstance(value, np.ndarray):
        return int(value.ctypes.data) if value.size else 0
    return local(value.detach()).data_ptr() if value.layout == torch.strided and not value.is_nested else 0


def _identity(value: Any) -> object:
    """Return what is equal for the same object, and for tensors that are the same view of the same memory."""
    if isinstance(value, torch.Tensor) and (address := _address(value)):
        return address, value.device, value.dtype, value.shape, value.stride()
    return id(value)
