"""No flag drops an earlier value of its own in silence."""

import shlex

import click
import pytest

from elastic_train.cli import cli, train_commands
from elastic_train.cli.config_flags import ConfigOption
from elastic_train.config import RunConfig
from scripts.testbed.launched_run import merged_flags

OPTIONS = [
    (name, option)
    for name, command in cli.commands.items()
    for option in command.params
    if isinstance(option, click.Option) and (not isinstance(option, ConfigOption) or option.key.field == "steps")
]


@pytest.fixture(autouse=True)
def trained(tmp_path, monkeypatch) -> list[RunConfig]:
    """The configs with which `run` would have trained."""
    configs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(train_commands, "_train", lambda loaded, *_, verbose: configs.append(loaded.config) or 0)
    return configs


def two_values(option: click.Option) -> list[str]:
    if isinstance(option.type, click.Choice):
        return list(option.type.choices)[:2]
    return ["0.25", "0.5"] if isinstance(option.type, click.types.FloatParamType) else ["1", "2"]


def test_every_single_valued_flag_refuses_two_values(call):
    tried = set()
    for name, option in OPTIONS:
        # A pair such as --a/--no-a would have two values without taking one.
        assert not option.secondary_opts
        if option.is_flag or option.multiple or len(values := two_values(option)) < 2:
            continue
        code, _, err = call(name, option.opts[0], values[0], option.opts[-1], values[1])
        assert code == 2
        assert f"{option.opts[0]} is given twice, as {values[0]} and {values[1]}: " in err
        tried.add(name)
    assert tried >= {"init", "run", "sweep", "simulate", "inject", "export", "generate", "controller-job"}


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--training.seq-len 64 --training.seq_len=32", "--training.seq_len is given twice, as 64 and 32"),
        ("--checkpoint.enable --checkpoint.no-enable", "--checkpoint.enable is given twice, as true and false"),
        ("--run-dir a llama3_tiny --run_dir 'b c'", "--run_dir is given twice, as a and 'b c'"),
        ("--debug.seed 1 --debug.seed 2 --debug.seed 1", "--debug.seed is given 3 times, as 1 and 2"),
        ("--faults.at [] --faults.at '[\"0.0@5:kill\"]'", "with all values in one array"),
    ],
)
def test_other_spellings_are_the_same_flag(call, trained, flags, expected):
    code, _, err = call("run", *shlex.split(flags))
    assert (code, trained, expected in err) == (2, [], True), err


@pytest.mark.parametrize(
    "flags",
    [
        "--optimizer.lr 1e-3 --optimizer.lr 0.001",
        "--checkpoint.enable --checkpoint.enable yes",
        "--run_dir a --run-dir ./a/",
        "--job.description a --job.description '\"a\"'",
    ],
)
def test_the_same_value_twice_is_harmless(call, trained, flags):
    assert (call("run", *shlex.split(flags))[0], len(trained)) == (0, 1)


def test_a_value_that_looks_like_a_flag_is_not_counted(call):
    assert "given twice" not in call("generate", "--prompt", "--seed", "--seed", "1")[2]


def test_the_remedy_for_two_datasets_trains_on_both(call, trained):
    code, _, err = call("run", "--training.dataset", "org/a", "--training.dataset", "org/b")
    assert code == 2
    assert call("run", *shlex.split(err.partition("a mixture with")[2]))[0] == 0
    assert [source.dataset for source in trained[0].training.sources] == ["org/a", "org/b"]


def test_repeated_sweep_flag_suggests_a_comma_list(call):
    err = call("sweep", "llama3_tiny", "--diloco.sync_every", "5", "--diloco.sync_every", "10")[2]
    assert "write --diloco.sync_every 5,10" in err


def test_scripts_merge_their_flags_so_that_the_last_holds():
    words = ["--a.b_c", "1", "--on", "--x=1", "--y", "-1", "--a.b-c", "2", "--x", "3"]
    assert merged_flags(*words) == ["--on", "--y", "-1", "--a.b-c", "2", "--x", "3"]
