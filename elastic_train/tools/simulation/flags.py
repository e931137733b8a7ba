"""Options of `elastic-train simulate`. Every command loads this module, so keep its imports light."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

import click

from elastic_train.number_flags import FiniteFloat
from elastic_train.tools.planning.traffic import LINKS_GBIT_S

MEANING: Mapping[str, str] = MappingProxyType(
    {
        "step_s": "One training step of a replica, without any exchange with other replicas.",
        "wait_s": "Wait for slower replicas at a sync when none is missing.",
        "sync_s": "One sync of DiLoCo: the all-reduce of the replicas' updates.",
        "start_s": "From the start of the run until all train.",
        "detect_s": "From the death of a process until it is noticed.",
        "restart_s": "From detection until the trainers are built, in spare processes (recovery.standby).",
        "cold_restart_s": "The same in new processes.",
        "standby_s": "From the first step of a replica until its spare processes are ready.",
        "allocate_s": "Time to allocate a replacement host.",
        "transfer_s": "State transfer, from built trainers until the replica trains.",
        "checkpoint_s": "Time that the baseline pauses to write a checkpoint, or to read one.",
        "exchange_s": "Time that per-step gradient averaging adds to a step.",
        "baseline_exchange_s": "The same for the two baselines. [default: exchange_s, if that is given or measured]",
    }
)
"""Help text of every input, in display order."""


_FOLDER = click.Path(path_type=Path)
_POSITIVE = FiniteFloat(min=0, min_open=True)

_MOST_HOSTS = 1_000_000


class HostCounts(click.ParamType[tuple[int, ...]]):
    """Sizes of clusters, as in `16,32,1024`."""

    name = "numbers"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, ...]:
        try:
            counts = tuple(int(count) for count in value.split(","))
        except ValueError:
            self.fail(f"{value} is not a list of host counts: give them as in 16,32,1024", param, ctx)
        if max(counts) > _MOST_HOSTS:
            self.fail(f"{max(counts)} hosts are too many to simulate: at most {_MOST_HOSTS}", param, ctx)
        return counts


FLAGS: tuple[click.Option, ...] = (
    click.Option(
        ["--hosts"],
        type=HostCounts(),
        metavar="N,N,...",
        help="Sizes of the cluster, one result for each. [default: that of CONFIG]",
    ),
    click.Option(["--hours"], type=_POSITIVE, help="Simulated duration. [default: until training.steps are done]"),
    click.Option(
        ["--from", "run_dir"], type=_FOLDER, metavar="RUN_DIR", help="Use the durations measured in this run."
    ),
    click.Option(
        ["--mtbf_hours"],
        type=FiniteFloat(min=0),
        # Meta's Llama 3 405B had 419 unexpected interruptions in 54 days on 2,048 hosts (arXiv 2407.21783).
        default=6300.0,
        show_default=True,
        help="Mean hours between failures of ONE host; 0: never. Random faults from [faults] are added.",
    ),
    click.Option(
        ["--host_share"],
        type=FiniteFloat(0, 1),
        default=0.2,
        show_default=True,
        help="Fraction of failures that lose the whole host.",
    ),
    click.Option(
        ["--device_share"],
        type=FiniteFloat(0, 1),
        default=0.6,
        show_default=True,
        help="Fraction that are GPU failures; the rest are process deaths.",
    ),
    click.Option(
        ["--link_gbit_s"],
        type=_POSITIVE,
        default=float(LINKS_GBIT_S[-1]),
        show_default=True,
        help="Link speed of a host, used to estimate unmeasured times of syncs, gradients and transfers.",
    ),
    click.Option(
        ["--jitter"],
        type=FiniteFloat(min=0),
        default=0.0,
        show_default=True,
        help="Standard deviation of the step time, as a fraction of a step. Each sync waits for the slowest replica.",
    ),
    click.Option(
        ["--checkpoint_every_s"],
        type=_POSITIVE,
        help="Checkpoint interval of the checkpoint-and-restart baseline. [default: the optimum]",
    ),
    click.Option(
        ["--cost_per_hour"], type=FiniteFloat(min=0), help="Price of one GPU hour, for the cost of wasted time."
    ),
    click.Option(
        ["--seed"], type=click.IntRange(min=0), default=0, show_default=True, help="Random seed of the failures."
    ),
    *(click.Option([f"--{name}"], metavar="S", help=meaning) for name, meaning in MEANING.items()),
    click.Option(["--json", "as_json"], is_flag=True, help="Print one JSON object."),
    click.Option(["--out"], type=_FOLDER, metavar="DIR", help="Folder for a picture and the JSON object."),
)
