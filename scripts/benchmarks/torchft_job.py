"""Start torchft as its README does: a Lighthouse, and a torchrun for each replica, which restarts it."""

from __future__ import annotations

import os
import subprocess

import click

from elastic_train.lighthouse.actor import load_native
from scripts.testbed.command_line import CONTEXT

_HOST = "127.0.0.1"
_JOIN_TIMEOUT_MS, _TICK_MS = 10_000, 100
"""As in torchft's README."""


@click.command(context_settings=CONTEXT)
@click.option("--replicas", required=True, type=click.IntRange(min=1))
@click.option("--heartbeat_timeout_ms", required=True, type=click.IntRange(min=1))
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
def torchft_job(replicas: int, heartbeat_timeout_ms: int, command: tuple[str, ...]) -> None:
    """Run COMMAND for each replica, with TORCHFT_LIGHTHOUSE and REPLICA_GROUP_ID set, until the first one ends."""
    lighthouse = load_native().LighthouseServer(
        bind=f"{_HOST}:0",
        min_replicas=1,
        join_timeout_ms=_JOIN_TIMEOUT_MS,
        quorum_tick_ms=_TICK_MS,
        heartbeat_timeout_ms=heartbeat_timeout_ms,
    )
    address = f"http://{_HOST}:{lighthouse.address().rpartition(':')[2]}"
    agents = [
        subprocess.Popen(command, env={**os.environ, "TORCHFT_LIGHTHOUSE": address, "REPLICA_GROUP_ID": str(slot)})
        for slot in range(replicas)
    ]
    os.wait()
    for agent in agents:
        agent.terminate()
    raise click.ClickException("a replica's torchrun has ended")


if __name__ == "__main__":
    torchft_job()
