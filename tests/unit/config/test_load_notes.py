"""Flags that an example took in an earlier release are not refused because the example or the rules have changed."""

import pytest

from elastic_train.config import ConfigError, load_config
from elastic_train.config.keys import value_of
from tests.support.paths import CONFIGS

DEBUG, CLUSTER = CONFIGS / "llama3_debug.toml", CONFIGS / "llama3_1b_slurm.toml"


@pytest.mark.parametrize(
    ("flags", "environ"), [({"diloco.engine": "torchft"}, {}), ({}, {"TORCHFT_LIGHTHOUSE": "http://other:29510"})]
)
def test_a_grace_window_that_cannot_work_is_ignored(flags, environ):
    loaded = load_config(CLUSTER, flags, environ)

    assert (load_config(CLUSTER, {}, {}).config.diloco.grace_s, loaded.config.diloco.grace_s) == (5, None)
    assert any(note.startswith("diloco.grace_s is ignored, because") for note in loaded.notes)


@pytest.mark.parametrize(
    ("key", "text", "default"),
    [("validation.seq_len", "20", None), ("validation.steps", "0", -1), ("validation.dataloader.num_workers", "2", 0)],
)
def test_a_holdout_alone_refuses_no_key_of_evaluations(key, text, default):
    loaded = load_config(DEBUG, {key: text}, {})

    assert value_of(loaded.config, key) == default
    assert any(note.startswith(f"{key} is ignored, because") for note in loaded.notes)
    with pytest.raises(ConfigError, match=key):
        load_config(DEBUG, {key: text, "validation.enable": "true"}, {})


@pytest.mark.parametrize(("replicas", "fewest", "notes"), [(4, 4, 1), (4, 3, 0), (1, 1, 0)])
def test_a_quorum_that_needs_all_replicas_is_a_note(replicas, fewest, notes):
    loaded = load_config(CLUSTER, {"orchestrator.replicas": str(replicas), "lighthouse.min_replicas": str(fewest)}, {})

    assert sum("leaves no room for a failure" in note for note in loaded.notes) == notes


def test_a_fault_after_the_end_is_a_note():
    notes = load_config(DEBUG, {"faults.at": '["0.0@40:kill", "0.0@50:kill"]'}, {}).notes

    (note,) = (note for note in notes if "after the end" in note)
    assert '"0.0@50:kill"' in note


def test_a_folder_may_begin_like_a_url(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s3:texts").mkdir()

    loaded = load_config(DEBUG, {"training.dataset": "s3:texts", "checkpoint.folder": "gs:/run"}, {})

    assert loaded.config.training.dataset == str(tmp_path / "s3:texts")
    assert any("is a local folder: for a store, write gs://run," in note for note in loaded.notes)
