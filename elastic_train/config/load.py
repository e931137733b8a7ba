"""From a file, flags and the environment to one checked config, or to one line that says what is wrong."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from elastic_train.config import aliases
from elastic_train.config.checks import check
from elastic_train.config.environment import read_environment
from elastic_train.config.errors import ConfigError
from elastic_train.config.keys import keys, sections
from elastic_train.config.layers import Layer, Setting, described, read_file, read_flags
from elastic_train.config.problem import Problem
from elastic_train.config.schema import RunConfig
from elastic_train.config.support import notes as notes_on_keys
from elastic_train.config.timeouts import Adapted, adapted
from elastic_train.config.toml_text import value_text

_SYNC_EVERY = "diloco.sync_every"


@dataclass(frozen=True)
class Loaded:
    """A config that a run can start with, and what a person should know about how it came to be."""

    config: RunConfig
    notes: tuple[str, ...]


def load_config(path: Path, overrides: Mapping[str, str], environ: Mapping[str, str]) -> Loaded:
    """Reads a config.

    Flags in `overrides` (key name to text) hold over the file, and torchft's variables in `environ` over
    both, as torchft itself would have it. Raises a ConfigError whose message is one line with all problems
    found.
    """
    file, flags, environment = read_file(path), read_flags(overrides), read_environment(environ)
    switch = flags.given.get(aliases.SWITCH) or file.given.get(aliases.SWITCH)
    fault_tolerance = switch is not None and switch.value is True
    file, notes = aliases.resolve(file, fault_tolerance=fault_tolerance)
    flags, flag_notes = aliases.resolve(flags, fault_tolerance=fault_tolerance)
    told = file.given | flags.given
    given = told | environment.given
    config, problems = _build(given)
    yielding = adapted(config, given) if config is not None else []
    if yielding:
        config, _ = _build(given | {change.key: Setting(change.value, change.key) for change in yielding})
    problems = [*file.problems, *flags.problems, *environment.problems, *_too_large(given), *problems]
    if config is not None:
        problems += [_placed(problem, given) for problem in check(config)]
    if config is None or problems:
        raise ConfigError("; ".join(" ".join(problem.split()) for problem in problems))
    if fault_tolerance and _SYNC_EVERY not in given:
        notes.append(
            f"fault_tolerance.sync_steps is not set, so {_SYNC_EVERY} = {config.diloco.sync_every} holds "
            "(torchtitan's default was 5)"
        )
    notes += [*flag_notes, *_environment_notes(environment, told), *map(_yielded, yielding), *notes_on_keys(config)]
    return Loaded(config, tuple(notes))


def _build(given: Mapping[str, Setting]) -> tuple[RunConfig | None, list[str]]:
    """The config of these values; or None, and which of them do not fit their keys."""
    built: dict[str, Any] = {}
    problems: list[str] = []
    # Inner sections come after the ones that hold them, and are needed first.
    for path, section in reversed(sections().items()):
        values = {key.field: given[key.path].value for key in section.keys if key.path in given}
        inner = {name.rpartition(".")[2]: built.pop(name) for name in _inside(path, built)}
        try:
            built[path] = section.schema(**values, **inner)
        except ValidationError as error:
            wrong = {detail["loc"][0] for detail in error.errors(include_url=False)}
            problems += [
                f"{given[key.path]} wants {key.wanted}, got {described(given[key.path].value)}"
                for key in reversed(section.keys)
                if key.field in wrong
            ]
    if problems:
        return None, problems[::-1]
    return RunConfig(**built), []


def _too_large(given: Mapping[str, Setting]) -> Iterator[str]:
    """Integers that TOML does not have, though Python does: they would overflow later."""
    for one in given.values():
        if isinstance(one.value, int) and not -(2**63) <= one.value < 2**63:
            yield f"{one} wants an integer of at most 64 bits, got {described(one.value)}"


def _inside(path: str, built: Mapping[str, Any]) -> list[str]:
    return [name for name in built if name.startswith(f"{path}.")]


def _placed(problem: Problem, given: Mapping[str, Setting]) -> str:
    """The problem after the file and line, the flag or the variable that gave the first key to blame."""
    source = next((given[key] for key in problem.keys if key in given), None)
    return f"{source.where or source.name}: {problem.text}" if source else problem.text


def _yielded(change: Adapted) -> str:
    default = value_text(keys()[change.key].default)
    return f"{change.key} = {value_text(change.value)}, and not its default {default}: {change.reason}"


def _environment_notes(environment: Layer, told: Mapping[str, Setting]) -> Iterator[str]:
    for key, source in environment.given.items():
        before = told[key].value if key in told else keys()[key].default
        yield (
            f"{source.name} in the environment sets {key} = {value_text(source.value)} "
            f"(the config has {value_text(before)})"
        )
