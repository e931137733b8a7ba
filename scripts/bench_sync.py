"""Measure an outer sync's seconds and bytes by model size, compression and replica count."""

from __future__ import annotations

import json
import os
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click
from rich.table import Table

from elastic_train.machine_limits import usable_cores, usable_memory
from elastic_train.tools.planning.traffic import Rates, sync_seconds
from scripts.testbed.command_line import CONTEXT, FAILED, JSON, PASSED, main, show_table

if TYPE_CHECKING:
    from scripts.benchmarks.sync_replica import Replicas, SyncSetup, TimedSync

MIB = 1 << 20

_FLAT_MIB = 4
_LONG_NUMEL = 200_000
_LONG_BUCKET_BYTES = _LONG_NUMEL
_LONG_FIRST = 200
_MARGIN_BYTES = 1 << 30


@click.command(context_settings=CONTEXT)
@click.option(
    "--millions",
    multiple=True,
    default=(10.0, 50.0, 200.0),
    show_default=True,
    type=click.FloatRange(min=0.001),
    metavar="N",
    help="Million parameters; repeat for several sizes.",
)
@click.option(
    "--replicas",
    multiple=True,
    default=(2, 3),
    show_default=True,
    type=click.IntRange(min=2),
    metavar="N",
    help="Replica count; repeat for several counts.",
)
@click.option(
    "--rounds", default=3, show_default=True, type=click.IntRange(min=1), metavar="N", help="Measured syncs of each."
)
@click.option("--bucket_mb", default=32, show_default=True, type=click.IntRange(min=1), help="As diloco.bucket_mb.")
@click.option(
    "--long_syncs",
    default=1000,
    show_default=True,
    type=click.IntRange(min=0),
    metavar="N",
    help=f"Syncs over which memory must not grow, of a small model; more than {_LONG_FIRST}, or 0 for none.",
)
@click.option("--only_long", is_flag=True, help="Run only the memory check of --long_syncs.")
@click.option(
    "--connection_mbit",
    default=1000,
    show_default=True,
    type=click.IntRange(min=0, max=16_000),
    metavar="N",
    help="The limit of each connection, when one is compared with four; 0 leaves that out.",
)
@JSON
def bench_sync(
    millions: tuple[float, ...],
    replicas: tuple[int, ...],
    rounds: int,
    bucket_mb: int,
    long_syncs: int,
    only_long: bool,
    connection_mbit: int,
    as_json: bool,
) -> int:
    """Measure the data part of outer syncs: pseudo-gradient, exchange, outer step, hash, new parameters. Each replica
    is one process with one thread; they exchange over gloo on the loopback device. Within a case the compressions
    take turns sync by sync, so that background load affects all alike.

    \b
    seconds         median over the rounds of the slowest replica
    bytes           sent by one replica in one sync
    seconds_ratio   both divided by those without compression
    bytes_ratio
    rates           processor nanoseconds a parameter of each stage alone (stages_ns of the middle case with two
                    replicas); the dry run estimates with such rates
    estimate_ratio  that estimate, with these rates, divided by seconds
    relative_error  of the mean of all pseudo-gradients (normal noise, tokens as weights), against float64, in a first
                    sync, where no error of an earlier one is fed back
    growth_mib      how much a process's peak memory grew after a round of warm-up; the long
                    case: how much the memory held grew from sync 200 to the last. Up to a bucket, it is what
                    glibc keeps of gloo's buffers; MALLOC_MMAP_THRESHOLD_=131072 in the environment forbids that,
                    at some cost in time

    Nothing else should use the machine meanwhile. A case for which there is not enough memory is not measured.

    With --json the last line has: cases (each with millions, replicas, methods, growth_mib), long (null if left out),
    rounds, bucket_mb, cores, load (of the machine before, 1 minute), failed (why the figures cannot be trusted, empty
    if they can), rates.
    connections_ratio is a sync of the smallest model over four limited connections against one.
    It ends with three figures of the largest case with two replicas: ratio (a sync without compression against plain
    sockets that carry its bytes each way at once, plain_s of the case), int8_ratio (against none) and torchft_ratio
    (against torchft's DiLoCo, torchft_s of the case, which runs right after it in processes of its own).

    Exit code 0: measured; 1: a case failed, or memory grew; 2: wrong use; 130: interrupted.
    """
    if 0 < long_syncs <= _LONG_FIRST or (only_long and not long_syncs):
        raise click.UsageError(f"--long_syncs must be more than {_LONG_FIRST}")
    # torchft reads it on import, and would log every quorum.
    os.environ.setdefault("RUST_LOG", "error")
    from scripts.benchmarks.sync_replica import ReplicaFailed

    figures: dict[str, Any] = {
        "cases": [],
        "long": None,
        "rounds": rounds,
        "bucket_mb": bucket_mb,
        "cores": usable_cores(),
        "load": round(os.getloadavg()[0], 2),
        "failed": [],
    }
    for size, count in [] if only_long else [(size, count) for size in millions for count in replicas]:
        name = f"{size:g} M parameters, {count} replicas"
        click.echo(name, err=True)
        try:
            case = measure(round(size * 1e6), count, rounds, bucket_mb * MIB)
            figures["cases"].append({"millions": size, "replicas": count, **case})
            figures["failed"] += grown(name, case["growth_mib"], bucket_mb * MIB)
        except (ReplicaFailed, MemoryError) as error:
            figures["failed"].append(f"{name}: {error}")
    if long_syncs:
        count = max(replicas)
        name = f"{long_syncs} syncs of {_LONG_NUMEL / 1e6:g} M parameters, {count} replicas"
        click.echo(name, err=True)
        try:
            figures["long"] = {"syncs": long_syncs, "replicas": count, **measure_long_run(count, long_syncs)}
            figures["failed"] += grown(name, figures["long"]["growth_mib"], _LONG_BUCKET_BYTES)
        except (ReplicaFailed, MemoryError) as error:
            figures["failed"].append(f"{name}: {error}")
    figures["connections_ratio"] = None
    if connection_mbit and not only_long:
        try:
            figures["connections_ratio"] = connections_ratio(
                round(min(millions) * 1e6), rounds, bucket_mb * MIB, connection_mbit
            )
        except (ReplicaFailed, MemoryError) as error:
            figures["failed"].append(f"limited connections: {error}")
    figures["rates"] = None
    if pairs := [case for case in figures["cases"] if case["replicas"] == 2]:
        rates = rates_of(pairs[len(pairs) // 2]["stages_ns"])
        figures["rates"] = asdict(rates)
        predict(figures["cases"], rates, figures["cores"])
    figures |= headline(figures["cases"])
    if as_json:
        click.echo(json.dumps(figures))
    else:
        _show(figures)
    return FAILED if figures["failed"] else PASSED


def measure(numel: int, count: int, rounds: int, bucket_bytes: int) -> dict[str, Any]:
    """One case: every compression by turns, with the same ``count`` replicas of ``numel`` parameters.

    Raises:
        ReplicaFailed: a replica failed.
        MemoryError: not enough free memory.
    """
    from scripts.benchmarks.sync_replica import METHODS, SyncSetup

    with _start_replicas(count, numel, bucket_bytes) as replicas:
        errors = {method: replicas.check(method) for method in METHODS}
        warm = [replicas.sync(method) for method in METHODS]
        syncs: dict[str, list[Sequence[TimedSync]]] = {method: [] for method in METHODS}
        plain_s, stages = [], []
        for turn in range(rounds):
            plain_s.append(replicas.plain_s())
            stages += replicas.stages()
            for method in in_turn(METHODS, turn):
                syncs[method].append(replicas.sync(method))
    with _start_replicas(count, numel, bucket_bytes, SyncSetup(by_torchft=True)) as replicas:
        torchft_s = [replicas.torchft_s() for _ in range(rounds + 1)][1:]
    measured = [sync for method in METHODS for sync in syncs[method]]
    return {
        "plain_s": statistics.median(plain_s),
        "torchft_s": statistics.median(torchft_s),
        "stages_ns": {stage: round(statistics.median(timings[stage] for timings in stages), 2) for stage in stages[0]},
        "methods": compare({method: method_figures(syncs[method], errors[method]) for method in METHODS}),
        "growth_mib": growth([[s.peak_rss for s in sync] for sync in (*warm, *measured)], since=len(warm) - 1),
    }


def connections_ratio(numel: int, rounds: int, bucket_bytes: int, mbit: int) -> float:
    """Return the time of two replicas' sync over four connections against one, if each carries at most ``mbit``."""
    from scripts.benchmarks.sync_replica import SyncSetup

    seconds = []
    for connections in (1, 4):
        with _start_replicas(
            2, numel, bucket_bytes, SyncSetup(connections=connections, connection_mbit=mbit)
        ) as replicas:
            syncs = [replicas.sync("none") for _ in range(rounds + 1)][1:]
        seconds.append(statistics.median(max(sync.seconds for sync in round_syncs) for round_syncs in syncs))
    return round(seconds[1] / seconds[0], 2)


def rates_of(stages_ns: Mapping[str, float]) -> Rates:
    """Return the dry run's rates. A codec's is what it adds to the first and the last stage."""
    from scripts.benchmarks.sync_replica import METHODS

    work = {method: stages_ns[f"fill {method}"] + stages_ns[f"step {method}"] for method in METHODS}
    return Rates(
        pseudo_gradient=stages_ns["fill none"],
        gloo=stages_ns["exchange none"],
        codecs={method: round(max(work[method] - work["none"], 0.0), 2) for method in METHODS},
        outer_step=stages_ns["step none"],
        new_parameters=stages_ns["new_parameters"],
    )


def predict(cases: Sequence[Mapping[str, Any]], rates: Rates, cores: int) -> None:
    """Add to each method the ratio of the dry run's estimate to the measured time."""
    for case in cases:
        numel, count = round(case["millions"] * 1e6), case["replicas"]
        for method, result in case["methods"].items():
            estimate_s = sync_seconds(
                numel, replicas=count, compression=method, cores=min(1, cores / count), rates=rates
            )
            result["estimate_ratio"] = round(estimate_s / result["seconds"], 2)


def headline(cases: Sequence[Mapping[str, Any]]) -> dict[str, float | None]:
    """Return the ratios of the largest case with two replicas; None without one."""
    case = max((case for case in cases if case["replicas"] == 2), key=lambda case: case["millions"], default=None)
    if case is None:
        return {"ratio": None, "int8_ratio": None, "torchft_ratio": None}
    methods = case["methods"]
    return {
        "ratio": round(methods["none"]["seconds"] / case["plain_s"], 2),
        "int8_ratio": methods["int8"]["seconds_ratio"],
        "torchft_ratio": round(methods["none"]["seconds"] / case["torchft_s"], 2),
    }


def measure_long_run(count: int, syncs: int) -> dict[str, Any]:
    """Very many syncs of a small model by the same processes, the compressions by turns.

    Raises:
        ReplicaFailed: a replica failed.
        MemoryError: not enough free memory.
    """
    from scripts.benchmarks.sync_replica import METHODS

    with _start_replicas(count, _LONG_NUMEL, _LONG_BUCKET_BYTES) as replicas:
        rss = [[s.rss for s in replicas.sync(METHODS[turn % len(METHODS)])] for turn in range(syncs)]
    return {
        "rss_first_mib": round(max(rss[_LONG_FIRST - 1]) / MIB, 1),
        "rss_last_mib": round(max(rss[-1]) / MIB, 1),
        "growth_mib": growth([rss[_LONG_FIRST - 1], rss[-1]], since=0),
    }


def in_turn(methods: Sequence[str], turn: int) -> list[str]:
    """Return the methods in one round's order. The first one rotates."""
    first = turn % len(methods)
    return [*methods[first:], *methods[:first]]


def method_figures(rounds: Sequence[Sequence[TimedSync]], error: float) -> dict[str, Any]:
    """Compute one compression's figures from every replica's timings in each round."""
    return {
        "seconds": round(statistics.median(max(sync.seconds for sync in round_syncs) for round_syncs in rounds), 4),
        "bytes": max(sync.bytes for round_syncs in rounds for sync in round_syncs),
        "relative_error": float(f"{error:.3g}"),
    }


def compare(methods: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """The same figures, with the ratios of seconds and bytes to those of the first method."""
    base = next(iter(methods.values()))
    return {
        name: {
            **figures,
            "seconds_ratio": round(figures["seconds"] / base["seconds"], 3),
            "bytes_ratio": round(figures["bytes"] / base["bytes"], 4),
        }
        for name, figures in methods.items()
    }


def growth(memory: Sequence[Sequence[int]], *, since: int) -> float:
    """Return the largest memory growth of any process, in MiB.

    Args:
        memory: bytes of every process, moment by moment.
        since: the moment to compare with; earlier ones do not matter.
    """
    before = memory[since]
    largest = [max(moment[i] for moment in memory[since:]) - size for i, size in enumerate(before)]
    return round(max(largest) / MIB, 2)


def grown(name: str, growth_mib: float, bucket_bytes: int) -> list[str]:
    """Return an error message if memory grew too much.

    Gloo allocates about one bucket per exchange, and does not always release it at once.
    """
    if growth_mib <= _FLAT_MIB + bucket_bytes / MIB:
        return []
    return [f"{name}: a process grew by {growth_mib:.0f} MiB"]


def _start_replicas(count: int, numel: int, bucket_bytes: int, way: SyncSetup | None = None) -> Replicas:
    from scripts.benchmarks.sync_replica import Replicas, needed_bytes

    needed, free = needed_bytes(numel, count, bucket_bytes), usable_memory().available
    if needed + _MARGIN_BYTES > free:
        raise MemoryError(f"not measured: it takes {needed / 1e9:.1f} GB, and {free / 1e9:.1f} GB are free")
    return Replicas(count, numel, bucket_bytes, way)


def _show(figures: Mapping[str, Any]) -> None:
    click.echo(
        f"Outer syncs over loopback, one thread a replica, {figures['cores']} cores (load before: {figures['load']}), "
        f"buckets of {figures['bucket_mb']} MiB, median of {figures['rounds']} rounds"
    )
    if figures["cases"]:
        table = Table(box=None)
        for name in ("M parameters", "replicas", "compression", "seconds", "ratio", "MB sent", "ratio", "error"):
            table.add_column(name, justify="left" if name == "compression" else "right")
        table.add_column("growth MiB", justify="right")
        for case in figures["cases"]:
            names = [f"{case['millions']:g}", str(case["replicas"])]
            growth_mib = f"{case['growth_mib']:.1f}"
            for method, result in case["methods"].items():
                table.add_row(
                    *names,
                    method,
                    f"{result['seconds']:.3f}",
                    f"{result['seconds_ratio']:.2f}",
                    f"{result['bytes'] / 1e6:.2f}",
                    f"{result['bytes_ratio']:.3f}",
                    f"{result['relative_error']:.1e}",
                    growth_mib,
                )
                names, growth_mib = ["", ""], ""
            table.add_section()
        show_table(table)
    if figures["ratio"] is not None:
        click.echo(
            f"The largest sync of two replicas takes {figures['ratio']:.2f} times as long as plain sockets, and "
            f"{figures['torchft_ratio']:.2f} times as long as torchft's DiLoCo."
        )
    if figures["connections_ratio"] is not None:
        click.echo(f"Over four limited connections a sync takes {figures['connections_ratio']:.2f} times that of one.")
    if figures["rates"] is not None:
        ratios = [result["estimate_ratio"] for case in figures["cases"] for result in case["methods"].values()]
        click.echo(f"Nanoseconds a parameter: {json.dumps(figures['rates'])}")
        click.echo(f"With them the dry run estimates {min(ratios):.2f} to {max(ratios):.2f} times the seconds above.")
    if figures["long"] is not None:
        long = figures["long"]
        click.echo(
            f"{long['syncs']} syncs of a small model, {long['replicas']} replicas: {long['rss_first_mib']:.1f} MiB "
            f"after {_LONG_FIRST}, {long['rss_last_mib']:.1f} MiB at the end, growth {long['growth_mib']:.2f} MiB"
        )
    for reason in figures["failed"]:
        click.echo(f"not to be trusted: {reason}")


if __name__ == "__main__":
    main(bench_sync)
