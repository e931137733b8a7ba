"""Measure how far a joiner's fetch overlaps with its build, in a real run over a limited link."""

from __future__ import annotations

import json
import os
import shlex
import signal
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import click

from elastic_train.events import Record
from elastic_train.machine_limits import usable_memory
from scripts.testbed.command_line import CONTEXT, FLAGS, PASSED, main
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.namespaces import HostNetwork, NoNamespaces, command_in, host_network

_WAIT_S = 600.0
_BEFORE_KILL_S = 3.0
"""Before a kill. Both replicas publish a snapshot and compute a step meanwhile. The rest of that step is sleep."""
_DONOR, _JOINER = 0, 1
_RUN = (
    *("--orchestrator.replicas", "2", "--training.steps", "1000000", "--diloco.sync_every", "1"),
    *("--training.seq_len", "16", "--training.local_batch_size", "1", "--compile.enable", "true"),
    *("--model.dim", "1024", "--model.n_heads", "8", "--recovery.standby", "false"),
    *("--recovery.same_error_limit", "100", "--recovery.restarts_in_place", "100"),
    *("--recovery.backoff_initial_s", "0.1", "--recovery.backoff_max_s", "0.1"),
)
# The donor cannot commit alone, and without shared memory nothing is fetched beside the build.
_SERIAL = (
    *("--lighthouse.min_replicas", "2", "--peer_ckpt.shared_memory", "false"),
    *("--faults.at", f'["{_JOINER}.0@2:kill"]'),
)
_BYTES_OF_A_LAYER = 1.6e9
"""Of both replicas together."""


@click.command(context_settings=CONTEXT)
@click.option("--layers", default=9, show_default=True, type=click.IntRange(min=1), help="0.22 GB of state each.")
@click.option("--mbit", default=2000, show_default=True, type=click.IntRange(min=1), help="The joiner's link.")
@click.option(
    "--interval_s", default=50.0, show_default=True, type=click.FloatRange(min=1), help="Must hold three returns."
)
@click.option("--rounds", default=5, show_default=True, type=click.IntRange(1, 30), help="Returns of each kind.")
@FLAGS
def bench_join(layers: int, mbit: int, interval_s: float, rounds: int, flags: tuple[str, ...]) -> int:
    """Train a compiled model on two hosts under TLS, and kill one replica again and again. Print one JSON object.

    \b
    fetch_s    the fetch alone, up to a verified state in place
    build_s    the build alone: model, data, throw-away step and engine, with nothing to fetch
    return_s   from the start of the processes to a verified state in place; built_s: to the build's end; gb: fetched
      serial     without shared memory, so the fetch follows the build; once
      in_memory  the state is still on the host
      no_state   it is not, and neither are its pages
      overtaken  it is, but the donor commits during the build, later in each round: after commits_s
    ratio      return_s to the longer of fetch_s and build_s; ratios: that of each round. The other figures are medians

    The hosts are network namespaces, so it needs root. FLAGS go to the runs. Nothing else should use the machine.
    """
    if _BYTES_OF_A_LAYER * layers > usable_memory().available:
        raise click.UsageError(f"it takes {_BYTES_OF_A_LAYER * layers / 1e9:.0f} GB of free memory: lower --layers")
    try:
        with host_network(2) as network, tempfile.TemporaryDirectory() as folder:
            for host in range(2):
                network.slow_down(host, mbit)

            def launch(name: str, *case_flags: str) -> LaunchedRun:
                words = [*_RUN, "--model.n_layers", str(layers), *case_flags, *_scheduler(network), *flags]
                prefix = command_in(network.middle.name)
                return LaunchedRun("llama3_tiny.toml", Path(folder) / name, words, prefix=prefix)

            with launch("serial", *_SERIAL) as run:
                returns = {"serial": [_measure_return(run, 1)]}
            with launch("overlapped", "--debug.min_step_s", str(interval_s)) as run:
                returns |= _measure_overlapped(run, interval_s, rounds)
    except NoNamespaces as error:
        raise click.ClickException(str(error)) from error
    medians: dict[str, dict[str, Any]] = {
        kind: {name: round(statistics.median(sample[name] for sample in samples), 2) for name in samples[0]}
        for kind, samples in returns.items()
    }
    fetch_s = round(medians["serial"]["return_s"] - medians["serial"]["built_s"], 2)
    build_s = medians["in_memory"]["built_s"]
    for kind, figures in medians.items():
        figures["ratio"] = round(figures["return_s"] / max(fetch_s, build_s), 2)
        figures["ratios"] = [round(sample["return_s"] / max(fetch_s, build_s), 2) for sample in returns[kind]]
    medians["overtaken"]["commits_s"] = [round(sample["commit_s"], 2) for sample in returns["overtaken"]]
    click.echo(json.dumps({"mbit": mbit, "fetch_s": fetch_s, "build_s": build_s, **medians}))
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


def _measure_overlapped(run: LaunchedRun, interval_s: float, rounds: int) -> dict[str, list[dict[str, float]]]:
    """Measure one return of each kind in each interval."""
    returns: dict[str, list[dict[str, float]]] = {"in_memory": [], "no_state": [], "overtaken": []}
    commit = _await(run, "sync_committed", replica=_DONOR)
    for number in range(rounds):
        for kind in ("no_state", "in_memory"):
            time.sleep(_BEFORE_KILL_S)
            returns[kind].append(_measure_return(run, _kill(run, with_memory=kind == "no_state")))
        lead_s = min(sample["built_s"] for sample in returns["in_memory"]) * (number + 0.5) / rounds
        left_s = commit["t"] + interval_s - lead_s - time.time()
        if returns["in_memory"][-1]["gb"] or left_s < _BEFORE_KILL_S:
            raise click.ClickException(f"the returns took too long, raise --interval_s: {returns}")
        time.sleep(left_s)
        incarnation = _kill(run, with_memory=False)
        overtaken = _measure_return(run, incarnation)
        if _await(run, "heal_finished", replica=_JOINER, incarnation=incarnation)["outer_step"] == commit["outer_step"]:
            raise click.ClickException("the donor has committed only after the build: raise --layers")
        commit = _await(run, "sync_committed", replica=_DONOR, outer_step=commit["outer_step"] + 1)
        began = _await(run, "procs_started", replica=_JOINER, incarnation=incarnation)
        returns["overtaken"].append(overtaken | {"commit_s": commit["t"] - began["t"]})
    return returns


def _measure_return(run: LaunchedRun, incarnation: int) -> dict[str, float]:
    began, built, healed = (
        _await(run, name, replica=_JOINER, incarnation=incarnation)
        for name in ("procs_started", "heal_started", "heal_finished")
    )
    return {
        "built_s": round(built["t"] - began["t"], 2),
        "return_s": round(healed["t"] - began["t"], 2),
        "gb": round(healed["bytes"] / 1e9, 2),
    }


def _kill(run: LaunchedRun, *, with_memory: bool) -> int:
    """Kill the joiner, and return its next incarnation. An injected kill would wait for the next inner step."""
    started = [event for event in run.events() if event["event"] == "procs_started" and event["replica"] == _JOINER]
    (pid,) = started[-1]["pids"]
    if with_memory:
        os.kill(pid, signal.SIGSTOP)
        files = [file for file in Path(f"/proc/{pid}/fd").iterdir() if str(file.readlink()).startswith("/memfd:")]
        os.truncate(max(files, key=os.path.getsize), 0)
    os.kill(pid, signal.SIGKILL)
    return int(started[-1]["incarnation"]) + 1


def _await(run: LaunchedRun, name: str, **fields: int) -> Record:
    event = run.wait_for_event(name, _WAIT_S, lambda event: fields.items() <= event.items())
    click.echo(json.dumps(event), err=True)
    return event


if __name__ == "__main__":
    main(bench_join)
