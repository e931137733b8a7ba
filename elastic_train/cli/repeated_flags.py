"""Refuses a flag that is given twice with different values. click would drop the first in silence."""

from __future__ import annotations

import copy
import shlex
from collections.abc import Iterator, Sequence

import click

from elastic_train.cli.config_flags import ConfigCommand, ConfigOption, with_boolean_values
from elastic_train.config import ConfigError
from elastic_train.config.keys import ENVIRONMENT, value_text
from elastic_train.config.load import flag_value
from elastic_train.config.mixture import SOURCES


def refuse_repeated(command: click.Command, args: Sequence[str], parent: click.Context) -> None:
    """Raise ConfigError with a line for each flag of the command that has several values, unless they add up."""
    ctx = click.Context(command, parent=parent, info_name=command.name)
    if problems := list(_problems(ctx, _all_values(ctx, args))):
        raise ConfigError("\n".join(problems))


def _all_values(ctx: click.Context, args: Sequence[str]) -> dict[str, list[str]]:
    """Return every value of each option. click's own parser knows the spellings, and which words are values."""
    params = [copy.copy(param) for param in ctx.command.get_params(ctx)]
    for param in params:
        param.multiple = isinstance(param, click.Option)
    parser = click.Command(ctx.command.name, params=params, add_help_option=False).make_parser(ctx)
    try:
        return parser.parse_args(list(with_boolean_values(args) if isinstance(ctx.command, ConfigCommand) else args))[0]
    except click.UsageError:
        # The command finds it too, and has better words for it.
        return {}


def _problems(ctx: click.Context, values: dict[str, list[str]]) -> Iterator[str]:
    for option in ctx.command.params:
        if not isinstance(option, click.Option) or option.multiple or option.is_flag:
            continue
        texts = values.get(str(option.name), [])
        if len(texts) < 2:
            continue
        meanings = [_meaning(option, text, ctx) for text in texts]
        different = [text for index, text in enumerate(texts) if meanings.index(meanings[index]) == index]
        if len(different) > 1:
            *others, last = map(shlex.quote, different)
            times = "twice" if len(texts) == 2 else f"{len(texts)} times"
            remedy = _remedy(option, different, str(ctx.command.name))
            quoted = "" if option.opts[0] == f"--{ENVIRONMENT}" else f", as {', '.join(others)} and {last}"
            yield f"{option.opts[0]} is given {times}{quoted}: {remedy}"


def _meaning(option: click.Option, text: str, ctx: click.Context) -> object:
    """Return the value, so that 1e-3 equals 0.001 and a folder equals its other spellings."""
    if isinstance(option, ConfigOption):
        return flag_value(text, option.key)
    return option.type.convert(text, option, ctx)


def _remedy(option: click.Option, texts: Sequence[str], command: str) -> str:
    if not isinstance(option, ConfigOption):
        return "give it once"
    if command == "sweep":
        return f"to try each, write {option.opts[0]} {shlex.quote(','.join(texts))}"
    if option.key.path == "training.dataset":
        mixture = [{"dataset": flag_value(text, option.key), "weight": 1} for text in texts]
        return f"give it once, or train on a mixture with --{SOURCES} {shlex.quote(value_text(mixture))}"
    return "give it once, with all values in one array" if isinstance(option.key.default, tuple) else "give it once"
