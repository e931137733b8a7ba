"""What the flags of ``elastic-train set`` become, and what the user is told if they are refused."""

import contextlib
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import ConfigError, RunConfig, load_config
from elastic_train.config.keys import keys
from elastic_train.config.live import GRACE, LATER_INTERVALS, LIVE_KEYS, SYNC_EVERY, with_settings
from elastic_train.config.mixture import SOURCES
from elastic_train.orchestrator.requested_settings import requested_settings
from elastic_train.replica.checkpoint.storage import FIXED_KEYS, differences, training_identity
from tests.support import mutations
from tests.support.paths import ROOT

STEP = 100
CONFIG = with_settings(
    RunConfig(),
    {
        "training.steps": 1000,
        SYNC_EVERY: 10,
        GRACE: 5.0,
        "checkpoint.enable": True,
        "validation.enable": True,
        SOURCES: [{"dataset": "org/web", "weight": 3.0}, {"dataset": "org/code"}],
    },
)
PLAN = {LATER_INTERVALS: {"50": 20, "500": 40}}


def request(values: dict[str, str], weights: dict[str, str] | None = None, run: dict[str, Any] | None = None):
    """Ask a run at step 100, whose config has the settings of ``run``."""
    return requested_settings(with_settings(CONFIG, run or {}), values, weights or {}, STEP)


def weights_in(settings: dict[str, Any]) -> list[tuple[tuple[int, float], ...]]:
    return [tuple(source.weights) for source in with_settings(CONFIG, settings).training.sources]


SCALARS = {
    SYNC_EVERY: ("50", 50),
    "optimizer.lr": (".5", 0.5),
    "training.steps": ("101", 101),
    "training.epochs": ("2", 2.0),
    GRACE: ("2.5", 2.5),
    "checkpoint.enable": ("false", False),
    "checkpoint.interval": ("30", 30),
    "validation.freq": ("40", 40),
}


@pytest.mark.parametrize("key", sorted({*LIVE_KEYS} - {LATER_INTERVALS, SOURCES}))
def test_a_live_key_becomes_its_setting(key: str) -> None:
    text, value = SCALARS[key]
    assert request({key: text}) == request({key.replace("_", "-"): text}) == {key: value}


def test_off_takes_the_grace_window_away() -> None:
    assert request({GRACE: "off"}) == request({GRACE: '"off"'}) == {GRACE: None}


def test_every_other_key_is_refused_with_what_to_do() -> None:
    others = sorted(keys().keys() - {*LIVE_KEYS})
    with pytest.raises(ConfigError) as caught:
        request(dict.fromkeys(others, "1"))
    for key, line in zip(others, str(caught.value).split("\n"), strict=True):
        assert line.startswith(f"{key} ")
        advice = "a new run" if key in {*FIXED_KEYS, "optimizer.name"} else "run --resume"
        assert ("scale --replicas N" if key == "orchestrator.replicas" else advice) in line
    assert {*others} >= FIXED_KEYS


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("training.seq_len", "32"),
        ("model.n_layers", "3"),
        ("model.rope_theta", "7.0"),
        ("training.local_batch_size", "3"),
    ],
)
def test_a_resume_is_advised_only_if_it_would_take_the_key(key: str, text: str) -> None:
    before, after = (load_config(ROOT / "configs/llama3_tiny.toml", flags, {}).config for flags in ({}, {key: text}))
    with pytest.raises(ConfigError) as caught:
        request({key: text})
    assert ("run --resume" in str(caught.value)) == (not differences(training_identity(before), after))


@pytest.mark.parametrize(
    ("values", "run", "text"),
    [
        ({}, {}, "name what to change: --weight, or one of diloco.sync_every,"),
        ({"diloco.sync_evry": "5"}, {}, "did you mean diloco.sync_every?"),
        ({SYNC_EVERY: "often"}, {}, 'diloco.sync_every wants an integer of at least 1, got "often"'),
        ({SYNC_EVERY: "0"}, {}, "diloco.sync_every wants"),
        ({SYNC_EVERY: str(2**53 + 1)}, {}, "diloco.sync_every wants at most 2^53"),
        ({SOURCES: "[]"}, {SOURCES: []}, "only the weights of training.sources"),
        ({SYNC_EVERY: "off"}, {}, "diloco.sync_every wants"),
        ({"optimizer.lr": "nan"}, {}, "optimizer.lr wants"),
        ({GRACE: "0"}, {}, "diloco.grace_s wants"),
        ({LATER_INTERVALS: "50"}, {}, "wants a table of steps and intervals from 1, such as { 2000 = 100 }"),
        (
            {SYNC_EVERY: "15"},
            {"diloco.fragments": 2},
            "diloco.sync_every = 15 is not divisible by diloco.fragments = 2",
        ),
        ({LATER_INTERVALS: "{ 200 = 15 }"}, {"diloco.fragments": 2}, "sync_every_from_step.200 = 15 is not divisible"),
        ({SYNC_EVERY: "3"}, {"diloco.overlap_steps": 3}, "one sync must end before the next begins"),
        ({"training.steps": "100"}, {}, "at step 100 already: name a later training.steps, or end the run with"),
        ({"training.steps": "500", "training.epochs": "2"}, {}, "both give the run's length: keep one of them"),
        (
            {"training.steps": "1001"},
            {"diloco.averaging": "gradients", "diloco.gradient_steps": 1000},
            "would change to DiLoCo after step 1000, and has not prepared for that: stop it and resume",
        ),
        ({"validation.freq": "40"}, {"validation.enable": False}, "resume it with --validation.enable"),
        ({"checkpoint.interval": "30"}, {"checkpoint.enable": False}, "has no effect: add --checkpoint.enable"),
        ({"checkpoint.interval": "30", "checkpoint.enable": "false"}, {}, "has no effect"),
        ({SOURCES: '[{dataset = "org/web"}, {dataset = "org/math"}]'}, {}, "for other data, stop it and resume"),
        ({SOURCES: '[{dataset = "org/code"}, {dataset = "org/web"}]'}, {}, "only the weights of training.sources"),
        ({SOURCES: '[{dataset = "org/web"}]'}, {}, "only the weights of training.sources"),
    ],
)
def test_a_refusal_says_why(values: dict[str, str], run: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        request(values, run=run)
    assert text in str(caught.value)


@pytest.mark.parametrize(
    ("values", "run"),
    [
        ({"checkpoint.interval": "30", "checkpoint.enable": "true"}, {"checkpoint.enable": False}),
        ({"training.steps": "2000"}, {"diloco.averaging": "gradients", "diloco.gradient_steps": 999}),
        ({"training.steps": "2000"}, {"diloco.averaging": "gradients", "diloco.gradient_steps": 2000}),
        ({"training.steps": "2000"}, {"diloco.averaging": "gradients"}),
    ],
)
def test_a_request_next_to_a_refusal_is_taken(values: dict[str, str], run: dict[str, Any]) -> None:
    assert request(values, run=run).keys() == values.keys()


@pytest.mark.parametrize(
    ("values", "run", "now", "later"),
    [
        ({LATER_INTERVALS: "{ 2_00 = 50 }"}, {}, 10, {"200": 50}),
        ({LATER_INTERVALS: "{ 100 = 30, 200 = 50 }"}, {}, 30, {"200": 50}),
        ({LATER_INTERVALS: "{ 200 = 50 }", SYNC_EVERY: "5"}, PLAN, 5, {"200": 50}),
        ({LATER_INTERVALS: "off"}, {LATER_INTERVALS: {"500": 40}}, 10, None),
        ({SYNC_EVERY: "5"}, PLAN, 5, {"500": 40}),
        ({SYNC_EVERY: "5"}, {LATER_INTERVALS: {"100": 20}}, 5, None),
    ],
)
def test_planned_intervals_that_have_begun_are_dropped(values, run, now: int, later) -> None:
    assert request(values, run=run) == {SYNC_EVERY: now, LATER_INTERVALS: later}


def test_a_new_plan_for_later_steps_keeps_the_present_interval() -> None:
    assert request({LATER_INTERVALS: "{ 800 = 80 }"}, run=PLAN) == {SYNC_EVERY: 20, LATER_INTERVALS: {"800": 80}}


@pytest.mark.parametrize(
    ("values", "weights"),
    [
        ({}, {"org/code": "0.5"}),
        ({}, {"1": ".5"}),
        ({SOURCES: '[{dataset = "org/web", weight = 3}, {dataset = "org/code", weight = 0.5}]'}, {}),
        ({SOURCES: '[{dataset = "org/web", weight = 3}, {dataset = "org/code", weight = 9}]'}, {"1": "0.5"}),
    ],
    ids=["name", "index", "key", "both"],
)
def test_a_weight_changes_its_source_alone(values: dict[str, str], weights: dict[str, str]) -> None:
    assert weights_in(request(values, weights)) == [((0, 3.0),), ((0, 0.5),)]


def test_a_name_that_is_a_number_counts_before_the_index() -> None:
    run = {SOURCES: [{"dataset": "/data/1"}, {"dataset": "/data/0"}]}
    assert weights_in(request({}, {"0": "7"}, run)) == [((0, 1.0),), ((0, 7.0),)]


def test_a_weight_replaces_the_planned_ones_that_have_begun_and_keeps_the_later() -> None:
    plan = {"weight_from_step": {"100": 2.0, "500": 4.0}}
    run = {SOURCES: [{"dataset": "org/web"} | plan, {"dataset": "org/code"} | plan]}
    assert weights_in(request({}, {"0": "0"}, run)) == [((0, 0.0), (500, 4.0)), ((0, 2.0), (500, 4.0))]


@pytest.mark.parametrize(
    ("weights", "run", "text"),
    [
        ({"0": "1"}, {SOURCES: []}, "the run reads one dataset, so it has no weights: add [[training.sources]]"),
        ({"org/cod": "1"}, {}, 'the run has no source "org/cod": did you mean org/code?'),
        ({"2": "1"}, {}, 'the run has no source "2": it has org/web, org/code'),
        *(({"0": text}, {}, "the weight of 0 wants a number") for text in ("-1", "inf", "nan", "true", "much", "")),
        ({"0": "0", "1": "0"}, {}, "weight"),
    ],
)
def test_a_wrong_weight_is_refused(weights: dict[str, str], run: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        request({}, weights, run)
    assert text in str(caught.value)


_WORDS = [
    "1",
    "20",
    "500",
    "0",
    "-1",
    "0.5",
    "1e308",
    "nan",
    "off",
    "true",
    "{}",
    "[]",
    "[{}]",
    "9" * 400,
    "1979-05-27",
]
_SIMPLE = st.sampled_from(_WORDS) | mutations.values.map(json.dumps) | st.text(max_size=8)
_TEXTS = (
    _SIMPLE
    | st.builds("{{ {} = {} }}".format, _SIMPLE, _SIMPLE)
    | st.builds(
        '[{{dataset = "org/web", {} = {}}}, {{dataset = "org/code"}}]'.format,
        st.sampled_from(["weight", "weight_from_step.200", "dataset_split", "other"]),
        _SIMPLE,
    )
)


@mutations.fuzz(100)
@given(
    st.dictionaries(
        st.sampled_from(LIVE_KEYS) | st.sampled_from([*LIVE_KEYS, "model.flavor", "x", ""]), _TEXTS, max_size=2
    ),
    st.dictionaries(st.sampled_from(["0", "1", "org/web", "", "\0"]), _SIMPLE, max_size=1),
)
def test_fuzz_any_text_gives_settings_that_can_travel_or_a_config_error(values, weights) -> None:
    with contextlib.suppress(ConfigError):
        settings = request(values, weights, PLAN)
        assert set() < settings.keys() <= {*LIVE_KEYS}
        assert json.loads(json.dumps(settings, allow_nan=False)) == settings
