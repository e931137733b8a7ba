"""Settings of a live run, and what the runs that resume it inherit of them."""

import json
from dataclasses import asdict

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from elastic_train.config import ConfigError, DilocoConfig, RunConfig, SourceConfig, TrainingConfig
from elastic_train.config.live import (
    LATER_INTERVALS,
    LIVE_KEYS,
    REPLICAS,
    SYNC_EVERY,
    ConfigHistory,
    check_settings,
    datasets_in,
    setting_of,
    settings_text,
    with_settings,
)
from elastic_train.config.mixture import SOURCES
from tests.support.config_texts import load
from tests.support.mutations import changed, fuzz, values

pytestmark = pytest.mark.usefixtures("in_tmp_path")

LR, MOMENTUM, WARMUP = "optimizer.lr", "diloco.outer_momentum", "diloco.outer_warmup"
SETTINGS = {
    SYNC_EVERY: 50,
    LATER_INTERVALS: {"200": 5, "1000": 8},
    LR: 0.25,
    "training.steps": 77,
    "training.epochs": 1.5,
    SOURCES: [{"dataset": "web", "weight": 3.0}, {"dataset": "code", "weight": 1.0, "weight_from_step": {"9": 2.0}}],
    "diloco.grace_s": 4.0,
    "checkpoint.enable": not RunConfig().checkpoint.enable,
    "checkpoint.interval": 7,
    "validation.freq": 9,
}


def through_json(value):
    return json.loads(json.dumps(value))


@pytest.mark.parametrize("key", LIVE_KEYS)
def test_a_setting_changes_its_key_alone_and_can_be_taken_back(key):
    first = RunConfig()

    config = with_settings(first, {key: SETTINGS[key]})

    assert [other for other in LIVE_KEYS if setting_of(config, other) != setting_of(first, other)] == [key]
    assert through_json(setting_of(config, key)) == setting_of(config, key) == SETTINGS[key]
    assert with_settings(config, through_json({key: setting_of(first, key)})) == first


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({SYNC_EVERY: 0}, "diloco.sync_every wants .*, got 0"),
        ({SYNC_EVERY: "5"}, 'diloco.sync_every wants .*, got "5"'),
        ({LATER_INTERVALS: {"soon": 5}}, "diloco.sync_every_from_step wants a table of steps and intervals"),
        ({SOURCES: [{"dataset": "a", "weight": -1}]}, "training.sources wants "),
        ({SOURCES: 3}, "training.sources wants "),
    ],
)
def test_a_value_of_another_type_is_refused_with_its_key(settings, message):
    with pytest.raises(ConfigError, match=message):
        with_settings(RunConfig(), settings)


@fuzz()
@given(st.sampled_from(LIVE_KEYS).flatmap(lambda key: st.tuples(st.just(key), changed(SETTINGS[key]) | values)))
@example((LR, None))
@example((LATER_INTERVALS, {"5": None}))
def test_any_setting_is_taken_or_refused(setting):
    key, value = setting
    try:
        config = check_settings(RunConfig(), {key: value})
    except ConfigError:
        return
    assert with_settings(RunConfig(), through_json({key: setting_of(config, key)})) == config


def test_settings_are_checked_against_other_keys_and_not_blamed_for_problems_of_those():
    config = RunConfig(diloco=DilocoConfig(fragments=2, outer_momentum=0.0, outer_nesterov=True))
    assert check_settings(config, {SYNC_EVERY: 6}).diloco.sync_every == 6

    with pytest.raises(ConfigError) as caught:
        check_settings(config, {SYNC_EVERY: 7, LATER_INTERVALS: {"50": 9}})

    assert [line.partition(" is not divisible")[0] for line in str(caught.value).splitlines()] == [
        "diloco.sync_every = 7",
        "diloco.sync_every_from_step.50 = 9",
    ]


def test_a_mixture_without_any_weight_is_refused():
    config = RunConfig(training=TrainingConfig(sources=(SourceConfig(dataset="a"), SourceConfig(dataset="b"))))
    with pytest.raises(ConfigError, match="weight"):
        check_settings(config, {SOURCES: [{"dataset": name, "weight": 0.0} for name in "ab"]})


def test_a_message_names_values_weights_and_keys_without_a_value():
    config = with_settings(RunConfig(), SETTINGS | {"diloco.grace_s": None})
    assert settings_text(config, [LATER_INTERVALS, SOURCES, "diloco.grace_s"]) == (
        "diloco.sync_every_from_step = {200 = 5, 1000 = 8}, the weights web = 3, code = 1, no diloco.grace_s"
    )


def test_sources_read_the_same_whatever_their_weights():
    assert datasets_in(SETTINGS[SOURCES]) == [{"dataset": "web"}, {"dataset": "code"}]
    assert datasets_in([{"dataset": "web", "dataset_split": "test"}]) != datasets_in([{"dataset": "web"}])


def at_rate(lr):
    return with_settings(RunConfig(), {LR: lr})


def stored(history):
    return ConfigHistory.from_json(through_json(asdict(history)))


@pytest.mark.parametrize(
    ("in_config", "flags", "resumed"), [(0.1, (), 0.2), (0.2, (), 0.2), (0.7, (), 0.7), (0.1, (LR,), 0.1)]
)
def test_a_resume_keeps_a_change_unless_a_flag_or_a_new_value_overrides_it(in_config, flags, resumed):
    history = stored(ConfigHistory().after(at_rate(0.1), {LR: 0.2, SYNC_EVERY: 5}))

    kept = history.for_resume(at_rate(in_config), flags)

    assert (kept.latest(LR, in_config), kept.latest(SYNC_EVERY, None)) == (resumed, 5)


@pytest.mark.parametrize("own_file", [True, False], ids=["the first file", "each run's stored config"])
def test_a_chain_of_resumes_keeps_the_last_change_of_each_key(own_file):
    config, history, expected = RunConfig(), ConfigHistory(), {}
    for settings in [{LR: 0.2}, {}, SETTINGS, {LR: 0.4, LATER_INTERVALS: None}, {LR: 0.2}, {}]:
        history = stored(history.after(config, settings))
        expected |= settings

        config = RunConfig() if own_file else config
        history = history.for_resume(config, ())
        config = with_settings(config, {key: history.latest(key, None) for key in history.changes})

        assert config == with_settings(RunConfig(), expected)


def test_a_change_that_was_overridden_does_not_return_at_the_next_resume():
    history = ConfigHistory().after(at_rate(0.1), {LR: 0.2}).for_resume(at_rate(0.1), [LR])
    assert stored(history.after(at_rate(0.1), {})).for_resume(at_rate(0.1), ()) == ConfigHistory()


@pytest.mark.parametrize(
    ("flags", "chosen"),
    [({}, [MOMENTUM, WARMUP]), ({WARMUP: "3"}, [MOMENTUM]), ({MOMENTUM: "0.5"}, []), ({"diloco.outer_lr": "0.5"}, [])],
)
def test_only_outer_settings_that_the_run_chose_follow_its_replicas(flags, chosen):
    loaded = load(flags=flags)
    assert list(ConfigHistory.of_new_run(loaded.config, loaded.left_open).chosen) == chosen


@pytest.mark.parametrize(
    ("settings", "flags", "chosen"),
    [
        ({}, (), {MOMENTUM: 0.71, WARMUP: 15}),
        ({}, (WARMUP,), {MOMENTUM: 0.71}),
        ({}, (MOMENTUM,), {}),
        ({MOMENTUM: 0.3}, (), {}),
    ],
)
def test_chosen_settings_go_on_following_after_a_resume_until_the_user_names_them(settings, flags, chosen):
    loaded = load()
    scaled = {REPLICAS: 6, MOMENTUM: 0.71, WARMUP: 15}
    history = stored(ConfigHistory.of_new_run(loaded.config, loaded.left_open).after(loaded.config, scaled))

    assert history.for_resume(with_settings(loaded.config, settings), flags).chosen == chosen


@pytest.mark.parametrize(("sizes", "most"), [([], 8), ([4, 1], 16), ([1, 9], 9)])
def test_a_resumed_run_keeps_the_room_that_its_first_size_gave_it(sizes, most):
    history = ConfigHistory(changes={REPLICAS: sizes} if sizes else {})
    assert history.most_replicas(with_settings(RunConfig(), {REPLICAS: sizes[-1] if sizes else 2})) == most


def test_a_scaled_run_gets_the_momentum_of_a_new_run_of_that_size_if_it_has_chosen_its_own():
    loaded, larger = load(), load(flags={REPLICAS: "6"}).config.diloco
    history = ConfigHistory.of_new_run(loaded.config, loaded.left_open)

    expected = {REPLICAS: 6, MOMENTUM: larger.outer_momentum, WARMUP: larger.outer_warmup}
    assert history.settings_for(6, loaded.config) == expected
    assert ConfigHistory().settings_for(6, loaded.config) == {REPLICAS: 6}


def test_keys_of_a_later_release_are_left_out_of_a_history():
    value = {"changes": {LR: [0.1, 0.2], "later.key": [1, 2]}, "chosen": {"later.key": 1}, "more": 1}
    assert ConfigHistory.from_json(value) == ConfigHistory(changes={LR: [0.1, 0.2]})


@pytest.mark.parametrize(
    "value",
    [
        None,
        [],
        {"changes": {}},
        {"changes": [], "chosen": {}},
        *({"changes": {LR: v}, "chosen": {}} for v in ([], 0.1)),
    ],
)
def test_a_history_of_another_form_is_refused(value):
    with pytest.raises(ValueError, match="no history"):
        ConfigHistory.from_json(value)
