"""Runs a command on the null device."""

from __future__ import annotations

import os
from typing import NoReturn

import click

from scripts.testbed.command_line import CONTEXT, main
from scripts.testbed.null_device.machine import NoNullDevice, environment


@click.command(context_settings=CONTEXT)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def null_device(command: tuple[str, ...]) -> NoReturn:
    """Run COMMAND, given after --, on a machine with eight H100s whose kernels do nothing."""
    try:
        os.execvpe(command[0], command, os.environ | environment())
    except (NoNullDevice, OSError) as reason:
        raise click.ClickException(str(reason)) from None


if __name__ == "__main__":
    main(null_device)
