"""Finds and imports the functions that a config names."""

from __future__ import annotations

import pkgutil
import socket
from collections.abc import Callable
from typing import Any

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.keys import value_of
from elastic_train.config.section import is_function

_KEYS = ("model.name", "training.loss", "optimizer.name")


def functions_of(config: RunConfig) -> dict[str, str]:
    """Return the functions that a config names, by key. Nothing is imported."""
    return {key: name for key in _KEYS if is_function(name := value_of(config, key))}


def import_function(key: str, name: str) -> Callable[..., Any]:
    """Import the function that a key names.

    Raises:
        ConfigError: this machine lacks it, or a module that it imports.
    """
    module, _, attribute = name.partition(":")
    if module == "__main__":
        raise ConfigError(f'{key} = "{name}" is in a script or notebook, which no rank runs: put it into a module')
    try:
        function: Any = pkgutil.resolve_name(module + ":")
    except ModuleNotFoundError as error:
        is_own = f"{module}.".startswith(f"{error.name}.")
        remedy = "start in the folder that has it, add that to PYTHONPATH, or install it" if is_own else "install it"
        remedy = "leave out the .py" if is_own and module.endswith(".py") else remedy
        raise ConfigError(
            f'{key} = "{name}" needs the module {error.name}, which the host {socket.gethostname()} lacks: {remedy}'
        ) from error
    place = getattr(function, "__file__", None) or module
    for part in attribute.split("."):
        function = getattr(function, part, None)
    if not callable(function):
        raise ConfigError(f'{key} = "{name}": {place} has no function {attribute}')
    result: Callable[..., Any] = function
    return result
