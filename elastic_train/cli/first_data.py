"""The datasets of a first config: pairs ``--data`` with the flags that select a part, and checks each."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from elastic_train.config import ConfigError, EnvironmentProblem, SourceConfig
from elastic_train.config.path_keys import names_data
from elastic_train.config.toml_text import NOT_UTF8
from elastic_train.data.selection import Selection
from elastic_train.data.sources import STDLIB, check_dataset

SELECTING = ("column", "subset", "split", "files")
"""Each is a flag of init, and the end of a key training.dataset_*."""
_KEY = re.compile(rf'(?:training\.|(?<= ))dataset_(?P<flag>{"|".join(SELECTING)})\b(?: = "(?P<value>[^"]*)")?')


def chosen_sources(data: Sequence[str], selecting: Mapping[str, Sequence[str]]) -> list[SourceConfig]:
    """Return the different sources. A flag of ``selecting`` has one value for all datasets, or one for each.

    Raises:
        ConfigError: a name is empty or cannot be written.
    """
    if not all(data):
        raise ConfigError("--data is empty: name a file, a folder or a dataset on the hub")
    keys: list[dict[str, Any]] = [{"dataset": absolute(name)} for name in data]
    for flag, values in selecting.items():
        for source_keys, value in zip(keys, [*values] * len(data), strict=False):
            source_keys.update({f"dataset_{flag}": value} if value else {})
    refuse_unwritable(text for source_keys in keys for text in source_keys.values())
    return list(dict.fromkeys(SourceConfig(**source_keys) for source_keys in keys))


def refuse_unwritable(texts: Iterable[str]) -> None:
    """Raise ConfigError for a text that a config cannot hold."""
    for text in filter(NOT_UTF8.search, texts):
        raise ConfigError(f"{text!a} is not UTF-8, which a TOML file must be: rename it, or name a link to it")


def shared_flags(data: Sequence[str], selecting: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the flags that hold for several datasets with one value."""
    return [f"--{flag}" for flag, values in selecting.items() if len(set(values)) == 1 < len(set(data))]


def check_with_flags(source: SourceConfig, *, is_mixed: bool) -> None:
    """Raise EnvironmentProblem if a source cannot be trained on. The remedy names flags, as there is no file yet."""
    try:
        check_dataset(source.dataset, "", Selection.of(source))
    except EnvironmentProblem as problem:
        text, flags = _KEY.subn(_as_flag, str(problem))
        text = re.sub(r"\bset (--\w+ )(?!to )", r"give \1", text).replace("remove that key", "remove that flag")
        if flags and is_mixed:
            text += '. A flag that is given once holds for every --data: to differ, give it once for each, "" for none'
        raise EnvironmentProblem(text) from problem


def _as_flag(key: re.Match[str]) -> str:
    """Return a key, and its value if it has one, as they are typed in a shell."""
    return f"--{key['flag']}" + ("" if key["value"] is None else f" {shlex.quote(key['value'])}")


def absolute(name: str) -> str:
    """Return an existing path as an absolute one, so that the config works from any folder. Other names stay."""
    path = os.path.expanduser(name)
    return os.path.abspath(path) if names_data(path) and name != STDLIB else name
