import os
from pathlib import Path

import pytest

from elastic_train.config import ConfigError, load_config
from elastic_train.config.keys import to_toml
from elastic_train.config.script import reads_own_dataset
from elastic_train.config.torchtitan_schema import OPEN_LENGTH

SCRIPT = {"job.script": '["train.py", "--lr", "1"]', "training.steps": "100"}


def load(**flags):
    return load_config(Path(os.devnull), SCRIPT | {key.replace("__", "."): value for key, value in flags.items()}, {})


def test_a_script_trains_as_under_torchrun_and_is_found_from_any_folder():
    loaded = load()

    assert loaded.config.job.script == (str(Path.cwd() / "train.py"), "--lr", "1")
    assert loaded.config.diloco.averaging == "gradients"
    assert reads_own_dataset(loaded.config)
    assert not loaded.config.validation.enable
    assert not loaded.notes


def test_diloco_takes_the_plain_mean_of_a_script_s_weights_unless_told_otherwise():
    diloco = load(diloco__averaging="updates").config.diloco

    assert (diloco.outer_lr, diloco.outer_momentum, diloco.isotropic_gain) == (1, 0, 0)
    assert load(diloco__averaging="updates", diloco__outer_momentum="0.5").config.diloco.outer_momentum == 0.5


def test_keys_that_the_script_decides_are_refused():
    with pytest.raises(ConfigError) as refusal:
        load(optimizer__lr="0.5", training__seq_len="64", validation__freq="10")

    assert [line.split()[0] for line in str(refusal.value).split("\n")] == ["optimizer.lr", "training.seq_len"]
    assert load(validation__freq="10").config.validation.enable


def test_a_fault_beyond_training_steps_gets_no_note_as_a_script_may_have_further_stages():
    late = {"training.steps": "100", "faults.at": '["0.0@150:kill"]'}

    assert any("comes after the end of the run" in note for note in load_config(Path(os.devnull), late, {}).notes)
    assert not load(**late).notes


def test_the_keys_of_texts_are_in_force_once_the_config_names_some():
    config = load(training__dataset="stdlib", training__seq_len="64").config

    assert (reads_own_dataset(config), config.training.seq_len) == (False, 64)


@pytest.mark.parametrize("flags", [{}, {"training__dataset": "stdlib"}, {"diloco__averaging": "updates"}], ids=str)
def test_the_config_in_a_run_s_folder_loads_as_it_was(tmp_path, flags):
    config = load(**flags).config
    (stored := tmp_path / "config.toml").write_text(to_toml(config))

    loaded = load_config(stored, {}, {})
    assert (loaded.config, [note for note in loaded.notes if "not in force" in note]) == (config, [])


def test_without_steps_the_length_is_left_to_the_script_also_in_the_stored_config(tmp_path):
    loaded = load_config(Path(os.devnull), {"job.script": '["train.py"]', "diloco.averaging": "updates"}, {})
    (stored := tmp_path / "config.toml").write_text(to_toml(loaded.config))

    assert loaded.config.training.steps == OPEN_LENGTH
    assert str(OPEN_LENGTH) not in stored.read_text()
    assert "an open length" in loaded.outer_note
    assert load_config(stored, {}, {}).config == loaded.config
