import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer
from tokenizers.models import WordLevel

from elastic_train.config import ConfigError, load_config, to_toml
from elastic_train.config.keys import value_of
from elastic_train.config.outer_settings import ISOTROPIC_GAIN

KEYS = ("diloco.outer_lr", "diloco.outer_momentum", "diloco.outer_warmup", "optimizer.beta2")
RELEASED = (0.7, 0.9, 0, 0.95)
TINY = {"model.flavor": "tiny", "training.local_batch_size": "4", "training.seq_len": "64"}
LLAMA_8B = {"model.flavor": "8B", "training.local_batch_size": "8", "training.seq_len": "8192"}
ON_64_GPUS = LLAMA_8B | {"orchestrator.procs_per_replica": "64", "training.local_batch_size": "1"}


@pytest.fixture(scope="module")
def empty(tmp_path_factory):
    file = tmp_path_factory.mktemp("config") / "empty.toml"
    file.touch()
    return file


def run(replicas=4, steps=600, interval=20):
    sizes = {
        "orchestrator.replicas": replicas,
        "training.dataloader.virtual_shards": 1024,
        "training.steps": steps,
        "diloco.sync_every": interval,
    }
    return {key: str(value) for key, value in sizes.items()}


def settings(loaded):
    return tuple(value_of(loaded.config, key) for key in KEYS)


def stored(loaded, folder):
    (folder / "config.toml").write_text(to_toml(loaded.config))
    return folder / "config.toml"


@pytest.mark.parametrize(
    ("flags", "chosen"),
    [
        (run(replicas=1), (1.0, 0.5, 6, 0.95)),
        (run(replicas=2), (1.0, 0.59, 9, 0.975)),
        (run(), (1.0, 0.67, 12, 0.987)),
        (run(steps=3000), (0.7, 0.77, 20, 0.987)),
        (run(interval=10), (0.84, 0.72, 15, 0.987)),
        (run(replicas=8, steps=3000, interval=100), (1.0, 0.74, 17, 0.99)),
        (run(replicas=64, steps=100_000), (0.7, 0.9, 54, 0.99)),
    ],
)
def test_outer_settings_follow_replicas_interval_and_length(empty, flags, chosen):
    loaded = load_config(empty, flags, {})

    assert settings(loaded) == chosen
    assert all(f"{key} = {value}" in loaded.outer_note for key, value in zip(KEYS, chosen, strict=True))


@given(st.integers(1, 1024), st.integers(1, 10**7), st.integers(1, 1000))
def test_no_choice_goes_beyond_the_published_values(empty, replicas, steps, interval):
    lr, momentum, warmup, beta2 = settings(load_config(empty, run(replicas, steps, interval), {}))

    assert 0.7 <= lr <= 1
    assert 0.5 <= momentum <= 0.9
    assert 0.95 <= beta2 <= 0.99
    assert warmup > 1


@pytest.mark.parametrize(
    ("named", "computed"),
    [
        ({"diloco.outer_lr": "0.7"}, RELEASED),
        ({"diloco.outer_momentum": "0.9"}, RELEASED),
        ({"diloco.outer_lr": "0.4"}, (0.4, 0.9, 0, 0.95)),
        ({"diloco.outer_momentum": "0"}, (0.7, 0.0, 0, 0.95)),
    ],
)
def test_nothing_is_chosen_for_a_config_that_names_rate_or_momentum(empty, named, computed):
    assert settings(load_config(empty, run() | named, {})) == computed


def test_a_named_beta2_or_warmup_stays(empty):
    loaded = load_config(empty, run() | {"optimizer.beta2": "0.95", "diloco.outer_warmup": "0"}, {})

    assert settings(loaded) == (1.0, 0.67, 0, 0.95)
    assert "beta2" not in loaded.outer_note


@pytest.mark.parametrize(
    ("flags", "is_hinted"),
    [
        ({"diloco.outer_lr": "0.7"}, True),
        ({"diloco.outer_lr": "0.7", "training.steps": "10000"}, False),
        ({"diloco.outer_lr": "0.7", "diloco.outer_warmup": "50"}, False),
        ({"diloco.outer_lr": "0.1"}, False),
        ({"diloco.outer_lr": "1", "diloco.outer_momentum": "0"}, False),
    ],
)
def test_the_hint_is_for_a_high_gain_in_a_short_run(empty, flags, is_hinted):
    assert ("leave both keys out" in load_config(empty, run() | flags, {}).outer_note) == is_hinted


def test_the_stored_config_keeps_the_choice_at_another_length(empty, tmp_path):
    first = load_config(empty, run(), {})
    file = stored(first, tmp_path)

    assert tomllib.loads(file.read_text())["diloco"]["outer_momentum"] == 0.67
    assert settings(load_config(file, run(replicas=8, steps=3000), {})) == settings(first)


@pytest.mark.parametrize("began_with", [{}, {"diloco.outer_momentum": "0"}, {"diloco.outer_lr": "0.7"}])
def test_a_resumed_run_keeps_what_it_began_with(empty, tmp_path, began_with):
    first = load_config(empty, run() | began_with, {})

    resumed = load_config(empty, run(replicas=8, steps=3000), {}, resumed=stored(first, tmp_path))

    assert settings(resumed) == settings(first)
    assert resumed.config.diloco.outer_nesterov == first.config.diloco.outer_nesterov
    assert "as in the resumed run" in resumed.outer_note


def test_a_resumed_run_changes_only_the_key_that_is_named(empty, tmp_path):
    file = stored(load_config(empty, run(), {}), tmp_path)

    assert settings(load_config(empty, {"diloco.outer_lr": "0.5"}, {}, resumed=file)) == (0.5, 0.67, 12, 0.987)


@pytest.mark.parametrize(("then", "now"), [(0.0, 0.01), (0.01, 0.0), (0.05, 0.01)])
def test_a_resumed_run_keeps_its_holdout(empty, tmp_path, then, now):
    file = stored(load_config(empty, {"validation.holdout": str(then)}, {}), tmp_path)
    (tmp_path / "own.toml").write_text(f"[validation]\nholdout = {now}\n")

    loaded = load_config(tmp_path / "own.toml", {}, {}, resumed=file)

    assert (loaded.config.validation.holdout, loaded.config.validation.enable) == (then, then > 0)
    assert any("as in the resumed run" in note for note in loaded.notes)


GRADIENTS = {"diloco.averaging": "gradients"}


def test_averaged_gradients_keep_the_optimizer_of_ordinary_training(empty):
    loaded = load_config(empty, run() | GRADIENTS, {})
    assert (loaded.config.optimizer.beta2, loaded.outer_note, loaded.notes) == (0.95, "", ())


def test_a_run_that_changes_to_diloco_counts_the_syncs_after_the_change(empty):
    changing = load_config(empty, run(steps=3000) | GRADIENTS | {"diloco.gradient_steps": "2400"}, {})
    assert settings(changing) == settings(load_config(empty, run(steps=600), {}))


def test_diloco_after_a_run_of_gradients_gets_chosen_settings_and_keeps_beta2(empty, tmp_path):
    first = load_config(empty, run() | GRADIENTS, {})

    resumed = load_config(empty, run(), {}, resumed=stored(first, tmp_path))

    assert settings(resumed) == (*settings(load_config(empty, run(), {}))[:3], 0.95)


def test_keys_of_diloco_are_noted_and_torchfts_engine_is_refused_with_gradients(empty):
    of_diloco = {"diloco.fragments": "2", "diloco.compression": "int8"}
    notes = " ".join(load_config(empty, run() | GRADIENTS | of_diloco | {"diloco.grace_s": "1"}, {}).notes)
    assert "diloco.grace_s" not in notes
    assert all(key in notes for key in of_diloco)
    with pytest.raises(ConfigError, match="runs DiLoCo only"):
        load_config(empty, GRADIENTS | {"diloco.engine": "torchft"}, {})


@pytest.mark.parametrize("never_changes", [{}, {"diloco.gradient_steps": "600"}])
def test_the_stored_config_of_a_run_without_diloco_leaves_the_outer_optimizer_open(empty, tmp_path, never_changes):
    first = load_config(empty, run() | {"diloco.averaging": "gradients"} | never_changes, {})
    assert settings(first) == RELEASED
    assert ("never changes to DiLoCo" in first.outer_note) == bool(never_changes)

    file = stored(first, tmp_path)
    resumed = load_config(file, {"diloco.averaging": "updates"}, {}, resumed=file)

    assert settings(resumed) == (*settings(load_config(empty, run(), {}))[:3], RELEASED[3])


@pytest.mark.parametrize(("steps", "is_short"), [(80, True), (600, False)])
def test_a_warm_up_that_is_longer_than_the_run_is_explained(empty, steps, is_short):
    note = load_config(empty, run(replicas=2, steps=steps), {}).outer_note
    assert ("shorter than that warm-up" in note) == is_short


WEIGHTS = {"checkpoint.initial_load_path": "/weights"}


@pytest.mark.parametrize("weights", [WEIGHTS, {"checkpoint.initial_load_in_hf": "true", "model.hf_assets_path": "/hf"}])
@pytest.mark.parametrize(("flags", "beta2"), [(run(replicas=2, steps=40), 0.975), (run(steps=30_000), 0.987)])
def test_a_run_from_weights_averages_plainly(empty, weights, flags, beta2):
    loaded = load_config(empty, flags | weights, {})

    assert settings(loaded) == (1.0, 0.0, 0, beta2)
    assert not loaded.config.diloco.outer_nesterov
    assert loaded.outer_note.startswith("chosen for continuing a model with ")
    assert not any("diloco.outer" in note for note in loaded.notes)


@pytest.mark.parametrize(
    "named",
    [
        {"diloco.outer_lr": "0.7"},
        {"diloco.outer_momentum": "0.5"},
        {"diloco.outer_warmup": "5"},
        {"diloco.outer_nesterov": "true"},
    ],
)
def test_weights_change_nothing_for_a_config_that_asks_for_momentum(empty, named):
    from_weights, from_random = (load_config(empty, run() | named | start, {}) for start in (WEIGHTS, {}))

    assert from_weights.config.diloco == from_random.config.diloco
    assert from_weights.outer_note == from_random.outer_note


def test_keys_that_agree_with_plain_averaging_stay_in_a_run_from_weights(empty):
    named = {"diloco.outer_warmup": "0", "diloco.outer_nesterov": "false", "optimizer.beta2": "0.9"}

    assert settings(load_config(empty, run() | WEIGHTS | named, {})) == (1.0, 0.0, 0, 0.9)


@pytest.mark.parametrize(("then", "now"), [(WEIGHTS, WEIGHTS), (WEIGHTS, {}), ({}, WEIGHTS)])
def test_a_resumed_run_keeps_its_settings_whatever_weights_are_named(empty, tmp_path, then, now):
    first = load_config(empty, run() | then, {})
    file = stored(first, tmp_path)

    for config in (empty, file):
        assert load_config(config, run() | now, {}, resumed=file).config.diloco == first.config.diloco


@pytest.mark.parametrize(
    ("flags", "gain"),
    [
        (run() | TINY, 1.5),
        (run(replicas=2) | TINY, 1.5),
        (run(steps=6000, interval=30) | LLAMA_8B, 1.5),
        (run() | TINY | {ISOTROPIC_GAIN: "0"}, 0),
        (run(steps=100) | TINY | {ISOTROPIC_GAIN: "2"}, 2),
        (run(steps=580) | TINY, 0),
        (run(replicas=1) | TINY, 0),
        (run(interval=2) | TINY, 0),
        (run() | TINY | {"model.flavor": "debugmodel"}, 0),
        (run() | TINY | {"model.flavor": "debugmodel", "training.local_batch_size": "64"}, 1.5),
        (run(steps=6000, interval=30) | LLAMA_8B | {"training.local_batch_size": "1"}, 0),
        (run(steps=6000, interval=200) | LLAMA_8B | {"model.flavor": "70B"}, 0),
        # docs/tuning.md: about 700,000 tokens between two syncs.
        (run(steps=6000, interval=11) | LLAMA_8B, 1.5),
        (run(steps=6000, interval=10) | LLAMA_8B, 0),
        (run(steps=6400, interval=16) | ON_64_GPUS, 1.5),
        (run(steps=6400, interval=16) | ON_64_GPUS | {"diloco.fragments": "16"}, 0),
        (run() | TINY | WEIGHTS, 0),
        (run() | TINY | GRADIENTS, 0),
        (run() | TINY | {"diloco.engine": "torchft"}, 0),
        (run() | TINY | {"diloco.outer_lr": "0.7"}, 0),
    ],
)
def test_updates_are_isotropic_where_that_was_seen_to_pay(empty, flags, gain):
    loaded = load_config(empty, flags, {})

    assert loaded.config.diloco.isotropic_gain == gain
    assert (ISOTROPIC_GAIN in loaded.outer_note) == (gain == 1.5)


@pytest.mark.parametrize(
    ("flags", "beta2"),
    [
        (run(steps=3000) | TINY, 0.997),
        (run(steps=10**6) | TINY | {"training.local_batch_size": "1"}, 0.997),
        (run(steps=3000) | TINY | {"training.local_batch_size": "8"}, 0.994),
        (run(steps=3000) | TINY | {"training.dtype": "bfloat16"}, 0.997),
        (run(steps=3000) | TINY | {"training.dtype": "bfloat16", "optimizer.stochastic_rounding": "false"}, 0.99),
        (run(steps=1000) | TINY, 0.99),
        (run(steps=600) | TINY, 0.987),
        (run(steps=600, replicas=2) | TINY, 0.983),
        (run(steps=30_000) | LLAMA_8B, 0.987),
        (run(steps=3000, replicas=1) | TINY, 0.95),
        (run(steps=3000) | TINY | WEIGHTS, 0.987),
    ],
)
def test_the_second_moment_spans_enough_steps_for_rare_tokens(empty, flags, beta2):
    assert load_config(empty, flags, {}).config.optimizer.beta2 == beta2


def test_ranks_count_that_only_the_parallelism_implies(empty):
    flags = run(steps=3000) | TINY | {"model.name": "qwen3", "model.flavor": "tiny_moe"}
    flags |= {"parallelism.expert_parallel_degree": "4"}

    implied, named = (load_config(empty, flags | more, {}) for more in ({}, {"orchestrator.procs_per_replica": "4"}))

    assert implied.config == named.config


def test_rare_tokens_are_those_of_the_tokenizer(empty, tmp_path):
    vocabulary = {str(number): number for number in range(4096)}
    (tmp_path / "tokenizer.json").write_text(Tokenizer(WordLevel(vocabulary, "0")).to_str())

    flags = run(steps=3000) | TINY | {"training.local_batch_size": "16"}

    embedded, own = (load_config(empty, flags | {"model.hf_assets_path": path}, {}) for path in ("", str(tmp_path)))

    assert (embedded.config.optimizer.beta2, own.config.optimizer.beta2) == (0.988, 0.994)


@pytest.mark.parametrize(("then", "now"), [(run(), run(steps=100)), (run(steps=100), run(steps=3000))])
def test_a_resumed_run_keeps_its_gain_at_any_length(empty, tmp_path, then, now):
    first = load_config(empty, then | TINY, {})
    file = stored(first, tmp_path)

    for config in (empty, file):
        assert load_config(config, now | TINY, {}, resumed=file).config.diloco == first.config.diloco


def test_a_run_of_a_release_without_isotropic_updates_goes_on_without_them(empty, tmp_path):
    file = stored(load_config(empty, run(steps=3000) | TINY | {"optimizer.beta2": "0.987"}, {}), tmp_path)
    file.write_text(file.read_text().replace("isotropic_gain = 1.5\n", ""))

    for config in (empty, file):
        resumed = load_config(config, run(steps=3000) | TINY, {}, resumed=file).config
        assert (resumed.diloco.isotropic_gain, resumed.optimizer.beta2) == (0, 0.987)
