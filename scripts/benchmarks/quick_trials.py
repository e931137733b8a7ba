"""``bench_quality trials``: ways to train that were tried with the quick trainer, each against its reference."""

from __future__ import annotations

import json
import math
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import click
import torch
from pydantic import TypeAdapter, ValidationError
from rich.table import Table

from elastic_train.events import read_all
from scripts.benchmarks.quality_models import MODELS
from scripts.benchmarks.quick_model import QuickModel
from scripts.benchmarks.quick_trainer import QuickTrial, train
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, show_table

Keys = Mapping[str, Any]
"""Fields of a ``QuickTrial``."""


class Method(NamedTuple):
    """A way to train, and the settings that were tried for it. The best of them counts."""

    name: str
    keys: Keys
    tried: Sequence[Keys] = ({},)


def _with(keys: Keys, *methods: Method) -> list[Method]:
    return [method._replace(keys={**method.keys, **keys}) for method in methods]


def _rates(*rates: float) -> list[Keys]:
    return [{"rate": rate} for rate in rates]


_PARALLEL = {"interval": 0}
_PLAIN = {"outer_lr": 1, "outer_momentum": 0}
_SECOND = {"moments": "second"}
_ISOTROPIC = {"isotropic": "mean", "tensors": "layers", "gain": 1.5}
_AS_IN_ISOLOCO = {"outer_lr": 1.2, "outer_momentum": 0.77}
_ISOLOCO = {"isotropic": "mean", "svd": True, **_AS_IN_ISOLOCO}
_MT_DAO = {"optimizer": "MT-DAO", "beta1": 0.99, "beta2": 0.999, "omega": 0.9, "moments": "both", **_PLAIN}
_SPARSE = {"sparse": 128}
_LONG_MEMORY = {"beta2": 0.997}
_TINY = {"model": "tiny", "interval": 20, "rate": 1.2e-2}
_BEST_PARALLEL = Method("data parallel", _PARALLEL | {"rate": 1.2e-2})
_DILOCO = Method("DiLoCo", {})
_WITH_SECOND = Method("second moment averaged", _SECOND)
_WITH_ISOTROPIC = Method("isotropic updates", _ISOTROPIC)
_RIVALS = (_DILOCO, _WITH_SECOND, _WITH_ISOTROPIC)
_OF_TINY = [
    _BEST_PARALLEL,
    _DILOCO,
    _WITH_SECOND,
    Method("`beta2` 0.997", _LONG_MEMORY),
    Method("isotropic updates and `beta2` 0.997", _ISOTROPIC | _LONG_MEMORY),
]

GROUPS: Mapping[str, tuple[Keys, Sequence[Method]]] = {
    "small": (
        {},
        [
            _BEST_PARALLEL._replace(tried=[*_rates(6e-3, 1.2e-2, 2.4e-2), {"beta2": 0.95}, _LONG_MEMORY]),
            _DILOCO._replace(tried=_rates(3e-3, 6e-3, 1.2e-2)),
            _WITH_SECOND._replace(tried=_rates(3e-3, 6e-3, 1.2e-2)),
            _WITH_ISOTROPIC._replace(tried=_rates(3e-3, 6e-3, 1.2e-2)),
            Method("the same with gain 2", _ISOTROPIC | {"gain": 2}),
            Method("the same with gain 3", _ISOTROPIC | {"gain": 3}),
            Method("IsoLoCo, by an SVD of all matrices", _ISOLOCO, _rates(3e-3, 6e-3, 1.2e-2)),
            Method("isotropic before the average", {"isotropic": "each", **_AS_IN_ISOLOCO}),
            Method("plain averaging", _PLAIN, _rates(6e-3, 1.2e-2, 2.4e-2, 4.8e-2)),
            Method("MT-DAO", _MT_DAO, _rates(6e-3, 1.2e-2, 2.4e-2, 4.8e-2)),
            Method("sparse updates (SparseLoCo)", _SPARSE | _PLAIN, _rates(6e-3, 1.2e-2, 2.4e-2, 4.8e-2)),
            Method("sparse and isotropic updates", _SPARSE | _ISOTROPIC),
            Method("DiLoCo with 40 % more steps", {"steps": 4200}),
        ],
    ),
    "another seed": ({"seed": 2}, [_BEST_PARALLEL, *_RIVALS]),
    "2 replicas": ({}, [_BEST_PARALLEL, *_with({"replicas": 2}, *_RIVALS)]),
    "8 replicas": ({}, [_BEST_PARALLEL, *_with({"replicas": 8}, *_RIVALS)]),
    "an interval of 100": ({}, [_BEST_PARALLEL, *_with({"interval": 100}, *_RIVALS)]),
    "Muon": ({"optimizer": "Muon"}, [_BEST_PARALLEL, *_RIVALS]),
    "a trained model": (
        {"continues": True, "steps": 300},
        [
            method._replace(tried=_rates(1.5e-3, 3e-3, 6e-3, 1.2e-2))
            for method in (_BEST_PARALLEL, *_with(_PLAIN, *_RIVALS))
        ],
    ),
    "tiny, shuffled": (
        _TINY,
        [
            *_OF_TINY,
            _WITH_ISOTROPIC,
            Method("second moment averaged in the layers alone", _SECOND | {"tensors": "layers"}),
            Method("second moment averaged outside the layers", _SECOND | {"tensors": "others"}),
            *(Method(f"second moment averaged in {bits} bits", _SECOND | {"bits": bits}) for bits in (16, 8, 4)),
        ],
    ),
    "tiny, documents in order": (_TINY | {"in_order": True}, _OF_TINY),
}
"""The keys that the methods of each group share, and those methods. The first is the reference of the others."""


class QuickResults:
    """The held-out losses of quick trials, one line of JSON each. A trial that is in the file is not run again."""

    def __init__(self, file: Path, *, compiled: bool) -> None:
        self._file = file
        self._model = cache(lambda name: QuickModel(MODELS[name], compiled=compiled))
        records = read_all(file) if file.exists() else []
        self._known = {QuickTrial(**record["trial"]): record["loss"] for record in records}

    def loss(self, keys: Keys) -> float | None:
        """Return None if it is not finite."""
        trial = QuickTrial(**keys)
        if trial not in self._known:
            loss = train(trial, self._model(trial.model))
            self._known[trial] = round(loss, 4) if math.isfinite(loss) else None
            line = json.dumps({"trial": keys, "loss": self._known[trial]})
            click.echo(line, err=True)
            with self._file.open("a", encoding="utf-8") as file:
                file.write(line + "\n")
        return self._known[trial]


def _trials(context: click.Context, argument: click.Parameter, texts: tuple[str, ...]) -> list[Method]:
    methods = []
    for text in texts:
        try:
            keys = tomllib.loads(f"keys = {{{text}}}")["keys"]
            names = [field.name for field in fields(QuickTrial)]
            if unknown := keys.keys() - names:
                raise click.BadParameter(f"a trial has no key {min(unknown)}, only {', '.join(names)}")
            TypeAdapter(QuickTrial).validate_python(keys)
        except (tomllib.TOMLDecodeError, ValidationError) as error:
            raise click.BadParameter(f"{text}: {error}") from error
        methods.append(Method(text, keys))
    return methods


@click.command("trials", context_settings=CONTEXT)
@click.argument("own", nargs=-1, callback=_trials, metavar="[TRIAL]...")
@click.option(
    "--results",
    default="outputs/bench_quality_trials.jsonl",
    show_default=True,
    type=click.Path(path_type=Path, dir_okay=False),
    help="Keeps each trial's result, so that an interrupted search goes on. Remove it after a change of the code.",
)
@click.option(
    "--compile/--no_compile",
    "compiled",
    default=True,
    show_default=True,
    help="Compiling the model takes a minute and a C++ compiler, and saves a third of the time.",
)
@JSON
def quick_trials(own: list[Method], results: Path, compiled: bool, as_json: bool) -> int:
    """Train in plain PyTorch, with replicas that take turns on one core, and print the held-out losses. It starts no
    run, and so can try what the product does not have. A trial of the small model takes about seven minutes.

    Without a TRIAL it repeats the published ones. A TRIAL is fields of QuickTrial (scripts/benchmarks/quick_trainer.py)
    as in an inline table of TOML. The first is the reference of the others. This compares data parallel training
    with DiLoCo that also averages Adam's second moment, in 8 bits:

    \b
        bench_quality trials 'interval = 0, rate = 1.2e-2' 'moments = "second", bits = 8'

    With --json the last line has `groups`, and in each a row for each method: its name, `tried` (each trial with its
    loss), the lowest `loss`, and `above_pct`, its distance to the first row's. A loss that is not finite is null.
    """
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results.parent.mkdir(parents=True, exist_ok=True)
    stored = QuickResults(results, compiled=compiled)
    groups = {name: rows_of(*group, stored) for name, group in ({"own": ({}, own)} if own else GROUPS).items()}
    if as_json:
        click.echo(json.dumps({"groups": groups}))
    else:
        _show(groups)
    return PASSED


def rows_of(shared: Keys, methods: Sequence[Method], stored: QuickResults) -> list[dict[str, Any]]:
    """Return the figures of a group's methods."""
    rows: list[dict[str, Any]] = []
    for method in methods:
        trials = [{**shared, **method.keys, **keys} for keys in method.tried]
        tried: list[dict[str, Any]] = [{"trial": keys, "loss": stored.loss(keys)} for keys in trials]
        loss = min((each["loss"] for each in tried if each["loss"] is not None), default=None)
        reference = rows[0]["loss"] if rows else loss
        above_pct = round(100 * (loss / reference - 1), 2) if loss and reference else None
        rows.append({"method": method.name, "tried": tried, "loss": loss, "above_pct": above_pct})
    return rows


def _show(groups: Mapping[str, Sequence[Mapping[str, Any]]]) -> None:
    table = Table("group", "method", "trials", "lowest loss", "above the first", box=None)
    for name, rows in groups.items():
        for row in rows:
            above = "" if row["above_pct"] is None else f"{row['above_pct']:+.1f} %"
            table.add_row(name, row["method"], str(len(row["tried"])), str(row["loss"] or "diverged"), above)
    show_table(table)
