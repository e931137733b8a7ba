"""The stored results as the blocks of Markdown that the pages quote. A block has no number that was not measured."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial, reduce
from operator import getitem, itemgetter
from typing import Any

from elastic_train.observe.vocabulary import PHASES
from scripts.measure.benchmarks import Result
from scripts.reference.markdown import table

Figures = Mapping[str, Any]
"""The figures of each benchmark by its name."""

_BLOCK = re.compile(r"<!-- measured: (\w+) -->\n.*?<!-- end -->", re.DOTALL)
_LEARNERS = {
    "data_parallel": "data parallel, in one process",
    "ours": "elastic_train",
    "not_isotropic": "elastic_train without isotropic updates",
    "averaging": "plain averaging",
    "eight": "elastic_train on 8 replicas",
    "torchft": "torchft's DiLoCo",
}
_TINY_LEARNERS = {
    "tiny_data_parallel": "data parallel, in one process",
    "tiny": "elastic_train",
    "tiny_kills": "elastic_train with a kill every ten syncs",
}
_OTHER_ORDERS = {
    name: {"tiny_data_parallel": f"data parallel, {order}", "tiny": f"elastic_train, {order}"}
    for name, order in (("long_512", "with 512 shards"), ("long_shuffled", "on shuffled sequences"))
}
_TINY_GROUPS = ("tiny, shuffled", "tiny, documents in order")
_CONTINUERS = {
    "data_parallel": "data parallel",
    "averaging": "plain averaging, the default for a trained model",
    "mild": "outer rate 1, momentum 0.3",
    "from_random": "the outer optimizer that a run from random weights gets",
    "published": "outer rate 0.7, momentum 0.9, as published",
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
    losses = cell["losses"].values()
    return f"{cell['loss']:.3f} ± {(max(losses) - min(losses)) / 2:.3f}"


def _loss_and_gap(cell: Figures) -> str:
    gap = cell["above_data_parallel_pct"]
    return _loss(cell) + (f", {gap:+.1f} %" if gap else "")


def _long(figures: Figures, labels: Mapping[str, Mapping[str, str]]) -> str:
    """``labels``: by benchmark and arm."""

    def row(label: str, arm: Figures) -> tuple[str, ...]:
        return label, f"{arm['rate']:g}", f"{arm['tokens'] / 1e6:.2f} M", _loss(arm), _above(arm)

    header = ("method", "learning rate", "tokens", "held-out loss", "above data parallel")
    arms = ((labels[name].get(key), arm) for name in labels for key, arm in figures[name]["arms"].items())
    return table(header, (row(label, arm) for label, arm in arms if label))


def _above(row: Figures) -> str:
    return f"{row['above_pct']:+z.1f} %" if row["above_pct"] else ""


def _trials(figures: Figures) -> str:
    (_, methods), *others = figures["trials"]["groups"].items()
    rows = ((row["method"], str(len(row["tried"])), f"{row['loss']:.3f}", _above(row)) for row in methods)
    changes = {name: group[1:] for name, group in others if name not in _TINY_GROUPS}
    header = ("above data parallel, with", *(row["method"] for row in changes["another seed"]))
    return "\n\n".join(
        (
            table(("method", "settings tried", "lowest loss", "above data parallel"), rows),
            table(header, ((name, *map(_above, group)) for name, group in changes.items())),
        )
    )


def _tiny_trials(figures: Figures) -> str:
    shuffled, in_order = (figures["trials"]["groups"][name] for name in _TINY_GROUPS)
    gaps = {row["method"]: _above(row) for row in in_order}
    return table(
        ("above data parallel", "shuffled sequences", "documents in order"),
        ((row["method"], _above(row), gaps.get(row["method"], "")) for row in shuffled[1:]),
    )


def _learning(figures: Figures) -> str:
    rows = figures["learning"]["rows"]
    return table(
        ("method", f"loss at learning rate {rows[0]['common']['rate']:g}", "loss at its best rate", "its best rate"),
        (
            (_LEARNERS[row["method"]], *map(_loss_and_gap, (row["common"], row["best"])), str(row["best"]["rate"]))
            for row in rows
        ),
    )


def _lowest_losses(benchmark: Figures) -> dict[str, str]:
    """Return them by method. The search goes by the first seed, so the common rate may be better over all seeds."""
    return {row["method"]: _loss(min(row["common"], row["best"], key=itemgetter("loss"))) for row in benchmark["rows"]}


def _variations(figures: Figures) -> str:
    (int8,), (int4,) = (figures[name]["rows"] for name in ("int8", "int4"))
    (plain,) = (row["common"] for row in figures["learning"]["rows"] if row["method"] == "ours")
    losses = figures["gradients"]["held_out_loss"]
    overlapped = {row["method"]: _loss(row["common"]) for row in figures["overlap"]["rows"]}
    few, experts = (_lowest_losses(figures[name]) for name in ("few_shards", "experts"))
    return _items(
        "**Compressed updates** (`int8`, `int4`). With four replicas and the learning rate "
        f"{int8['common']['rate']:g}, the loss is {_loss(int8['common'])} with int8, {_loss(int4['common'])} with "
        f"int4, and {_loss(plain)} without compression.",
        f"**Few shards** (`few_shards`). With 68 shards in place of 512, plain averaging ends at {few['averaging']}, "
        f"and elastic_train at {few['ours']}.",
        "**Overlapped syncs** (`overlap`). With `diloco.overlap_steps` 10 and the learning rate 0.012, the loss is "
        f"{overlapped['ours']} with isotropic updates, and {overlapped['not_isotropic']} without.",
        f"**A mixture of experts** (`experts`). The loss of Qwen 3's `tiny_moe` is {experts['ours']} with isotropic "
        f"updates, {experts['not_isotropic']} without, and {experts['data_parallel']} by data parallel training.",
        "**Averaged gradients** (`gradients`). Four replicas that average gradients at every step, and suffer "
        f"{len(figures['gradients']['kills'])} kills, end at a loss of {losses['with_kills']:.5f}. One process that "
        f"trains the same batches without kills ends at {losses['one_process']:.5f}.",
    )


def _continuing(figures: Figures) -> str:
    before, rows = figures["continuing"]["before"], figures["continuing"]["rows"]
    cells = {(row["method"], row["rate"]): f"{row['new']:.2f} ({row['old']:.2f})" for row in rows}
    rates = sorted({rate for _, rate in cells})
    rendered = table(
        ("method", *(f"lr {rate}" for rate in rates)),
        ((name, *(cells[method, rate] for rate in rates)) for method, name in _CONTINUERS.items()),
    )
    return (
        f"{rendered}\n\nBefore these steps, the model's loss was {before['new']:.2f} on the new text and "
        f"{before['old']:.2f} on the old."
    )


def _recovery(figures: Figures) -> str:
    recovery = figures["recovery"]
    rows = [(PHASES[name], phase["median_s"], phase["worst_s"]) for name, phase in recovery["phases"].items()]
    rendered = table(
        ("seconds after the SIGKILL", "median", "worst"),
        ((name, f"{median_s:.2f}", f"{worst_s:.2f}") for name, median_s, worst_s in rows),
    )
    wait_s = max(recovery["survivor_wait_worst_s"], recovery["survivor_outage_wait_worst_s"] or 0)
    from_memory, kills = recovery["donors"].count(0), recovery["kills"]
    share = f"all {kills}" if from_memory == kills else f"{from_memory} of the {kills}"
    rest = "" if from_memory == kills else " In the rest it fetched the state from the other replicas."
    return (
        f"{rendered}\n\nIn {share} recoveries, the restarted replica found its state still in its host's memory, and "
        f"the registry only confirmed that it was current.{rest} No surviving replica waited more than {wait_s:.2f} s "
        "at a sync."
    )


def _goodput(figures: Figures) -> str:
    goodput = figures["goodput"]
    return table(
        ("tokens a minute that reach the model", "with kills", "without kills", "share that is kept"),
        (
            (_ARMS[arm], f"{goodput[arm]:,.0f}", f"{calm:,.0f}", f"{goodput['efficiency'][arm]:.2f}")
            for arm, calm in goodput["calm"].items()
        ),
    )


def _time_to_loss(figures: Figures) -> str:
    return table(
        ("system", "seconds to the loss", "steps to the loss", "kills in that time"),
        (
            (_ARMS[arm], f"{run['seconds']:.0f}", f"{run['step']:.0f}", str(run["kills"]))
            for arm, run in figures["time_to_loss"]["arms"].items()
        ),
    )


def _faults(figures: Figures) -> str:
    soak, straggler, picture = figures["soak"], figures["straggler"], figures["picture"]
    speed = {name: case["speed"] for name, case in straggler.items() if name.endswith("grace")}
    sizes = " to ".join(map(str, (picture["replicas"], *(replicas for _, replicas in picture["sizes"]))))
    return _items(
        f"**The README's picture** (`picture`). A run that averages gradients goes from {sizes} replicas, and suffers "
        f"{picture['faults']} kills. At no step does its training loss differ by more than "
        f"{picture['loss_difference']:.6f} from that of {picture['replicas']} replicas without kills.",
        f"**Faults of all kinds** (`soak`). In {soak['minutes']:g} minutes a run met {sum(soak['faults'].values())} "
        f"faults, such as crashes and hangs (kills of the controller: {soak['faults'].get('controller', 0)}; stalls of "
        f"the disk: {soak['faults'].get('stall', 0)}). It had to undo {soak['commits_lost']} syncs, and kept "
        f"{soak['efficiency']:.0%} of the throughput of a run without faults. The two runs called a replica slow "
        f"{soak['false_alarms']} times. To suit so many faults, they had "
        "shorter timeouts and more restarts than by default, and `diloco.grace_s` was set.",
        "**A straggler** (`straggler`). One of four replicas is five times slower than the others, whose steps take "
        f"{straggler['step_s']:g} s. If every sync waits for it, they keep {speed['slow_without_grace']:.0%} of their "
        f"speed. With `diloco.grace_s`, which limits that wait to {straggler['grace_s']:g} s, they keep "
        f"{speed['slow_with_grace']:.0%}. If the replica instead hangs once for {straggler['hang_s']:g} s in a run of "
        f"{straggler['syncs']} syncs, they keep {speed['hung_without_grace']:.0%} without that limit and "
        f"{speed['hung_with_grace']:.0%} with it.",
    )


def _unattended(figures: Figures) -> str:
    loop, poison = figures["kill_loop"], figures["poison"]
    first, last = poison["poisoned_steps"]
    went_back = poison["go_back"]["went_back"]
    weights = f"were within {gap:g} of" if (gap := loop["largest_difference"]) else "were exactly"
    return _items(
        f"**The same command again** (`kill_loop`), with averaged gradients. After {sum(loop['kills'].values())} kills "
        f"the model had each of its {loop['samples']} samples once, and was exported once. Its weights "
        f"{weights} those of a run without kills. The command was given twice at once "
        f"{loop['refused']} times, and each time one of the two was refused.",
        f"**Bad data** (`poison`) in steps {first} to {last} of {poison['steps']}. The clean run ends at a "
        f"held-out loss of {poison['clean']['loss']:.2f}, and the poisoned one at "
        f"{poison['poisoned']['ratio']:.3f} times that. The "
        f"run that goes back ends at {poison['go_back']['ratio']:.3f} times that, after {len(went_back)} returns that "
        f"skip {sum(steps for _, _, steps in went_back)} steps of data.",
    )


def _resize(figures: Figures) -> str:
    resize = figures["resize"]

    def row(name: str, field: str, *path: str) -> tuple[str, ...]:
        values = (reduce(getitem, path, resize[field][arm]) for arm in ("updates", "gradients"))
        return (name, *(f"{value:.2f}" for value in values))

    rows = [
        row(f"{change}: {name}", field, way, key)
        for key, change in (("grow", "2 replicas become 6"), ("shrink", "6 replicas become 3"))
        for name, field, way in (
            ("longest pause, in steps", "pause_steps", "live"),
            ("all pauses together", "behind_steps", "live"),
            ("the pause by stop and resume", "pause_steps", "stop_and_resume"),
        )
    ]
    rows += [
        row("a move, the successor first: lost intervals of one replica", "lost_intervals", "successor_first"),
        row("a move, with `orchestrator.successor_timeout_s = 0`", "lost_intervals", "leave_first"),
    ]
    return table(("", "DiLoCo", "averaged gradients"), rows)


def _loss_at_changes(figures: Figures) -> str:
    measured = figures["loss_at_changes"]
    return table(
        ("change", "at step", "loss at that step", "highest after it", f"{measured['window']} steps after it"),
        (
            (
                f"`{change['key']}` from {change['before']} to {change['after']}",
                str(change["step"]),
                f"{change['with']['loss']:.2f} ({change['without']['loss']:.2f})",
                *(f"{change['with'][name]:+.2f} ({change['without'][name]:+.2f})" for name in ("highest", "end")),
            )
            for change in measured["changes"]
        ),
    )


def _simulator(figures: Figures) -> str:
    search = figures["simulator"]
    return (
        "The [fault simulator](design.md#what-the-simulator-proves) runs the real protocol on a virtual clock, through "
        f"random scenarios of faults. It plays {search['schedules_per_core_minute']:,} scenarios a minute on one core "
        f"(`simulator`). On average a scenario has {sum(search['faults'].values()) / search['schedules']:.1f} faults, "
        f"and lasts {search['virtual_s'] / search['schedules']:.0f} s of virtual time."
    )


def _overhead(figures: Figures) -> str:
    overhead = figures["overhead"]
    interval_s = overhead["sync_every"] * overhead["step_s_plain"]
    with_error = "{mean:.2f} ± {error:.2f}".format_map
    rendered = table(
        (
            f"against {overhead['sync_every']} steps without a sync ({interval_s:.1f} s)",
            "time added by the sync's work",
            "time added by waiting",
            "duration of the steps",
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
        f"{rendered}\n\nWith averaged gradients (`step`), a step takes {plain} times as long as with PyTorch's HSDP "
        f"(hybrid sharded data parallel), which tolerates no faults. It takes {torchft} times as long as with "
        "torchft's fault-tolerant HSDP."
    )


def _sync(figures: Figures) -> str:
    (case,) = figures["sync"]["cases"]
    rows = [
        (f"compression `{name}`", f"{method['seconds']:.2f}", f"{method['bytes'] / 1e6:.0f}")
        for name, method in case["methods"].items()
    ]
    baselines = (("torchft's DiLoCo", case["torchft_s"]), ("plain sockets, for the bytes alone", case["plain_s"]))
    rows += [(name, f"{seconds:.2f}", "") for name, seconds in baselines]
    return table(("method", "seconds for a sync", "MB sent by a rank"), rows)


def _own_loop(figures: Figures) -> str:
    own = figures["own_loop"]
    lines, step, seconds, weights = own["lines"], own["step_ratio"], own["recovery_s"], own["weights"]
    spread = "{median:.2f} s at the median and {worst:.2f} s at worst".format_map
    return _items(
        f"**The conversion** adds {lines['added']} lines and removes {lines['removed']}, apart from indentation.",
        f"**A step** takes {step['mean']:.3f} ± {step['error']:.3f} times the {own['step_s']['torchrun']['mean']:.2f} "
        "s that it takes under torchrun.",
        f"**After a kill** the survivor ends its next step after {spread(seconds['survivor'])}. The killed replica "
        f"ends its next after {spread(seconds['killed'])}, with {seconds['set_up']:.2f} s for the script's own set-up.",
        f"**The weights** after {own['steps']} steps differ by at most {weights['launch']:.6f} from those of one "
        f"process. Those of two processes under torchrun, without kills, differ by {weights['torchrun']:.6f}. The "
        f"training has moved them by up to {weights['moved']:.2f}.",
    )


def _own_data(figures: Figures) -> str:
    cases = figures["own_data"]["cases"]
    kinds = {
        "loader": "a shuffled `DataLoader`, whose dataset tokenizes",
        "stream": "a stream that tokenizes in `map`",
        "stream_collated": "a stream of texts, which `collate_fn` tokenizes",
    }
    header = ["", *dict.fromkeys(f"{case['replicas']} replicas" for case in cases)]
    cell = "{ratio:.2f} times {plain_ms:.0f} ms".format_map
    return table(
        header, [[text, *(cell(each) for each in cases if each["kind"] == kind)] for kind, text in kinds.items()]
    )


def _device(figures: Figures) -> str:
    diloco, gradients, memory = figures["device"]["diloco"], figures["device"]["gradients"], figures["host_memory"]
    counted = {
        "a DiLoCo sync of four replicas, with its snapshot": diloco["sync"],
        "a step between two such syncs": diloco["step"],
        "a step of four micro-batches with averaged gradients": gradients["step"],
        "the hash of weights and optimizer state, which averaged gradients compare": gradients["state_hash"],
    }
    rows = [
        [name, *(f"{counts[kind]:,}" for kind in ("launches", "waits", "peer_collectives"))]
        for name, counts in counted.items()
    ]
    peaks = " and ".join(
        f"{peak['reserved'] / 1e9:.1f} of {peak['estimated'] / 1e9:.1f} GB with {name}"
        for name, peak in (("DiLoCo", diloco["peak_bytes"]), ("averaged gradients", gradients["peak_bytes"]))
    )
    first, restarted = diloco["compiler"], diloco["after_restart"]
    header = ["", "kernel launches", "waits of the host", "collectives between replicas, each polled until it ends"]
    notes = _items(
        f"**GPU memory.** Of what the dry run estimates for tensors, torch's allocator reserves at most {peaks}.",
        f"**The compile cache.** The first start compiles {first['kernels_compiled']} kernels. A new process that gets "
        f"its cache compiles {restarted['kernels_compiled']}.",
        "**Host memory** (`host_memory`, in real runs of two ranks on the CPU, without the 16 bytes that a GPU would "
        f"hold). With DiLoCo the peak is {memory['fast_storage']:.0f} bytes per parameter, checkpoints included. If "
        f"the disk stalls for two intervals between syncs, it is {memory['slow_storage']:.0f}. The dry run plans for "
        f"{memory['planned']:.0f}, as it leaves out [a checkpoint's small copies](tuning.md#host-memory). Each figure "
        "is the difference between two models' peaks, and too rough for decimals.",
    )
    return f"{table(header, rows)}\n\n{notes}"


def _scale(figures: Figures) -> str:
    state, (few, many) = figures["large_state"], figures["many_replicas"]["runs"]
    crowd, data = figures["many_replicas"]["stand_ins"], {part["what"]: part for part in figures["data"]}
    to_torchtitan = [part["ratios"]["to_torchtitan"] for part in data.values() if "to_torchtitan" in part["ratios"]]
    converted = data["bytes in a JSON array"]["large"]
    return _items(
        f"**A large state** (`large_state`). A restarted rank fetches and verifies {state['bytes'] / 1e9:.0f} GB of "
        f"weights and optimizer state from another replica in {state['heal_s']:.1f} s. That is "
        f"{state['heal_ratio']:.1f} times as long as plain sockets take for the bytes. On a new host it takes "
        f"{state['first_heal_s']:.1f} s, as the memory must first be allocated. With `diloco.overlap_steps`, a sync of "
        f"that model pauses the training for {state['blocked_s']:.1f} s.",
        "**Many replicas** (`many_replicas`). The CPU time that a sync costs for each replica, over all processes, is "
        f"{few['cpu_ms']:.0f} ms in a run of {few['replicas']} replicas, and {many['cpu_ms']:.0f} ms in a run of "
        f"{many['replicas']}. The central services that coordinate the syncs (Lighthouse and registry) use "
        f"{crowd['cores']:.2f} cores for {crowd['stand_ins']:,} fake replicas, which call them but do not train.",
        f"**Data** (`data`). A rank's data loader delivers {min(to_torchtitan):.2f} to {max(to_torchtitan):.2f} times "
        "as many tokens a second as torchtitan's, depending on the kind of documents. Before a run, one JSON file is "
        f"converted to the loader's format at {converted['size'] / converted['convert_s'] / 1e6:.0f} MB/s.",
    )


def _store(figures: Figures) -> str:
    def rates(of: Figures) -> str:
        return f"{of['parallel']:.0f} against {of['serial']:.0f} MB/s: {of['ratio']:.1f} times"

    store, works = figures["store"], ("write", "write_google", "verify", "load")
    row = (f"{store['mb_per_s']:.0f} MB/s", f"{store['bytes'] / 1e9:.1f} GB", *(rates(store[work]) for work in works))
    return table(("each connection", "file", "write", "write to `gs://`", "verify", "load"), [row])


def _start(figures: Figures) -> str:
    start = figures["start"]
    return (
        f"In a fresh clone `make run` takes {start['make_run_s']:.0f} s (`start`). Of that, {start['install_s']:.0f} s "
        f"go into installing {start['installed_gb']} GB of packages, with torch {start['torch']}, and preparing the "
        "data. Expect more if your downloads are slow, and with the default torch, which brings CUDA's libraries.\n\n"
        "Once all is installed, `elastic-train run llama3_debug` finishes its first training step "
        f"{start['start_s']:.1f} s after you enter the command (the median of {len(start['starts_s'])} starts). "
        f"Much of that goes into imports: torchtitan's trainer and nothing else takes {start['import_s']:.1f} s. The "
        "very first start also compiles the CPU kernels of the sync, unless `make` did so when it installed."
    )


def _headline(figures: Figures) -> str:
    efficiency, seconds = figures["goodput"]["efficiency"], figures["time_to_loss"]["arms"]
    gap = {name: arm["above_pct"] for name, arm in figures["long"]["arms"].items()}
    (short,) = (row["best"] for row in figures["learning"]["rows"] if row["method"] == "ours")
    arms = ("elastic", "torchft_hsdp", "torchrun_checkpoint")
    rendered = table(
        ("", "elastic_train", "torchft", "torchrun with checkpoints"),
        [
            ("throughput kept with a kill every 30 s, DiLoCo", *(f"{share:.0%}" for share in efficiency.values())),
            (
                "time to reach a given loss with a kill every 20 s, averaged gradients",
                *(f"{seconds[arm]['seconds']:.0f} s" for arm in arms),
            ),
        ],
    )
    return (
        f"{rendered}\n\nA killed replica trains again after {figures['recovery']['median_s']:.1f} s at the median.\n\n"
        f"After 200 syncs, one every 15 steps, DiLoCo on four replicas ends {gap['ours']:.1f}% above the held-out loss "
        f"of data parallel training, each at its best learning rate. Eight replicas end {gap['eight']:.1f}% above, and "
        f"a smaller model after only 30 syncs ends {short['above_data_parallel_pct']:.1f}% above. These runs have the "
        "defaults, which were tuned on those two models. Without "
        f"[isotropic updates](docs/tuning.md#isotropic-updates) the first gap is {gap['not_isotropic']:.1f}%, and if a "
        f"sync only takes the mean of the weights it is {gap['averaging']:.1f}%."
    )


_BLOCKS: Mapping[str, Callable[[Figures], str]] = {
    "headline": _headline,
    "long": partial(_long, labels={"long": _LEARNERS}),
    "long_tiny": partial(_long, labels={"long": _TINY_LEARNERS, **_OTHER_ORDERS}),
    "tiny_trials": _tiny_trials,
    "trials": _trials,
    "learning": _learning,
    "variations": _variations,
    "continuing": _continuing,
    "recovery": _recovery,
    "goodput": _goodput,
    "time_to_loss": _time_to_loss,
    "faults": _faults,
    "unattended": _unattended,
    "resize": _resize,
    "loss_at_changes": _loss_at_changes,
    "simulator": _simulator,
    "overhead": _overhead,
    "sync": _sync,
    "own_loop": _own_loop,
    "own_data": _own_data,
    "device": _device,
    "scale": _scale,
    "store": _store,
    "start": _start,
}
