"""The last value of a flag counts, and a note says so."""

import json
import shlex
from pathlib import Path

import click
import pytest

from elastic_train.cli import cli, train_commands
from elastic_train.cli.config_flags import ConfigOption
from elastic_train.config import Loaded
from elastic_train.config.keys import value_of
from elastic_train.tools.sweep import sweep_command

OPTIONS = [
    (name, option)
    for name, command in cli.commands.items()
    for option in command.params
    if isinstance(option, click.Option) and (not isinstance(option, ConfigOption) or option.key.field == "steps")
]


@pytest.fixture(autouse=True)
def trained(tmp_path, monkeypatch) -> list[Loaded]:
    """The configs and notes with which `run` would have trained."""
    runs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(train_commands, "_train", lambda loaded, *_, **__: runs.append(loaded) or 0)
    return runs


def two_values(option: click.Option) -> list[str]:
    if isinstance(option.type, click.Choice):
        return list(option.type.choices)[:2]
    return ["0.25", "0.5"] if isinstance(option.type, click.types.FloatParamType) else ["1", "2"]


def test_every_single_valued_flag_has_a_note_on_two_values(call):
    tried = set()
    for name, option in OPTIONS:
        # A pair such as --a/--no-a would have two values without taking one.
        assert not option.secondary_opts
        if name in ("run", "launch") or option.is_flag or option.multiple or len(values := two_values(option)) < 2:
            continue
        code, _, err = call(name, option.opts[0], values[0], option.opts[-1], values[1], "--help")
        assert (code, err) == (0, f"note: {option.opts[0]} is given twice, and the last value counts: {values[1]}\n")
        tried.add(name)
    assert tried >= {"init", "submit", "sweep", "simulate", "inject", "export", "generate", "controller-job"}


STEPS = "--fault_tolerance.enable --fault_tolerance.semi_sync_method diloco --fault_tolerance.sync_steps"
EVERY = "--diloco.sync_every"


@pytest.mark.parametrize(
    ("flags", "key", "value", "note"),
    [
        ("--training.seq-len 64 --training.seq_len=32", "training.seq_len", 32, "--training.seq_len is given twice"),
        ("--checkpoint.enable --checkpoint.no-enable", "checkpoint.enable", False, "counts: false"),
        ("--debug.seed 1 --debug.seed 2 --debug.seed 1", "debug.seed", 1, "3 times, and the last value counts: 1"),
        ("--training.steps many --training.steps 9", "training.steps", 9, "counts: 9"),
        ("--run-dir s3://a llama3_tiny --run_dir 'b c'", "training.dataset", "stdlib", "counts: 'b c'"),
        (f"{STEPS} 5 {EVERY} 20", "diloco.sync_every", 20, "names of one key, and the last value counts: 20"),
        (f"{EVERY} 20 {STEPS} 5", "diloco.sync_every", 5, "names of one key, and the last value counts: 5"),
        (f"{EVERY} 4 {STEPS} 5 {EVERY} 20", "diloco.sync_every", 20, "names of one key, and the last value counts: 20"),
    ],
)
def test_a_run_takes_the_last_of_all_spellings_and_keeps_the_note(call, trained, flags, key, value, note):
    assert call("run", *shlex.split(flags)) == (0, "", "")
    assert value_of(trained[0].config, key) == value
    assert note in "\n".join(trained[0].notes)


def test_the_same_value_twice_has_no_note(call, trained):
    assert call("run", "--training.steps", 9, "--training.steps=9")[0] == 0
    assert "twice" not in "".join(trained[0].notes)


def test_a_value_that_looks_like_a_flag_is_not_counted(call):
    assert "given twice" not in call("generate", "--prompt", "--seed", "--seed", "1")[2]


@pytest.mark.parametrize(
    ("flag", "value"), [("--scheduler.environment", '["KEY=secret"]'), ("--resume", "s3://key:secret@bucket")]
)
def test_the_note_shows_no_credentials(call, flag, value):
    err = call("submit", flag, "[]", flag, value, "--help")[2]
    assert ("is given twice" in err, "secret" in err) == (True, False)


def test_json_stays_clean(call):
    code, out, err = call("simulate", "llama3_tiny", "--json", "--hours", 9, "--hours", 0.01)
    assert (code, bool(json.loads(out))) == (0, True)
    assert "the last value counts: 0.01" in err


def test_a_sweep_takes_the_last_list_and_orders_its_runs_whatever_the_order_of_flags(call, monkeypatch):
    grids = []
    monkeypatch.setattr(sweep_command, "sweep", lambda grid, **_: grids.append(grid) or 0)
    rates, intervals = ("--optimizer.lr", "0.1,0.2"), (EVERY, "5,10")

    assert call("sweep", "llama3_tiny", *rates, *intervals)[0] == 0
    assert call("sweep", "llama3_tiny", EVERY, "2,4", *intervals, *rates)[0] == 0

    assert grids[0].digest == grids[1].digest
    assert grids[1].points[1].name == "02-lr-0.1-sync_every-10"


@pytest.mark.parametrize("data", ["--data o/a", "--data o/a --data o/b --data o/c"])
def test_init_takes_the_last_selection_unless_each_dataset_has_one(call, data):
    code, _, err = call("init", *data.split(), "--split", "first", "--split", "last")

    text = Path("my_run.toml").read_text()
    assert (code, text.count('split = "last"'), "first" in text) == (0, data.count("--data"), False)
    assert err == "note: --split is given twice, and the last value counts: last\n"
