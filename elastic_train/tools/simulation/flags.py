"""What `elastic-train simulate` takes beside the keys of the config."""

from __future__ import annotations

from pathlib import Path

import click

from elastic_train.number_flags import FiniteFloat
from elastic_train.tools.simulation.inputs import MEANING

_FOLDER = click.Path(path_type=Path)
_POSITIVE = FiniteFloat(min=0, min_open=True)

_MOST_HOSTS = 1_000_000


class HostCounts(click.ParamType[tuple[int, ...]]):
    """Sizes of clusters, as in `16,32,1024`."""

    name = "numbers"

    def convert(
        self, value: str | tuple[int, ...], param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, ...]:
        if isinstance(value, tuple):
            return value
        try:
            counts = tuple(int(count) for count in value.split(","))
        except ValueError:
            self.fail(f"{value} are no numbers of hosts: give them as in 16,32,1024", param, ctx)
        if max(counts) > _MOST_HOSTS:
            self.fail(f"{max(counts)} hosts are too many to work out: at most {_MOST_HOSTS}", param, ctx)
        return counts


FLAGS: tuple[click.Option, ...] = (
    click.Option(
        ["--hosts"],
        type=HostCounts(),
        metavar="N,N,...",
        help="Sizes of the cluster, one result for each. [default: that of CONFIG]",
    ),
    click.Option(["--hours"], type=_POSITIVE, help="How long it goes on. [default: until training.steps are done]"),
    click.Option(
        ["--from", "run_dir"], type=_FOLDER, metavar="RUN_DIR", help="A run that has measured how long things take."
    ),
    click.Option(
        ["--mtbf_hours"],
        type=FiniteFloat(min=0),
        default=6300.0,
        show_default=True,
        help="Hours from one failure of ONE host to its next, on average; 0: never. What [faults] injects at random "
        "comes on top.",
    ),
    click.Option(
        ["--host_share"],
        type=FiniteFloat(0, 1),
        default=0.2,
        show_default=True,
        help="Part of these failures that takes the whole host.",
    ),
    click.Option(
        ["--device_share"],
        type=FiniteFloat(0, 1),
        default=0.6,
        show_default=True,
        help="Part of them that is an accelerator's; the rest are processes that die.",
    ),
    click.Option(
        ["--link_gbit_s"],
        type=_POSITIVE,
        default=400.0,
        show_default=True,
        help="Network of a host, from which exchange and transfer are reckoned where nobody has measured them.",
    ),
    click.Option(
        ["--jitter"],
        type=FiniteFloat(min=0),
        default=0.0,
        show_default=True,
        help="By how much a replica's steps differ from each other, as their standard deviation in parts of a step: "
        "whoever comes together waits for the slowest.",
    ),
    click.Option(
        ["--checkpoint_every_s"],
        type=_POSITIVE,
        help="Training between two checkpoints of a job that needs them. [default: what loses the least]",
    ),
    click.Option(
        ["--cost_per_hour"], type=FiniteFloat(min=0), help="Of one accelerator, to tell what wasted time costs."
    ),
    click.Option(["--seed"], type=click.IntRange(min=0), default=0, show_default=True, help="Decides what fails when."),
    *(click.Option([f"--{name}"], metavar="S", help=meaning) for name, meaning in MEANING.items()),
    click.Option(["--json", "as_json"], is_flag=True, help="Print one JSON object."),
    click.Option(["--out"], type=_FOLDER, metavar="DIR", help="Folder for a picture and the JSON object."),
)
