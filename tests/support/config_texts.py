"""Loads a config from its text, as run.toml in the current folder. Use it with the fixture `in_tmp_path`."""

from pathlib import Path

import pytest

from elastic_train.config import ConfigError, Loaded, load_config


def load(text: str = "", flags: dict[str, str] | None = None) -> Loaded:
    Path("run.toml").write_text(text, encoding="utf-8")
    return load_config(Path("run.toml"), flags or {}, {})


def refusal(text: str = "", flags: dict[str, str] | None = None) -> str:
    with pytest.raises(ConfigError) as caught:
        load(text, flags)
    return str(caught.value)
