"""Runs a command on the simulated device."""

from __future__ import annotations

import signal
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import click

from scripts.testbed.command_line import CONTEXT, FAILED, main
from scripts.testbed.simulated_device.machine import NoSimulatedDevice, SimulatedMachine
from scripts.testbed.simulated_device.settings import Settings


@click.command(context_settings=CONTEXT)
@click.option("--devices", type=click.IntRange(1, 16), default=Settings.devices, show_default=True, help="How many.")
@click.option("--rocm", is_flag=True, help="Let torch appear as a build for ROCm.")
@click.option("--nccl2/--no_nccl2", default=True, help="Whether torch has the reconfigurable backend of version 2.14.")
@click.option("--memory_mb", type=click.IntRange(1), default=Settings.memory >> 20, help="MiB for each process.")
@click.option("--trace", is_flag=True, help="Let torch.compile trace.")
@click.option("--cpu", multiple=True, metavar="ID[:NAME=VALUE]", help="The rank with this device trains on the CPU.")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def simulated_device(command: tuple[str, ...], memory_mb: int, cpu: tuple[str, ...], **settings: Any) -> int:
    """Run COMMAND, given after --, on a machine with simulated accelerators.

    The exit code is the command's, or 1 if the device has reported a race or a stray context.
    """
    cpus: dict[str, dict[str, str]] = {}
    for device, _, variable in (option.partition(":") for option in cpu):
        name, _, value = variable.partition("=")
        cpus.setdefault(device, {}).update({name: value} if name else {})
    with tempfile.TemporaryDirectory() as folder:
        try:
            machine = SimulatedMachine(
                Path(folder) / "reports", Settings(memory=memory_mb << 20, cpus=cpus, **settings)
            )
        except NoSimulatedDevice as reason:
            raise click.ClickException(str(reason)) from None
        with subprocess.Popen([*machine.prefix, *command]) as process:
            # A terminal sends Ctrl-C to the command too, and a run takes a second one for an order to kill.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        reports = machine.take_reports()
    if reports:
        click.echo("\n".join(["The simulated device has reported:", *reports]), err=True)
    code = process.returncode if process.returncode >= 0 else 128 - process.returncode
    return code or (FAILED if reports else 0)


if __name__ == "__main__":
    main(simulated_device)
