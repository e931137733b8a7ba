"""Trials of worlds that take a fault."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

from scripts.faults.sync.checks import violations_of
from scripts.faults.sync.families import draw
from scripts.faults.sync.world import World
from scripts.faults.trials import Trial

RESULTS = "worlds.jsonl"
NCCL_LIKE_RESULTS = "worlds_nccl_like.jsonl"


def make(family: str, seed: int, folder: Path, *, keep: bool, nccl_like: bool = False) -> Trial:
    """Make the world of that seed, in a folder of its own, which stays if it fails.

    It counts attempts that failed (``retries``), doubts, and the times that a rank took a ``prepared`` group.
    """
    world_folder = folder / f"{family}_{seed}"
    # A trial that was interrupted has left its folder.
    shutil.rmtree(world_folder, ignore_errors=True)
    spec = replace(draw(family, seed), nccl_like=nccl_like)
    result = World(spec, world_folder).run()
    events = [record["event"] for records in result.events.values() for record in records]
    prepared = sum(record.get("prepared", False) for records in result.events.values() for record in records)
    reasons = violations_of(spec, result)
    if events.count("fault_injected") < len(spec.faults):
        reasons.append("a fault did not strike")
    if not reasons and not keep:
        shutil.rmtree(world_folder, ignore_errors=True)
    return Trial(
        kind=family,
        seed=seed,
        fault=" ".join(map(str, spec.faults)),
        wall_s=round(result.wall_s, 1),
        counts={"retries": events.count("sync_retried"), "doubts": events.count("doubt_settled"), "prepared": prepared},
        reasons=tuple(reasons),
    )
