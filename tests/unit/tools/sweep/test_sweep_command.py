"""A sweep whose runs are all there: what it prints and writes."""

import dataclasses
import json

import pytest

from elastic_train.cli import main
from elastic_train.config import load_config
from elastic_train.tools.sweep.grid import make_grid
from elastic_train.tools.sweep.results import SweepFolder, read_trial
from elastic_train.tools.sweep.sweep_command import _which_loss
from tests.support import walkthrough

# In the order of the config, as the command line gives them.
FLAGS = {"training.steps": "60", "debug.seed": "1,2", "diloco.sync_every": "5,20", "faults.every_s": "30"}


@pytest.fixture
def config(tmp_path):
    file = tmp_path / "small.toml"
    file.write_text('[model]\nflavor = "tiny"\n[optimizer]\nlr = 0.002\n[training]\nsteps = 5000\n')
    return file


@pytest.fixture
def out(config, tmp_path):
    """The folder of a sweep of which every point has run."""
    grid = make_grid(config, FLAGS, {})
    folder = SweepFolder(tmp_path / "sweep", grid)
    for point in grid.points:
        walkthrough.write(folder.next_run(point))
    return folder.path


@pytest.fixture
def call(config, out, capsys):
    def call(*more: str) -> tuple[int, str]:
        flags = [word for key, text in FLAGS.items() for word in (f"--{key}", text)]
        with pytest.raises(SystemExit) as ended:
            main(["sweep", str(config), *flags, "--out", str(out), *more])
        assert isinstance(ended.value.code, int)
        told = capsys.readouterr()
        assert told.err.startswith("note: the models are compared with validation.holdout = 0.01")
        return ended.value.code, told.out

    return call


def test_it_shows_a_table_and_writes_a_picture_and_a_config_to_use(call, out, config):
    code, told = call()
    assert code == 0
    lines = told.splitlines()
    assert lines[0].split()[:3] == ["sync_every", "loss", "in"]
    assert [line.lstrip("> ").split()[0] for line in lines[1:3]] == ["5", "20"]
    assert sum(line.startswith(">") for line in lines) == 1
    assert "recommended: sync_every" in told
    assert (out / "sweep.png").read_bytes().startswith(b"\x89PNG")

    recommended = out / "recommended.toml"
    assert f"elastic-train run {recommended}" in told
    used = load_config(recommended, {}, {}).config
    assert used in [point.to_use for point in make_grid(config, FLAGS, {}).points]
    assert (used.training.steps, used.optimizer.lr, used.faults.every_s) == (5000, 0.002, 0.0)


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({}, "on held-out data"),
        ({"validation.dataset": "stdlib"}, "on training data"),
        ({"validation.dataset": "c4"}, "on held-out data"),
    ],
)
def test_only_other_data_is_called_held_out(config, out, more, said):
    grid = make_grid(config, FLAGS | ({"validation.enable": "true", **more} if more else {}), {})
    trial = read_trial(next(out.glob("*/run-1")))
    assert _which_loss(grid, {"one": dataclasses.replace(trial, validation_loss=5.0)}).endswith(said)


def test_json_is_one_object(call, out):
    code, told = call("--json")
    found = json.loads(told)
    assert code == 0
    assert [(one["values"], one["runs"]) for one in found["settings"]] == [
        ({"diloco.sync_every": "5"}, 2),
        ({"diloco.sync_every": "20"}, 2),
    ]
    first = found["settings"][0]
    assert first["bytes_per_token"] == pytest.approx(8 * 4096 / 800)
    assert first["tokens_per_s"] == pytest.approx(800 / 7.8)
    assert found["recommended"].keys() == {"diloco.sync_every"}
    assert found["config"] == str(out / "recommended.toml")
    assert found["missing"] == []


def test_no_more_places_are_made_than_there_are_runs(call):
    code, _ = call("--jobs", str(10**15))
    assert code == 0
