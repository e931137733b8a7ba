import tomllib
from pathlib import Path

import numpy as np
import pytest

from elastic_train.api.arguments import config_arguments, override_flags
from elastic_train.config import ConfigError, RunConfig, load_config
from tests.support.paths import ROOT

TINY = ROOT / "configs/llama3_tiny.toml"


def as_config(settings: dict) -> RunConfig:
    with config_arguments(settings) as (path,):
        return load_config(Path(path), {}, {}).config


def as_overrides(settings: dict) -> RunConfig:
    return load_config(TINY, dict(flag[2:].split("=", 1) for flag in override_flags(settings)), {}).config


both_ways = pytest.mark.parametrize("load", [as_config, as_overrides])


@pytest.mark.parametrize("name", ["llama3_tiny", "llama3_8b", "reference"])
def test_the_tables_of_a_file_give_the_config_of_that_file(name):
    path = ROOT / f"configs/{name}.toml"

    assert as_config(tomllib.loads(path.read_text())) == load_config(path, {}, {}).config


@both_ways
def test_keys_may_be_nested_dotted_or_both(load):
    config = load({"training": {"steps": 7, "dataloader.virtual_shards": 64}, "training.seq_len": 32})

    assert (config.training.steps, config.training.dataloader.virtual_shards, config.training.seq_len) == (7, 64, 32)


@both_ways
def test_the_last_value_of_a_key_counts(load):
    with pytest.warns(UserWarning, match="^training.steps is given twice, and the last value counts: 20$"):
        assert load({"training": {"steps": 10}, "training.steps": 20}).training.steps == 20


@both_ways
@pytest.mark.parametrize("text", ["007", "true", "[1]", '"quoted"', "a\nb = 1\n", "--flag", "\\n 'ä' 🙂\x7f", ""])
def test_text_stays_text(load, text):
    assert load({"job.description": text}).job.description == text


@both_ways
def test_paths_tuples_numpy_and_none_are_converted(load, tmp_path):
    sources = ({"dataset": tmp_path, "weight": np.float64(0.5), "dataset_path": None}, {"dataset": "stdlib"})
    config = load({"training": {"sources": sources, "steps": np.int64(9)}, "debug.seed": None})

    first, second = config.training.sources
    assert (first.dataset, first.weight, second.dataset) == (str(tmp_path), 0.5, "stdlib")
    assert (config.training.steps, config.debug.seed) == (9, None)


@both_ways
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"training": {"steps": "9"}}, r'^-*training.steps wants an integer .*, got "9" \(string\)$'),
        ({"training.steps": len}, "^training.steps has a value of type builtin_function_or_method"),
        ({"run_dir": "here"}, "^run_dir is not a known key"),
        ({"job.description": "\udcff"}, "UTF-8 text"),
    ],
)
def test_a_wrong_value_is_refused_by_its_key(load, settings, message):
    with pytest.raises(ConfigError, match=message):
        load(settings)
