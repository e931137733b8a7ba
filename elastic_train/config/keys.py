"""Every config key by its dotted name, with type, default and description; values and configs as TOML text.

The keys are read once from the schema. Files, flags, error messages and the reference all use them.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
import types
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from operator import attrgetter
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

from annotated_types import Ge, Gt, Le, Lt, MinLen
from pydantic.fields import FieldInfo

from elastic_train.config.schema import RunConfig
from elastic_train.config.secret_values import COMMAND_KEYS, masked, without_secret_values
from elastic_train.config.section import Function, IntervalSteps, JsonObject, WeightSteps
from elastic_train.config.source_schema import DATASET_FIELDS, SourceConfig
from elastic_train.config.torchtitan_schema import OPEN_LENGTH, TrainingConfig

MAX_STRING = 65_536
ENVIRONMENT = "scheduler.environment"
WEBHOOK = "alerts.webhook"
"""The values of these two may be secrets, so no message has them."""


@dataclass(frozen=True)
class Key:
    """One setting, such as `training.dataloader.virtual_shards`."""

    path: str
    section: str
    field: str
    wanted: str
    """Its type and bounds in words."""
    is_string: bool
    """Whether it accepts only strings."""
    is_boolean: bool
    default: Any
    doc: str


@dataclass(frozen=True)
class Section:
    """One table of the file, such as `training.dataloader`."""

    path: str
    schema: type
    doc: str
    keys: tuple[Key, ...]
    """The settings of the section itself, without those of the tables inside."""


@cache
def sections() -> dict[str, Section]:
    """All sections by name, in the order of the file."""
    return {section.path: section for section in _walk(RunConfig, RunConfig(), "")}


@cache
def keys() -> dict[str, Key]:
    """All keys by name, in the order of the file."""
    return {key.path: key for section in sections().values() for key in section.keys}


@cache
def source_section() -> Section:
    """One table of ``training.sources``. Its keys are no flags, and the required one has the default None."""
    defaults = types.SimpleNamespace(**vars(SourceConfig(dataset="any")) | {"dataset": None})
    return next(_walk(SourceConfig, defaults, "training.sources"))


def source_keys() -> dict[str, Key]:
    """The keys of a source, by their names inside its table."""
    return {key.field: key for key in source_section().keys}


def is_section(annotation: Any) -> bool:
    """Whether a field of this type is a table of its own."""
    return inspect.isclass(annotation) and dataclasses.is_dataclass(annotation)


def value_of(config: RunConfig, path: str) -> Any:
    """The value of the key with this dotted name."""
    return attrgetter(path)(config)


def changed(config: RunConfig) -> dict[str, Any]:
    """Return the values that differ from their defaults, by key."""
    values = {path: value_of(config, path) for path in keys()}
    return {path: value for path, value in values.items() if value is not None and value != keys()[path].default}


def _walk(schema: type, defaults: Any, prefix: str) -> Iterator[Section]:
    hints = get_type_hints(schema, include_extras=True)
    documented: dict[str, FieldInfo] = schema.__pydantic_fields__  # type: ignore[attr-defined]
    plain = [name for name, hint in hints.items() if not is_section(hint)]
    if prefix:
        yield Section(
            path=prefix,
            schema=schema,
            doc=_one_line(schema.__doc__),
            keys=tuple(
                Key(
                    path=f"{prefix}.{name}",
                    section=prefix,
                    field=name,
                    wanted=_wanted(hints[name]),
                    is_string=_is_string(hints[name]),
                    is_boolean=_members(hints[name]) == [bool],
                    default=getattr(defaults, name),
                    doc=_one_line(documented[name].description),
                )
                for name in plain
            ),
        )
    for name, hint in hints.items():
        if is_section(hint):
            yield from _walk(hint, getattr(defaults, name), f"{prefix}.{name}" if prefix else name)


def _one_line(text: str | None) -> str:
    return " ".join((text or "").split())


def _members(annotation: Any) -> list[Any]:
    """The alternatives of a type, without the None of an optional key."""
    if get_origin(annotation) in (Union, types.UnionType):
        return [member for member in get_args(annotation) if member is not type(None)]
    return [annotation]


def _bare(annotation: Any) -> Any:
    return get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation


def _is_string(annotation: Any) -> bool:
    return all(member is str or get_origin(member) is Literal for member in map(_bare, _members(annotation)))


def _wanted(annotation: Any) -> str:
    return " or ".join(_words(member) for member in _members(annotation))


def _words(annotation: Any) -> str:
    bare = _bare(annotation)
    if annotation == WeightSteps:
        return "a table of steps from 1 and weights of at least 0, such as { 9000 = 0.2 }"
    if annotation == IntervalSteps:
        return "a table of steps and intervals from 1, such as { 2000 = 100 }"
    if annotation == Function:
        return 'a function as "module:function"'
    if annotation == JsonObject:
        return "a JSON object in a string"
    if get_origin(bare) is Literal:
        return "one of " + ", ".join(value_text(choice) for choice in get_args(bare))
    if get_origin(bare) is tuple:
        return f"an array of {_plural(get_args(bare)[0])}"
    words = {bool: "true or false", int: "an integer", float: "a number", str: "a string"}[bare]
    bounds = [bound for info in get_args(annotation)[1:] for bound in info.metadata]
    return words + "".join(_bound(bound, bounds) for bound in bounds)


def _plural(element: Any) -> str:
    element = _bare(element)
    if get_origin(element) is tuple:
        return f"arrays of {_plural(get_args(element)[0])}"
    if get_origin(element) is Literal:
        return " or ".join(value_text(choice) for choice in get_args(element))
    return {str: "strings", SourceConfig: "tables"}[element]


def _bound(bound: object, bounds: list[object]) -> str:
    match bound:
        case Ge(ge=low) if len(bounds) > 1:
            return f" from {low}"
        case Ge(ge=low):
            return f" of at least {low}"
        case Le(le=high):
            return f" to {high}"
        case Lt(lt=high):
            return f" to below {high}"
        case Gt(gt=low):
            return f" above {low}"
        case MinLen():
            return " that is not empty"
        case _:
            return ""


class Problem(NamedTuple):
    """A failed check and its keys. The message points to the source of the first key that the user set."""

    keys: tuple[str, ...]
    text: str


def setting_text(config: RunConfig, key: str) -> str:
    """Return ``key = value``, for messages."""
    return f"{key} = {value_text(without_values(key, value_of(config, key)))}"


def without_values(key: str, value: Any) -> Any:
    """Return what a message may show of a key's value, which may be of a wrong type or form."""
    if key in COMMAND_KEYS and isinstance(value, str):
        return masked(value)
    if (
        key in COMMAND_KEYS
        and isinstance(value, list | tuple)
        and value
        and all(isinstance(word, str) for word in value)
    ):
        return masked("\0".join(value)).split("\0")
    if key not in (ENVIRONMENT, WEBHOOK):
        return value
    match value:
        case list() | tuple():
            return [without_values(key, item) for item in value]
        case dict():
            return {without_values(key, name): "..." for name in value}
        case str():
            return re.sub(r"(?s)(\w\W).+", r"\1...", value, count=1)
        case _:
            return value


def value_text(value: Any) -> str:
    """Return a value as TOML text. Do not pass None, which TOML lacks."""
    match value:
        case bool():
            return "true" if value else "false"
        case str():
            # JSON's strings are TOML's, but for the delete character, which TOML wants escaped.
            return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
        case int() | float():
            return repr(value)
        case tuple(((int(), _), *_)):
            return value_text({str(step): item for step, item in value})
        case list() | tuple():
            return f"[{', '.join(value_text(item) for item in value)}]"
        case SourceConfig():
            return value_text(value.table())
        case Mapping():
            return "{" + ", ".join(f"{_key_text(key)} = {value_text(item)}" for key, item in value.items()) + "}"
        case _:
            return str(value)


def _key_text(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else value_text(key)


def source_lines(source: SourceConfig) -> list[str]:
    """Return a source as a table of a file, after an empty line."""
    return ["", "[[training.sources]]", *(f"{name} = {value_text(value)}" for name, value in source.table().items())]


def to_toml(config: RunConfig) -> str:
    """Return the config as TOML that loads back equal, given its ``secret_variables``. Unset keys are left out."""
    unset = f"steps = {OPEN_LENGTH}" if config.job.script else None
    return "\n".join(line for line in _tables(without_secret_values(config), "") if line != unset).lstrip("\n") + "\n"


def _tables(section: Any, path: str) -> Iterator[str]:
    values = {field.name: getattr(section, field.name) for field in dataclasses.fields(section)}
    inner = {name: value for name, value in values.items() if dataclasses.is_dataclass(value)}
    plain = {name: value for name, value in values.items() if name not in inner and value is not None}
    sources = plain.pop("sources") if isinstance(section, TrainingConfig) else ()
    if "epochs" in plain:
        # The steps are yet to be counted.
        del plain["steps"]
    for name in DATASET_FIELDS if sources else ():
        # Beside a mixture, dataset = "stdlib" would read as a part of it.
        if plain[name] == keys()[f"{path}.{name}"].default:
            del plain[name]
    if plain:
        yield f"\n[{path}]"
        yield from (f"{name} = {value_text(value)}" for name, value in plain.items())
    for source in sources:
        yield from source_lines(source)
    for name, value in inner.items():
        yield from _tables(value, f"{path}.{name}" if path else name)
