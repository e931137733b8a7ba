"""docs/commands.md: usage, help and flags of each command, from its click definition."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator

import click

from elastic_train.cli import SECTIONS, WRONG_CONFIG, cli
from elastic_train.cli.config_flags import ConfigCommand, ConfigOption
from elastic_train.cli.path_arguments import examples
from elastic_train.cli.suggestions import PROGRAM
from elastic_train.orchestrator.run_end import RunResult
from scripts.reference.markdown import code, document, escaped, joined, paragraph, table

_CONFIG_FLAGS = """\
A command with `--section.key VALUE` in its usage takes every [config key](configuration.md) as a flag, and its
`--help-all` lists them. The value is TOML, or a bare word for a string. A boolean without a value is true, and
`--checkpoint.no-enable` is false. In all flags `-` is the same as `_`, and if a flag is given twice, its last value
counts, with a note. Only a repeatable flag collects all its values."""

_EXIT_CODES = {
    RunResult(status="succeeded").exit_code: "The command succeeded; `run` trained to the last step.",
    RunResult(status="failed").exit_code: "Training failed, and the last line has the cause. For other commands, see "
    "their sections.",
    WRONG_CONFIG: "The arguments, the config or the machine are unusable, or the command needs a live run and reaches "
    "none. A line for each problem gives the remedy.",
    RunResult(status="interrupted").exit_code: "The command was interrupted. After Ctrl-C, SIGTERM, `stop` or a closed "
    "terminal, `run` has written the last committed state, if there is one.",
}

_VERBATIM = "\b\n"
"""Begins a paragraph whose lines click does not wrap."""
_DEFAULT_IN_HELP = re.compile(r"\[default: (.*)\]$")
_SHOWS_KEYS = "help_all"


def page() -> str:
    listed = {name: cli.commands[name] for names in SECTIONS.values() for name in names}
    return document(
        "Commands",
        table(("to", "use"), ((title.lower(), ", ".join(map(_link, names))) for title, names in SECTIONS.items())),
        paragraph(f"CONFIG is a TOML file, or the name of an example in `configs/`: {code(*examples())}."),
        _CONFIG_FLAGS,
        *(block for name, command in listed.items() for block in command_blocks(name, command)),
        "## Exit codes",
        table(("code", "meaning"), ((str(number), meaning) for number, meaning in _EXIT_CODES.items())),
    )


def command_blocks(name: str, command: click.Command) -> Iterator[str]:
    """Yield the section of one command."""
    context = click.Context(command)
    usage = [PROGRAM, name, *command.collect_usage_pieces(context)]
    if isinstance(command, ConfigCommand):
        usage.append("[--section.key VALUE]...")
    yield f"## {name}"
    yield f"    {' '.join(usage)}"
    for text in inspect.cleandoc(command.help or "").split("\n\n"):
        is_verbatim = text.startswith(_VERBATIM)
        yield textwrap.indent(text.removeprefix(_VERBATIM), "    ") if is_verbatim else paragraph(escaped(text))
    if options := _own_options(command):
        yield table(("flag", "meaning"), ((_flags(option, context), _meaning(option, context)) for option in options))


def _link(name: str) -> str:
    return f"[{code(name)}](#{name})"


def _own_options(command: click.Command) -> list[click.Option]:
    """Return the visible options of a command, without those that all commands with a config share."""
    return [
        option
        for option in command.params
        if isinstance(option, click.Option)
        and not (option.hidden or isinstance(option, ConfigOption) or option.name == _SHOWS_KEYS)
    ]


def _flags(option: click.Option, context: click.Context) -> str:
    if option.is_flag:
        return code(*option.opts)
    value = "CHOICE" if _choices(option) else option.make_metavar(context).removesuffix(" RANGE")
    return code(*(f"{flag} {value}" for flag in option.opts))


def _choices(option: click.Option) -> tuple[str, ...]:
    """Return the values that --help lists for an option."""
    return tuple(option.type.choices) if isinstance(option.type, click.Choice) and not option.metavar else ()


def _meaning(option: click.Option, context: click.Context) -> str:
    text, *described = _DEFAULT_IN_HELP.split(escaped(option.help or ""))
    default = described[0] if described else option.get_help_extra(context).get("default")
    choices = _choices(option)
    return joined(
        text.strip(),
        f"Choices: {code(*choices)}." if choices else "",
        "Repeatable." if option.multiple else "",
        "Required." if option.required else "",
        f"Default: {default}." if default else "",
    )
