"""Measure what TLS between hosts costs: the start of a host, the transfer of a state, and a sync."""

from __future__ import annotations

import json
import shlex
import statistics
import tempfile
from collections import defaultdict
from pathlib import Path

import click

from scripts.testbed.command_line import CONTEXT, FLAGS, PASSED, main
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.namespaces import HostNetwork, NoNamespaces, command_in, host_network

_WAIT_S = 600.0
_KILLS = 3
_RUN = (
    *("--model.flavor", "debugmodel", "--orchestrator.replicas", "2", "--training.steps", "1000000"),
    *("--diloco.sync_every", "4", "--debug.min_step_s", "0.4", "--training.seq_len", "16"),
    *("--recovery.standby", "false", "--peer_ckpt.shared_memory", "false"),
)


@click.command(context_settings=CONTEXT)
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(min=1), help="Runs of each kind, in turn.")
@FLAGS
def bench_tls(rounds: int, flags: tuple[str, ...]) -> int:
    """Train on two hosts with orchestrator.tls on and off. Print one JSON object with medians and their ratios.

    \b
    host_start_s    from the request for a host to its listening worker
    transfer_s      a killed replica's fetch of its state, of state_mb
    sync_s          quorum and averaging, on the replica that came last

    The hosts are network namespaces, so it needs root. FLAGS go to the runs. Nothing else should use the machine.
    """
    samples: dict[str, dict[str, list[float]]] = {"on": defaultdict(list), "off": defaultdict(list)}
    try:
        with host_network(2) as network:
            for _ in range(rounds):
                for arm, by_name in samples.items():
                    _measure(network, (*flags, "--orchestrator.tls", str(arm == "on").lower()), by_name)
    except NoNamespaces as error:
        raise click.ClickException(str(error)) from error
    figures = {
        arm: {name: statistics.median(values) for name, values in by_name.items()} for arm, by_name in samples.items()
    }
    figures["ratio"] = {
        name: value / figures["off"][name] for name, value in figures["on"].items() if name[-2:] == "_s"
    }
    click.echo(
        json.dumps({arm: {name: round(x, 3) for name, x in by_name.items()} for arm, by_name in figures.items()})
    )
    return PASSED


def _measure(network: HostNetwork, flags: tuple[str, ...], samples: dict[str, list[float]]) -> None:
    # A login by ssh would add the same time to both arms.
    cases = "".join(f'{host.host}) exec {shlex.join(command_in(host.name))} sh -c "$1";; ' for host in network.hosts)
    scheduler = (
        *("--scheduler.kind", "ssh", "--scheduler.hosts", json.dumps([host.host for host in network.hosts])),
        *("--scheduler.ssh_command", json.dumps(shlex.join(["sh", "-c", f"case $0 in {cases}esac"]))),
    )
    words, prefix = [*_RUN, *scheduler, *flags], command_in(network.middle.name)
    with (
        tempfile.TemporaryDirectory() as folder,
        LaunchedRun("llama3_tiny.toml", Path(folder) / "run", words, prefix=prefix) as run,
    ):
        for incarnation in range(_KILLS + 1):
            if incarnation:
                run.command("inject", "--replica", "1", "--rank", "0", "--kind", "kill").check_returncode()
            expected = {"event": "sync_committed", "replica": 1, "incarnation": incarnation}.items()
            run.wait_until(
                lambda expected=expected: sum(expected <= event.items() for event in run.events()) >= 3, _WAIT_S
            )
        events = run.events()
    requested, syncs = dict[int, float](), defaultdict(list)
    for event in events:
        match event["event"]:
            case "allocation_requested":
                requested[event["replica"]] = event["t"]
            case "allocation_granted":
                samples["host_start_s"].append(event["t"] - requested[event["replica"]])
            case "heal_finished":
                samples["transfer_s"].append(event["duration_s"])
                samples["state_mb"].append(event["bytes"] / 1e6)
            case "sync_committed" if len(event["participants"]) == 2:
                syncs[event["outer_step"]].append(event["wait_s"] + event["reduce_s"])
    samples["sync_s"] += map(min, syncs.values())


if __name__ == "__main__":
    main(bench_tls)
