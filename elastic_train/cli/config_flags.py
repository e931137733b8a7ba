"""A flag for every config key. Flags override the config file."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

import click

from elastic_train.config import ConfigError, Loaded, RunConfig, load_config
from elastic_train.config.key_conditions import notes_on_cpu, remark
from elastic_train.config.keys import Key, keys, sections, value_text
from elastic_train.config.torchtitan_names import answer

PROGRAM = "elastic-train"
FOLDER = click.Path(path_type=Path)


class ConfigValue(click.ParamType[str]):
    """The text of a TOML value. ``load_config`` parses and checks it."""

    name = "value"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if value.startswith("--"):
            self.fail(f"a value is missing before {value}", param, ctx)
        return value


class ConfigOption(click.Option):
    """One key of the config as a flag."""

    def __init__(self, key: Key) -> None:
        default = "not set" if key.default is None else value_text(key.default)
        sentences = (key.doc, remark(key.path), f"{key.wanted[0].upper()}{key.wanted[1:]}.", f"[default: {default}]")
        super().__init__(
            [f"--{key.path}", key.path.replace(".", "__")],
            type=ConfigValue(),
            metavar="VALUE",
            help=" ".join(filter(None, sentences)),
        )
        self.key = key


class ConfigCommand(click.Command):
    """A command whose flags are all the keys of the config, in the help by section."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse as click does. For a flag of another torchtitan release, raise an error with its name here."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if known := answer(error.option_name.lstrip("-").replace("-", "_")):
                raise ConfigError(f"{error.option_name}: {known}") from error
            raise

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        flags = [option for option in options if isinstance(option, ConfigOption)]
        with formatter.section("Options"):
            formatter.write_dl(_records([option for option in options if option not in flags], ctx))
        for section in sections().values():
            records = _records([flag for flag in flags if flag.key.section == section.path], ctx)
            if records:
                about = " ".join(filter(None, (section.doc, remark(section.path)))).rstrip(".")
                with formatter.section(f"[{section.path}] {about}"):
                    formatter.write_dl(records)


def load(config: Path, flags: Mapping[str, str | None]) -> Loaded:
    """Load a config file with the flags applied, and add the notes for this machine's device.

    Raises:
        ConfigError: it is wrong.
    """
    loaded = load_config(config, given(flags), os.environ)
    return replace(loaded, notes=(*loaded.notes, *notes_on_cpu(loaded.config))) if _on_cpu(loaded.config) else loaded


def _on_cpu(config: RunConfig) -> bool:
    """Return whether the run is known to train on a CPU. The devices of other hosts are unknown here."""
    from elastic_train.orchestrator import visible_devices

    return config.scheduler.kind in ("local", "process") and not visible_devices.find(os.environ).ids


def given(flags: Mapping[str, str | None]) -> dict[str, str]:
    """The text of the flags that were given, by key."""
    return {key: text for key in keys() if (text := flags[key.replace(".", "__")]) is not None}


def _records(params: Iterable[click.Parameter], ctx: click.Context) -> list[tuple[str, str]]:
    return [record for param in params if (record := param.get_help_record(ctx)) is not None]


FLAGS = tuple(ConfigOption(key) for key in keys().values())
