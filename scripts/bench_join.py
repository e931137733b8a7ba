"""Measure how far a joiner's fetch overlaps with its build, in a real run over a limited link."""

from __future__ import annotations

import json
import os
import shlex
import signal
import tempfile
import time
from pathlib import Path

import click

from elastic_train.events import Record
from elastic_train.machine_limits import usable_memory
from scripts.testbed.command_line import CONTEXT, FLAGS, PASSED, main
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from scripts.testbed.namespaces import HostNetwork, NoNamespaces, command_in, host_network

_WAIT_S = 600.0
_STEPS = 2
"""Of an interval. They mostly sleep, as on a host with an accelerator."""
_LEAD_S = 3.0
"""From the last kill to the end of the donor's interval."""
_DONOR, _JOINER = 0, 1
_RUN = (
    *("--orchestrator.replicas", "2", "--training.steps", "1000000", "--diloco.sync_every", str(_STEPS)),
    *("--training.seq_len", "16", "--training.local_batch_size", "1", "--compile.enable", "true"),
    *("--model.dim", "1024", "--model.n_heads", "8", "--recovery.standby", "false"),
    *("--recovery.restarts_in_place", "10", "--recovery.backoff_initial_s", "0.1", "--recovery.backoff_max_s", "0.1"),
)
# The donor cannot commit alone, and without shared memory nothing is fetched beside the build.
_SERIAL = (
    *("--lighthouse.min_replicas", "2", "--peer_ckpt.shared_memory", "false"),
    *("--faults.at", f'["{_JOINER}.0@{_STEPS + 1}:kill"]'),
)
# After an exception the state on the host is not used.
_OVERLAPPED = ("--faults.at", f'["{_JOINER}.0@{_STEPS + 1}:exception"]')
_BYTES_OF_A_LAYER = 1.6e9
"""Of both replicas together."""


@click.command(context_settings=CONTEXT)
@click.option("--layers", default=9, show_default=True, type=click.IntRange(min=1), help="0.22 GB of state each.")
@click.option("--mbit", default=2000, show_default=True, type=click.IntRange(min=1), help="The joiner's link.")
@click.option(
    "--interval_s", default=48.0, show_default=True, type=click.FloatRange(min=1), help="Must hold two returns."
)
@FLAGS
def bench_join(layers: int, mbit: int, interval_s: float, flags: tuple[str, ...]) -> int:
    """Train a compiled model on two hosts under TLS, and let one replica fail four times. Print one JSON object.

    \b
    fetch_s    the fetch alone, up to a verified state in place
    build_s    the build alone: model, data, throw-away step and engine, with nothing to fetch
    return_s   from the start of the processes to a verified state in place; built_s: to the build's end; gb: fetched
      serial     without shared memory, so the fetch follows the build
      in_memory  the state is still on the host
      no_state   it is not
      overtaken  it is, but the donor commits during the build, after commit_s
    ratio      return_s to the longer of fetch_s and build_s

    The hosts are network namespaces, so it needs root. FLAGS go to the runs. Nothing else should use the machine.
    """
    if _BYTES_OF_A_LAYER * layers > usable_memory().available:
        raise click.UsageError(f"it takes {_BYTES_OF_A_LAYER * layers / 1e9:.0f} GB of free memory: lower --layers")
    try:
        with host_network(2) as network, tempfile.TemporaryDirectory() as folder:
            for host in range(2):
                network.slow_down(host, mbit)

            def launch(name: str, *own: str) -> LaunchedRun:
                words = [*_RUN, "--model.n_layers", str(layers), *own, *_scheduler(network), *flags]
                prefix = command_in(network.middle.name)
                return LaunchedRun("llama3_tiny.toml", Path(folder) / name, words, prefix=prefix)

            with launch("serial", *_SERIAL) as run:
                returns = {"serial": _return(run, 1)}
            with launch("overlapped", *_OVERLAPPED, "--debug.min_step_s", str(interval_s / _STEPS)) as run:
                returns |= _overlapped(run, interval_s)
    except NoNamespaces as error:
        raise click.ClickException(str(error)) from error
    fetch_s = round(returns["serial"]["return_s"] - returns["serial"]["built_s"], 2)
    build_s = returns["in_memory"]["built_s"]
    for figures in returns.values():
        figures["ratio"] = round(figures["return_s"] / max(fetch_s, build_s), 2)
    click.echo(json.dumps({"mbit": mbit, "fetch_s": fetch_s, "build_s": build_s, **returns}))
    return PASSED


def _scheduler(network: HostNetwork) -> tuple[str, ...]:
    # The donor's host keeps to one core, so that its training and sending do not take the build's.
    prefixes = [("taskset", "-c", str(max(os.sched_getaffinity(0)))), ()]
    cases = "".join(
        f'{host.host}) exec {shlex.join([*prefix, *command_in(host.name)])} sh -c "$1";; '
        for host, prefix in zip(network.hosts, prefixes, strict=True)
    )
    return (
        *("--scheduler.kind", "ssh", "--scheduler.hosts", json.dumps([host.host for host in network.hosts])),
        *("--scheduler.ssh_command", json.dumps(shlex.join(["sh", "-c", f"case $0 in {cases}esac"]))),
    )


def _overlapped(run: LaunchedRun, interval_s: float) -> dict[str, dict[str, float]]:
    no_state = _return(run, 1)
    # By the end of its first step it has published the state.
    run.wait_until(lambda: any(record["incarnation"] == 1 for record in run.metrics()), _WAIT_S)
    _kill(run)
    in_memory = _return(run, 2)
    left_s = _await(run, "sync_committed", replica=_DONOR)["t"] + interval_s - _LEAD_S - time.time()
    if in_memory["gb"] or left_s < _LEAD_S:
        raise click.ClickException(f"two returns took too long, raise --interval_s: {no_state}, {in_memory}")
    time.sleep(left_s)
    _kill(run)
    overtaken = _return(run, 3)
    commit = _await(run, "sync_committed", replica=_DONOR, outer_step=2)
    overtaken["commit_s"] = round(commit["t"] - _await(run, "procs_started", replica=_JOINER, incarnation=3)["t"], 2)
    if not overtaken["gb"]:
        raise click.ClickException("the donor has committed only after the build: lower --interval_s")
    return {"in_memory": in_memory, "no_state": no_state, "overtaken": overtaken}


def _return(run: LaunchedRun, incarnation: int) -> dict[str, float]:
    began, built, healed = (
        _await(run, name, replica=_JOINER, incarnation=incarnation)
        for name in ("procs_started", "heal_started", "heal_finished")
    )
    return {
        "built_s": round(built["t"] - began["t"], 2),
        "return_s": round(healed["t"] - began["t"], 2),
        "gb": round(healed["bytes"] / 1e9, 2),
    }


def _kill(run: LaunchedRun) -> None:
    """An injected kill would wait for the next inner step."""
    process = process_of_rank(run.events(), _JOINER, 0)
    assert process is not None
    os.kill(process[0], signal.SIGKILL)


def _await(run: LaunchedRun, name: str, **fields: int) -> Record:
    event = run.wait_for_event(name, _WAIT_S, lambda event: fields.items() <= event.items())
    click.echo(json.dumps(event), err=True)
    return event


if __name__ == "__main__":
    main(bench_join)
