"""The check that times the config's model twice on the same devices: in a real run, and under plain torchtitan."""

from __future__ import annotations

import math
import os
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from elastic_train.config import RunConfig, load_config
from elastic_train.events import Record
from elastic_train.replica.own_code import archive
from elastic_train.run_state.records import SPEED
from elastic_train.storage.optional_file import read_or_empty
from elastic_train.tools.doctor.device_check import runs
from elastic_train.tools.doctor.device_check.ranks import LOOPBACK, CheckedRank, on_each_device
from elastic_train.tools.doctor.device_check.trial import CheckFailed, CheckTimedOut, DeviceTrial, Figures
from elastic_train.tools.doctor.device_check.trial_configs import passes_of, speed_config

_WARM_UP_STEPS = 10
_TIMED_STEPS = 20
"""At least."""


def check_speed(trial: DeviceTrial, given: RunConfig, accelerators: int) -> None:
    """Measure both speeds and their ratio. Too little time, or a failure of torchtitan alone, is a warning."""
    config = speed_config(runs.fitted_config(trial, given, accelerators), given)
    diloco, replicas, log_freq = config.diloco, config.orchestrator.replicas, config.metrics.log_freq
    # The first sync connects and allocates. Whole intervals have as many syncs as the run has on average.
    first_sync = (diloco.gradient_steps or 0) + diloco.sync_every + diloco.overlap_steps
    timed = _timed_steps(max(_WARM_UP_STEPS, first_sync + 1), diloco.sync_every, log_freq)
    with runs.start_run(trial, config) as run:
        try:
            run.wait_for_step(timed[-1], replicas)
        except CheckTimedOut as late:
            # Once steps have arrived, the run itself finds a replica that hangs, and that fails the check.
            if not run.steps:
                raise
            reached = max(step["step"] for step in run.steps)
            trial.figures["warnings"].append(f"{late}, only step {reached}, so there is no speed: raise --timeout_s")
            return
    trial.figures |= {"timed_steps": len(timed), "notes": list(_notes(config, given, accelerators))}
    ours = trial.figures["elastic_train"] = mean_speed(run.steps, timed)

    plain = replace(trial, folder=trial.folder / "torchtitan", figures={})
    try:
        on_each_device(
            plain,
            "speed.time_torchtitan",
            count=replicas * config.orchestrator.procs_per_replica,
            argument=run.folder,
            as_replicas=False,
        )
    except CheckFailed as failure:
        trial.figures["warnings"].append(f"plain torchtitan failed, so there is no ratio: {failure}")
        return
    theirs = trial.figures["torchtitan"] = plain.figures["ranks"][0]
    trial.figures["ratio"] = round(ours["tps"] / theirs["tps"], 4)


def time_torchtitan(rank: CheckedRank, run_dir: Path) -> Figures:
    """As one of torchtitan's ranks, train what the run in ``run_dir`` has trained. Return this rank's speed."""
    from elastic_train.replica.titan.plain_training import train_plainly

    config = load_config(run_dir / "config.toml", {}, {}).config
    archive.use(read_or_empty(run_dir / archive.CODE_FILE))
    timed = _timed_steps(_WARM_UP_STEPS, config.metrics.log_freq, config.metrics.log_freq)
    with rank.loopback_store() as port:
        os.environ |= {
            "TORCHELASTIC_USE_AGENT_STORE": str(True),
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": str(port),
            **dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank.number)),
            **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(rank.count)),
        }
        steps = train_plainly(replace(config, training=replace(config.training, steps=timed[-1])), run_dir)
    return mean_speed(steps, timed)


def _timed_steps(warm_up: int, period: int, log_freq: int) -> range:
    """Return whole periods of steps, from a logged step after the warm-up on. ``log_freq`` divides the period."""
    first = math.ceil(warm_up / log_freq) * log_freq + 1
    return range(first, first + math.ceil(_TIMED_STEPS / period) * period)


def mean_speed(steps: Sequence[Record], timed: range) -> Figures:
    """Return the speed over the timed steps. A median would leave out the few records that have a sync."""
    records = [step for step in steps if step["step"] in timed]
    # Each record has the same tokens, so it is their times that add up.
    return {
        name: statistics.harmonic_mean([record[name] for record in records]) for name in SPEED if name in records[0]
    }


def _notes(config: RunConfig, given: RunConfig, accelerators: int) -> Iterator[str]:
    """Yield what the two figures include, and what they leave out."""
    replicas, diloco = config.orchestrator.replicas, config.diloco
    if replicas == 1:
        yield "with one replica, nothing was exchanged: a real run adds that time, and waits for its slowest replica"
    else:
        how_often = "every step" if diloco.traits.outer_state is None else f"every {diloco.sync_every} steps"
        yield (
            f"{replicas} replicas averaged {how_often}, and torchtitan every step (HSDP), all inside this host: "
            "your network may be slower"
        )
    if diloco.sync_every < given.diloco.sync_every and diloco.traits.outer_state is not None:
        yield f"to save time, this synced every {diloco.sync_every} steps; your {given.diloco.sync_every} cost less"
    if passes_of(config) < passes_of(given):
        yield f"to save time, a step had {passes_of(config)} of your {passes_of(given)} micro-batches"
    yield "torchtitan's trainer used our model, optimizer and data loader"
    if accelerators:
        yield "both trained without CUDA graphs, which torchtitan uses by default on NVIDIA's GPUs, and a run cannot"
    else:
        yield "on a CPU the exchange shares its cores with the training, so this says nothing about GPUs"
    yield "each speed is of one short run: repeat this with --only speed, on an idle machine, to see how much it varies"
    yield "neither figure has the start, the compilation, evaluations, checkpoints, failures or your own data"
