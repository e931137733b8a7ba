import json
import random

import pytest

from elastic_train.config import ConfigError, EnvironmentProblem, load_config
from elastic_train.tools.simulation.flags import MEANING
from elastic_train.tools.simulation.inputs import Duration, Inputs, given, inputs_of
from elastic_train.tools.simulation.measured import measured
from tests.support import walkthrough
from tests.support.paths import CONFIGS
from tests.support.simulated import inputs


def test_every_input_has_a_help_text():
    assert list(inputs().by_name()) == list(MEANING)


def test_durations_are_measured_from_a_run_log(tmp_path):
    seen = measured(walkthrough.write(tmp_path))
    assert {name: round(duration.mean, 6) for name, duration in seen.items()} == {
        "start_s": 5.0,
        "detect_s": 0.2,
        "restart_s": 2.8,  # detected at 8.2 s, its trainers are built at 11.0 s
        "cold_restart_s": 3.9,  # the first start of all three, for the only failure found a standby
        "standby_s": 1.5,
        "transfer_s": 0.692375,  # a step less than from there to the end of its first step, at 11.8 s
        "step_s": 0.107625,  # 1.4, 1.5, 2.85 and 2.86 s for 20 each
        "sync_s": 0.1,
    }
    assert seen["detect_s"].source == "measured once"
    assert seen["sync_s"].source == "measured 4 times"


def test_a_run_with_averaged_gradients_measures_the_exchange_of_one_undisturbed_step(tmp_path):
    def commit(after, step, outer_step, reduce_s, members=(0, 1)):
        fields = {"inner_step": step, "outer_step": outer_step, "participants": list(members), "reduce_s": reduce_s}
        return walkthrough.sync(after, 0, 0, [], 0.0) | fields

    events = [
        walkthrough.event(0, "run_started", replicas=2, procs_per_replica=1, steps=100),
        commit(10, 10, 10, 2.0),
        commit(22, 20, 20, 2.0),
        commit(44, 30, 30, 2.0, members=[0]),
        commit(62, 40, 40, 2.0),
        commit(66.8, 44, 44, 0.8),
        commit(79.8, 54, 45, 3.0),
    ]
    (tmp_path / "events.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in events))
    (tmp_path / "config.toml").write_text('[diloco]\naveraging = "gradients"\ngradient_steps = 44\n')

    seen = measured(tmp_path)

    assert seen["step_s"].values == pytest.approx((1, 1, 1))
    assert seen["exchange_s"].values == pytest.approx((0.2, 0.2))
    assert seen["sync_s"].values == (3,)


def test_the_exchange_of_gradients_follows_a_known_step_and_sync():
    config = load_config(CONFIGS / "llama3_8b.toml", {"diloco.fragments": "4"}, {}).config
    # Gradients have the bytes of four fragments, and two thirds of a step hide them.
    assert inputs_of(config, 400, given({"step_s": "3", "sync_s": "10"})).exchange_s.mean == pytest.approx(40 - 2)
    assert inputs_of(config, 400, given({"sync_s": "10", "exchange_s": "1"})).exchange_s.mean == 1


def test_the_baselines_have_none_of_this_programs_copies_or_settings():
    flags = {"diloco.compression": "int8", "diloco.averaging": "gradients", "diloco.overlap_backward": "false"}
    plain, tuned = (load_config(CONFIGS / "llama3_8b.toml", keys, {}).config for keys in ({}, flags))
    # An all-reduce among four sends 1.5 times the 32.1 GB of gradients, and two thirds of a step hide it.
    for config in (plain, tuned):
        inputs = inputs_of(config, 100, given({"step_s": "3"}))
        assert inputs.baseline_exchange_s.mean == pytest.approx(1.5 * 32.1 * 8 / 100 - 2, abs=0.01)
    assert inputs_of(plain, 100, given({"exchange_s": "1"})).baseline_exchange_s.mean == 1


def test_the_baselines_cannot_hide_the_gradients_of_the_embeddings_either():
    config = load_config(CONFIGS / "llama3_8b.toml", {}, {}).config
    inputs = inputs_of(config, 100, given({"step_s": "100"}))
    assert inputs.baseline_exchange_s.mean == pytest.approx(1.5 * 4 * 128_256 * 4096 * 8 / 100e9, abs=0.001)


@pytest.mark.parametrize(("dtype", "of_parameter"), [("float32", 12), ("bfloat16", 6)])
def test_the_baselines_checkpoint_has_parameters_and_moments_in_their_type(dtype, of_parameter):
    config = load_config(CONFIGS / "llama3_8b.toml", {"training.dtype": dtype}, {}).config
    assert inputs_of(config, 400, {}).checkpoint_s.mean == pytest.approx(of_parameter * 8_030_261_248 / 10e9)


def test_a_sync_is_no_faster_than_the_measured_exchange_of_as_many_bytes():
    config = load_config(CONFIGS / "llama3_8b.toml", {}, {}).config
    slow = {"exchange_s": Duration(least=50.0, most=50.0, values=(50.0,), source="measured")}
    assert inputs_of(config, 400, slow).sync_s.mean == pytest.approx(50)
    assert inputs_of(config, 400, slow | given({"sync_s": "2"})).sync_s.mean == 2


def test_a_folder_without_a_run_has_measured_nothing(tmp_path):
    with pytest.raises(EnvironmentProblem, match="no run"):
        measured(tmp_path)


def test_drawn_duration_is_a_measured_value_or_within_the_range():
    rng = random.Random(0)
    seen = Duration.measured([3.0, 1.0, 1.0], "here")
    assert {seen.draw(rng) for _ in range(50)} == {1.0, 3.0}
    assert (seen.least, seen.most) == (1.0, 3.0)
    assert seen.mean == pytest.approx(5 / 3)
    between = Duration.parse("60:1800", "here")
    assert all(60 <= between.draw(rng) <= 1800 for _ in range(50))
    assert between.mean == 930
    assert Duration.parse("2.5", "here").draw(rng) == 2.5


@pytest.mark.parametrize("text", ["", "soon", "2:1", "-1", "nan", "inf", "1:2:3"])
def test_malformed_duration_is_refused(text):
    with pytest.raises(ConfigError, match="give seconds, or a range"):
        given({"restart_s": text})


def test_step_time_of_zero_is_refused():
    with pytest.raises(ConfigError, match="more than 0 s"):
        given({"step_s": "0:1"})


def test_given_durations_override_assumed_ones():
    config = load_config(CONFIGS / "llama3_8b.toml", {}, {}).config
    both = inputs_of(config, 100, given({"restart_s": "7", "sync_s": None}))
    assert isinstance(both, Inputs)
    assert (both.restart_s.mean, both.restart_s.source) == (7, "given")
    assert both.sync_s.source.startswith("assumed: 100 Gbit/s")


def test_slow_link_lengthens_sync_and_transfer_but_not_steps():
    config = load_config(CONFIGS / "llama3_8b.toml", {}, {}).config
    fastest, fast, slow, slowest = (inputs_of(config, link, {}) for link in (4000, 400, 40, 4))
    assert slowest.sync_s.mean == pytest.approx(10 * slow.sync_s.mean)
    assert slow.transfer_s.mean == pytest.approx(10 * fast.transfer_s.mean)
    assert slowest.exchange_s.mean > slow.exchange_s.mean > fast.exchange_s.mean > 0
    # On a fast link, gloo is the limit.
    assert (fast.sync_s, fast.exchange_s) == (fastest.sync_s, fastest.exchange_s)
    assert slow.step_s == fast.step_s


def test_a_clock_that_was_set_back_has_measured_no_time_below_zero():
    assert Duration.measured([-5.0, 1.0], "here").least == 0.0
