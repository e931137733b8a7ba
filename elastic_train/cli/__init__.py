"""The ``elastic-train`` command line.

Only the config is imported here. A command imports the rest, above all torch, after checking its arguments, so that
help and errors appear at once.

- ``train_commands``: run, submit
- ``run_commands``: status, watch, dashboard, report, inject, drain
- ``plan_commands``: doctor, manifests, simulate, sweep
- ``model_commands``: export, generate
- ``config_flags``: a flag for every config key
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Sequence
from typing import Any

import click
from click.exceptions import NoArgsIsHelpError

from elastic_train import __version__
from elastic_train.cli import model_commands, plan_commands, run_commands, train_commands
from elastic_train.cli.config_flags import PROGRAM
from elastic_train.cli.train_commands import INTERRUPTED
from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.config.errors import nearest

WRONG_CONFIG = 2

_CONTEXT: dict[str, Any] = {
    "help_option_names": ["-h", "--help"],
    "token_normalize_func": lambda name: name.replace("-", "_"),
    "max_content_width": 110,
}


@click.group(
    context_settings=_CONTEXT,
    commands=[*train_commands.COMMANDS, *plan_commands.COMMANDS, *run_commands.COMMANDS, *model_commands.COMMANDS],
)
@click.version_option(__version__, prog_name=PROGRAM)
def cli() -> None:
    """Train one LLM on many machines, and keep training when some of them fail."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit. Wrong input gives one line on stderr and exit code 2."""
    try:
        code = cli.main(arguments, prog_name=PROGRAM, standalone_mode=False)
    except NoArgsIsHelpError as error:
        click.echo(error.format_message())
        code = WRONG_CONFIG
    except click.NoSuchOption as error:
        code = _refuse(f"{error.option_name} is not a known flag{_meant(error)}")
    except click.ClickException as error:
        code = _refuse(error.format_message())
    except (ConfigError, EnvironmentProblem) as error:
        code = _refuse(str(error))
    except OSError as error:
        if error.filename is None and error.errno != errno.ENOSPC:
            raise
        code = _refuse(f"{error.filename or 'standard output cannot be written'}: {error.strerror}")
    except (click.Abort, KeyboardInterrupt):
        code = INTERRUPTED
    sys.exit(code)


def _refuse(problem: str) -> int:
    click.echo(f"{PROGRAM}: {' '.join(problem.split())}", err=True)
    return WRONG_CONFIG


def _meant(error: click.NoSuchOption) -> str:
    command = error.ctx.command if error.ctx else cli
    known = [name for param in command.params if isinstance(param, click.Option) for name in param.opts]
    found = nearest(error.option_name.lstrip("-").replace("-", "_"), [name.lstrip("-") for name in known])
    return f", did you mean --{found}?" if found else f"; see {PROGRAM} {command.name} --help"
