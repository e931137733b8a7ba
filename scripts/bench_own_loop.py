"""Compare a script under torchrun with the same script under ``elastic-train launch``."""

from __future__ import annotations

import contextlib
import difflib
import os
import signal
import statistics
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
import psutil
import torch

from elastic_train.events import read_all
from scripts.benchmarks.comparisons import RUN_DIR, as_flags, mean_of, new_folder, ratio, report
from scripts.benchmarks.goodput_methods import Training
from scripts.benchmarks.step_time import MAY_BE_SUSPENDED, WARM_UP_STEPS, await_step, signal_all, time_turn
from scripts.testbed.command_line import CONTEXT, JSON, main
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from scripts.testbed.process_tree import MarkedProcess

ORIGINAL = Path(__file__).parent / "benchmarks" / "ddp_script.py"

_LOOP = """\
with elastic_train.join(model, optimizer, state={"schedule": schedule}, clip=1.0, steps=args.steps) as run:
    for (tokens,) in run.batches(dataset, args.batch):
        loss = nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
        loss.backward()
        if run.step(loss):
            schedule.step()
            note(run.step_number)
    if run.is_first:
        torch.save(model.module.state_dict(), args.out / "model.pt")
"""
_STEPS_FILE = "steps.jsonl"
_TIMED_STEPS = 500
_STEPS_OF_A_KILL = 20
_END_S = 600


@click.command(context_settings=CONTEXT)
@click.option("--batch", default=4, show_default=True, type=click.IntRange(min=2), help="Sequences of a process.")
@click.option("--rounds", default=40, show_default=True, type=click.IntRange(1, 80), help="Timed turns of each arm.")
@click.option("--kills", default=8, show_default=True, type=click.IntRange(min=1), help="SIGKILLs of a replica.")
@RUN_DIR
@JSON
def bench_own_loop(batch: int, rounds: int, kills: int, run_dir: Path | None, as_json: bool) -> int:
    """Convert benchmarks/ddp_script.py to `join`, and compare the two. It trains a transformer of 5.8 M parameters.

    First two processes under torchrun and two replicas under `launch` take short turns, and are suspended between.
    Then a run of two replicas suffers kills, grows to three and shrinks to one. Its weights are compared with those of
    one process that trains each step in one batch. Nothing else should use the machine meanwhile.

    \b
    With --json the last line has:
    lines       added and removed by the conversion, apart from indentation
    step_s      torchrun, launch: mean, its standard error, and rounds (the figure of each turn)
    step_ratio  the same, of the two turns of each round; above 1, launch is slower
    recovery_s  median and worst seconds from a kill to the end of the next step of the survivor, and of the killed
                replica; set_up: the median seconds of the script's lines before its loop, without its imports
    weights     the largest difference from one process: of launch, and of two processes under torchrun without kills;
                moved: the largest change of a weight in the training
    and batch, kills, steps, failed (why a figure cannot be trusted), run_dir.

    Exit code 0: measured; 1: an arm failed; 2: wrong use; 130: interrupted.
    """
    (folder := new_folder(run_dir, "bench_own_loop")).mkdir(parents=True)
    os.environ |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    (script := folder / "converted.py").write_text(converted := convert(original := ORIGINAL.read_text()))
    steps = (kills + 3) * _STEPS_OF_A_KILL
    figures = {"lines": changed_lines(original, converted), "batch": batch, "kills": kills, "steps": steps}
    try:
        figures |= _time_steps(script, folder, batch, rounds)
        figures["recovery_s"] = _disturb(script, folder / "disturbed", batch, steps, kills)
        figures["weights"] = _compare_weights(script, folder, batch, steps)
        failed = []
    except TimeoutError as error:
        failed = [str(error)]
    return report({**figures, "failed": failed, "run_dir": str(folder)}, _show, as_json=as_json)


def convert(original: str) -> str:
    """Return the script as a user would change it."""
    head = original[: original.index("loader = DataLoader(")]
    head = head.replace("\nVOCABULARY, ", "\nimport elastic_train\n\nVOCABULARY, ")
    return head + _LOOP + original[original.index("dist.destroy_process_group()") :]


def changed_lines(original: str, converted: str) -> dict[str, int]:
    """Count the lines that are not empty."""
    diff = list(difflib.ndiff(*([*filter(None, map(str.strip, text.splitlines()))] for text in (original, converted))))
    return {name: sum(line[0] == mark for line in diff) for name, mark in (("added", "+"), ("removed", "-"))}


def _arguments(out: Path, steps: int, batch: int) -> list[str]:
    out.mkdir()
    return [str(out), "--steps", str(steps), "--batch", str(batch)]


def _torchrun(script: Path, out: Path, processes: int, steps: int, batch: int) -> MarkedProcess:
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1")
    command = [*torchrun, "--nproc-per-node", str(processes), str(script), *_arguments(out, steps, batch)]
    return MarkedProcess(command, out / "console")


def _launch(script: Path, out: Path, steps: int, batch: int, settings: Mapping[str, object]) -> LaunchedRun:
    flags = as_flags({"orchestrator.replicas": 2, "training.steps": steps, **settings})
    return LaunchedRun(str(script), out / "run", flags, arguments=_arguments(out, steps, batch))


def _time_steps(script: Path, folder: Path, batch: int, rounds: int) -> dict[str, Any]:
    with contextlib.ExitStack() as stack:
        processes = {
            "torchrun": stack.enter_context(_torchrun(ORIGINAL, folder / "torchrun", 2, _TIMED_STEPS, batch)),
            "launch": stack.enter_context(_launch(script, folder / "launch", _TIMED_STEPS, batch, MAY_BE_SUSPENDED)),
        }
        trainings = {arm: Training(process, folder / arm / _STEPS_FILE) for arm, process in processes.items()}
        for arm, training in trainings.items():
            if not await_step(training, WARM_UP_STEPS):
                raise TimeoutError(f"{arm} did not come to step {WARM_UP_STEPS}: {training.process.tail(1)}")
        for training in trainings.values():
            signal_all(training, signal.SIGSTOP)
        seconds: dict[str, list[float]] = {arm: [] for arm in trainings}
        for arm in [*trainings] * rounds:
            if (step_s := time_turn(trainings[arm], steps=3)) is None:
                raise TimeoutError(f"{arm} stopped training: {trainings[arm].process.tail(1)}")
            seconds[arm].append(step_s)
    ours, theirs = seconds["launch"], seconds["torchrun"]
    ratios = mean_of([one / other for one, other in zip(ours, theirs, strict=True)])
    return {
        "step_s": {arm: mean_of(turns) for arm, turns in seconds.items()},
        "step_ratio": ratios | {"mean": ratio(sum(ours), sum(theirs))},
    }


def _disturb(script: Path, out: Path, batch: int, steps: int, kills: int) -> dict[str, Any]:
    """Train through kills and resizing, and return the times of the recoveries."""
    settings = {"orchestrator.max_replicas": 3, "recovery.forgive_after_s": 2}
    times: dict[str, list[float]] = {"survivor": [], "killed": []}
    with _launch(script, out, steps, batch, settings) as run:
        training = Training(run, out / _STEPS_FILE)

        def pid_of(replica: int) -> int:
            process = process_of_rank(run.events(), replica, 0)
            assert process is not None, "it has trained"
            return process.pid

        def await_turn(number: int) -> None:
            if not await_step(training, number * _STEPS_OF_A_KILL):
                raise TimeoutError(f"the run did not come to step {number * _STEPS_OF_A_KILL}: {run.tail(1)}")

        for number in range(kills):
            await_turn(number + 1)
            victim, survivor, killed_at = pid_of(number % 2), pid_of(1 - number % 2), time.time()
            psutil.Process(victim).kill()
            await_turn(number + 2)
            records = read_all(out / _STEPS_FILE)
            last = max(record["step"] for record in records if record["pid"] == victim)
            later = [record for record in records if record["step"] > last]
            for name, is_survivor in (("survivor", True), ("killed", False)):
                ends = [record["t"] for record in later if (record["pid"] == survivor) == is_survivor]
                if not ends:
                    raise TimeoutError(f"the {name} replica made no step within {_STEPS_OF_A_KILL} of kill {number}")
                times[name].append(ends[0] - killed_at)
        replies = [run.command("scale", "--replicas", replicas) for replicas in ("3", "1")]
        if run.wait(_END_S) or any(reply.returncode for reply in replies):
            raise TimeoutError(f"the run was not resized, or has failed: {[r.stdout + r.stderr for r in replies]}")
    set_up_s = {record["pid"]: record["set_up_s"] for record in read_all(out / _STEPS_FILE)}
    figures = {name: {"median": round(statistics.median(s), 2), "worst": round(max(s), 2)} for name, s in times.items()}
    return {**figures, "set_up": round(statistics.median(set_up_s.values()), 2)}


def _compare_weights(script: Path, folder: Path, batch: int, steps: int) -> dict[str, float]:
    """Under torchrun the converted script reads the same samples, and DDP averages its gradients."""
    for name, processes, length in (("one_process", 1, steps), ("two_processes", 2, steps), ("one_step", 1, 1)):
        with _torchrun(script, folder / name, processes, length, 2 * batch // processes) as process:
            if process.wait(_END_S):
                raise TimeoutError(f"{name} has failed: {process.tail(1)}")
    one = torch.load(folder / "one_process" / "model.pt")

    def distance(name: str) -> float:
        other = torch.load(folder / name / "model.pt")
        return max(float((one[key] - other[key]).abs().max()) for key in one)

    return {"launch": distance("disturbed"), "torchrun": distance("two_processes"), "moved": distance("one_step")}


def _show(figures: Mapping[str, Any]) -> None:
    click.echo("the conversion adds {added} lines and removes {removed}".format_map(figures["lines"]))
    if "step_ratio" in figures:
        click.echo("a step takes {mean:.3f} ± {error:.3f} times as long".format_map(figures["step_ratio"]))
    for name, seconds in figures.get("recovery_s", {}).items():
        click.echo(f"recovery, {name}: {seconds} s")
    for name, distance in figures.get("weights", {}).items():
        click.echo(f"weights, {name}: {distance:.2g}")


if __name__ == "__main__":
    main(bench_own_loop)
