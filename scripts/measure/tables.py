"""The stored results as the blocks of Markdown that the pages quote. A block has no number that was not measured."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from elastic_train.observe.vocabulary import PHASES
from scripts.measure.benchmarks import Result
from scripts.reference.markdown import table

Figures = Mapping[str, Any]
"""The figures of each benchmark by its name, and under "hardware" what each ran on."""

_BLOCK = re.compile(r"<!-- measured: (\w+) -->\n.*?<!-- end -->", re.DOTALL)
_LEARNERS = {
    "data_parallel": "data parallel, in one process",
    "ours": "elastic_train",
    "averaging": "plain averaging",
    "torchft": "torchft's DiLoCo",
}
_CONTINUERS = {
    "data_parallel": "data parallel",
    "averaging": "plain averaging, the default here",
    "mild": "outer rate 1, momentum 0.3",
    "from_random": "the settings for random weights",
    "published": "outer rate 0.7, momentum 0.9",
}
_ARMS = {
    "elastic": "elastic_train",
    "stock_torchft": "torchft's DiLoCo",
    "torchft_hsdp": "torchft's HSDP",
    "torchrun_checkpoint": "torchrun with checkpoints",
}


def with_figures(page: str, results: Mapping[str, Result]) -> str:
    """Return a page with the present text between each ``<!-- measured: NAME -->`` and its ``<!-- end -->``."""
    figures = {name: result["figures"] for name, result in results.items()}
    figures["hardware"] = {name: result["hardware"] for name, result in results.items()}

    def block(match: re.Match[str]) -> str:
        text = _conditions(results) if match[1] == "conditions" else _BLOCKS[match[1]](figures)
        return f"<!-- measured: {match[1]} -->\n\n{text}\n\n<!-- end -->"

    return _BLOCK.sub(block, page)


def _items(*sentences: str) -> str:
    return "\n".join(f"- {sentence}" for sentence in sentences)


def _conditions(results: Mapping[str, Result]) -> str:
    names: dict[str, list[str]] = {}
    for name, result in results.items():
        names.setdefault(f"{result['hardware']}, {result['software']}", []).append(f"`{name}`")
    usual, *others = sorted(names, key=lambda machine: -len(names[machine]))
    dates = ", ".join(sorted({result["date"] for result in results.values()}))
    exceptions = (f"For {', '.join(names[machine])}: {machine}." for machine in others)
    return " ".join((f"Measured on {dates}: {usual}.", *exceptions))


def _loss(cell: Figures) -> str:
    losses, gap = cell["losses"].values(), cell["above_data_parallel_pct"]
    return f"{cell['loss']:.3f} ± {(max(losses) - min(losses)) / 2:.3f}" + (f", {gap:+.1f} %" if gap else "")


def _learning(figures: Figures) -> str:
    rows = figures["learning"]["rows"]
    return table(
        ("", f"inner rate {rows[0]['common']['rate']:g}", "best inner rate", "which is"),
        (
            (_LEARNERS[row["method"]], _loss(row["common"]), _loss(row["best"]), str(row["best"]["rate"]))
            for row in rows
        ),
    )


def _variations(figures: Figures) -> str:
    few, many = (row["common"] for row in figures["replica_counts"]["rows"] if row["method"] == "ours")
    (int8,), (int4,) = (figures[name]["rows"] for name in ("int8", "int4"))
    losses = figures["gradients"]["held_out_loss"]
    return _items(
        f"**Replicas** (`replica_counts`, two seeds). At the rate {few['rate']:g}, the gap is "
        f"{few['above_data_parallel_pct']:.1f} % with two replicas, and {many['above_data_parallel_pct']:.1f} % with "
        "eight.",
        f"**Compression** (`int8`, `int4`). At the rate {int8['common']['rate']:g}, the loss is "
        f"{_loss(int8['common'])} with int8, and {_loss(int4['common'])} with int4.",
        f"**Averaged gradients** (`gradients`). With {len(figures['gradients']['kills'])} kills the loss is "
        f"{losses['with_kills']:.5f}. One process without kills ends at {losses['one_process']:.5f}.",
    )


def _continuing(figures: Figures) -> str:
    before, rows = figures["continuing"]["before"], figures["continuing"]["rows"]
    cells = {(row["method"], row["rate"]): f"{row['new']:.2f} ({row['old']:.2f})" for row in rows}
    rates = sorted({rate for _, rate in cells})
    return table(
        (f"from {before['new']:.2f} ({before['old']:.2f}), at the inner rate", *map(str, rates)),
        ((name, *(cells[method, rate] for rate in rates)) for method, name in _CONTINUERS.items()),
    )


def _recovery(figures: Figures) -> str:
    recovery = figures["recovery"]
    rows = [(PHASES[name], phase["median_s"], phase["worst_s"]) for name, phase in recovery["phases"].items()]
    rendered = table(
        ("seconds after the SIGKILL", "median", "worst"),
        ((name, f"{median_s:.2f}", f"{worst_s:.2f}") for name, median_s, worst_s in rows),
    )
    wait_s = max(recovery["survivor_wait_worst_s"], recovery["survivor_outage_wait_worst_s"] or 0)
    return (
        f"{rendered}\n\n{recovery['donors'].count(0)} of the {recovery['kills']} found the state still in their host's "
        f"memory. The other replicas waited at most {wait_s:.2f} s at a sync."
    )


def _goodput(figures: Figures) -> str:
    goodput = figures["goodput"]
    return table(
        ("tokens a minute that reach the model", "with kills", "without", "ratio"),
        (
            (_ARMS[arm], f"{goodput[arm]:,.0f}", f"{calm:,.0f}", f"{goodput['efficiency'][arm]:.2f}")
            for arm, calm in goodput["calm"].items()
        ),
    )


def _time_to_loss(figures: Figures) -> str:
    return table(
        ("", "seconds", "steps", "kills"),
        (
            (_ARMS[arm], f"{run['seconds']:.0f}", f"{run['step']:.0f}", str(run["kills"]))
            for arm, run in figures["time_to_loss"]["arms"].items()
        ),
    )


def _faults(figures: Figures) -> str:
    soak, straggler, picture = figures["soak"], figures["straggler"], figures["picture"]
    speed = {name: case["speed"] for name, case in straggler.items() if name.endswith("grace")}
    return _items(
        f"**The README's picture** (`picture`). With {picture['faults']} kills among {picture['replicas']} replicas, "
        f"the last training losses are {picture['loss_ratio']:.3f} times those without.",
        f"**Faults of all kinds** (`soak`). In {soak['minutes']:g} minutes a run met {sum(soak['faults'].values())} "
        f"faults (killed controllers: {soak['faults'].get('controller', 0)}; stalls of the disk: "
        f"{soak['faults'].get('stall', 0)}). It lost {soak['commits_lost']} commits, and kept "
        f"{soak['efficiency']:.0%} of its throughput. It had a grace window, shorter timeouts and larger restart "
        "budgets than by default.",
        "**A slow replica** (`straggler`). Beside one that is five times slower, three others keep "
        f"{speed['slow_with_grace']:.0%} of their speed with a grace window, and {speed['slow_without_grace']:.0%} "
        f"without. If one hangs for {straggler['hang_s']:g} s in a run of {straggler['syncs']} syncs, they keep "
        f"{speed['hung_with_grace']:.0%} and {speed['hung_without_grace']:.0%}. A step takes {straggler['step_s']:g} s "
        f"here, and the window {straggler['grace_s']:g} s.",
    )


def _simulator(figures: Figures) -> str:
    search = figures["simulator"]
    return (
        f"The [simulator](design.md#what-the-simulator-proves) plays {search['schedules_per_core_minute']:,} "
        "schedules a minute on one core (`simulator`). A schedule has "
        f"{sum(search['faults'].values()) / search['schedules']:.1f} faults on average, and lasts "
        f"{search['virtual_s'] / search['schedules']:.0f} s on the virtual clock."
    )


def _overhead(figures: Figures) -> str:
    overhead = figures["overhead"]
    interval_s = overhead["sync_every"] * overhead["step_s_plain"]
    with_error = "{mean:.2f} ± {error:.2f}".format_map
    rendered = table(
        (
            f"against {overhead['sync_every']} steps alone ({interval_s:.1f} s)",
            "the sync's work",
            "the wait",
            "the inner steps",
        ),
        (
            (name, f"+{arm['sync_pct']:.1f} %", f"+{arm['wait_pct']:.1f} %", f"{with_error(arm['steps_ratio'])} times")
            for name, arm in ((_ARMS["elastic"], overhead["elastic"]), (_ARMS["stock_torchft"], overhead["stock"]))
        ),
    )
    plain, torchft = (
        with_error(figures["step"]["ratios"][f"elastic_to_{arm}"]) for arm in ("plain_hsdp", "torchft_hsdp")
    )
    return (
        f"{rendered}\n\nWith averaged gradients (`step`), a step takes {plain} times as long as with plain HSDP, and "
        f"{torchft} times as long as with torchft's."
    )


def _sync(figures: Figures) -> str:
    (case,) = figures["sync"]["cases"]
    rows = [
        (f"compression `{name}`", f"{method['seconds']:.2f}", f"{method['bytes'] / 1e6:.0f}")
        for name, method in case["methods"].items()
    ]
    baselines = (("torchft's DiLoCo", case["torchft_s"]), ("plain sockets, for the bytes alone", case["plain_s"]))
    return table(("", "seconds", "MB sent by a rank"), [*rows, *((name, f"{s:.2f}", "") for name, s in baselines)])


def _scale(figures: Figures) -> str:
    state, (few, many) = figures["large_state"], figures["many_replicas"]["runs"]
    crowd, data = figures["many_replicas"]["stand_ins"], {part["what"]: part for part in figures["data"]}
    to_torchtitan = [part["ratios"]["to_torchtitan"] for part in data.values() if "to_torchtitan" in part["ratios"]]
    converted = data["bytes in a JSON array"]["large"]
    return _items(
        f"**A large state** (`large_state`). A rank fetches and verifies {state['bytes'] / 1e9:.0f} GB in "
        f"{state['heal_s']:.1f} s, {state['heal_ratio']:.1f} times as long as plain sockets take. On a new "
        f"host, whose memory is still to be allocated, it takes {state['first_heal_s']:.1f} s. An overlapped sync "
        f"of that model holds up training for {state['blocked_s']:.1f} s.",
        f"**Many replicas** (`many_replicas`). A sync costs {few['cpu_ms']:.0f} ms of processor time for each of "
        f"{few['replicas']} real replicas, and {many['cpu_ms']:.0f} ms for each of {many['replicas']}. With "
        f"{crowd['stand_ins']:,} stand-ins for replicas, the Lighthouse and the registry use "
        f"{crowd['cores']:.2f} cores.",
        f"**Data** (`data`). A rank reads text {min(to_torchtitan):.2f} to {max(to_torchtitan):.2f} times as fast as "
        "torchtitan's loader. One JSON file is converted at "
        f"{converted['size'] / converted['convert_s'] / 1e6:.0f} MB/s.",
    )


def _start(figures: Figures) -> str:
    start, imports = figures["start"], figures["imports"]
    return (
        f"In a fresh clone `make run` takes {start['make_run_s']:.0f} s (`start`). Of that, {start['install_s']:.0f} s "
        f"install {start['installed_gb']} GB with torch {start['torch']}, and prepare the data. Downloads from afar "
        "add to that, and so do the CUDA libraries of PyPI's torch.\n\n"
        f"From then on, the example's first step ends {start['start_s']:.1f} s after the command, at the median of "
        f"{len(start['starts_s'])} starts. After a plain `pip install`, the first start also compiles the sync's "
        f"kernels.\n\nOn {figures['hardware']['imports']}, a start takes {imports['start_s']:.1f} s, and importing "
        f"torchtitan's trainer alone {imports['import_s']:.1f} s (`imports`)."
    )


def _headline(figures: Figures) -> str:
    efficiency, seconds = figures["goodput"]["efficiency"], figures["time_to_loss"]["arms"]
    gap = {row["method"]: row["best"]["above_data_parallel_pct"] for row in figures["learning"]["rows"]}
    arms = ("elastic", "torchft_hsdp", "torchrun_checkpoint")
    rendered = table(
        ("", "elastic_train", "torchft", "torchrun with checkpoints"),
        [
            ("throughput kept with a kill every 30 s, DiLoCo", *(f"{share:.0%}" for share in efficiency.values())),
            (
                "time to a loss with a kill every 20 s, averaged gradients",
                *(f"{seconds[arm]['seconds']:.0f} s" for arm in arms),
            ),
        ],
    )
    return (
        f"{rendered}\n\nA killed replica trains again after {figures['recovery']['median_s']:.1f} s at the median. "
        f"With each method at its best learning rate, DiLoCo on four replicas ends {gap['ours']:.0f}% above the loss "
        f"of data parallel training. Plain averaging ends {gap['averaging']:.0f}% above it, and torchft's DiLoCo with "
        f"its published settings {gap['torchft']:.0f}%."
    )


_BLOCKS: Mapping[str, Callable[[Figures], str]] = {
    "headline": _headline,
    "learning": _learning,
    "variations": _variations,
    "continuing": _continuing,
    "recovery": _recovery,
    "goodput": _goodput,
    "time_to_loss": _time_to_loss,
    "faults": _faults,
    "simulator": _simulator,
    "overhead": _overhead,
    "sync": _sync,
    "scale": _scale,
    "start": _start,
}
