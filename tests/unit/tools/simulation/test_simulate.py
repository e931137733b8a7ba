"""The command as a whole: sizes, the ways to train, and how they are told."""

import json
from functools import partial

import pytest

from elastic_train.config import ConfigError, LighthouseConfig, OrchestratorConfig
from elastic_train.tools.simulation.comparison import sized, slowest_of
from tests.support.simulated import config

TINY = '[model]\nflavor = "tiny"\n[orchestrator]\nreplicas = 3\n[training]\nsteps = 100\n[debug]\nmin_step_s = 1.0\n'


@pytest.fixture
def simulate(tmp_path, call):
    """Simulates the tiny run with these flags; gives exit code, stdout and stderr."""
    file = tmp_path / "tiny.toml"
    file.write_text(TINY)
    return partial(call, "simulate", file)


def test_each_cluster_size_is_simulated_with_all_methods(simulate):
    code, out, _ = simulate("--hosts", "4,1000", "--step_s", 1, "--hours", 1, "--mtbf_hours", 500, "--json")
    assert code == 0
    result = json.loads(out)
    assert result["inputs"]["step_s"] == {"mean_s": 1.0, "least_s": 1.0, "most_s": 1.0, "source": "given"}
    assert [size["replicas"] for size in result["sizes"]] == [4, 1000]
    ways = result["sizes"][1]["ways"]
    assert set(ways) == {"this program", "with averaged gradients", "per-step elastic", "checkpoint and restart"}
    for method in ways.values():
        assert sum(method["shares"].values()) == pytest.approx(1)
        assert method["failures"] > 0
    assert ways["this program"]["useful"] > ways["checkpoint and restart"]["useful"]


def test_without_hours_the_run_is_simulated_to_its_end(simulate):
    _, out, _ = simulate("--step_s", 1, "--start_s", 10, "--mtbf_hours", 0, "--json")
    ways = json.loads(out)["sizes"][0]["ways"]
    assert ways["this program"]["steps"] == 100
    assert ways["this program"]["seconds"] == pytest.approx(110, abs=1)


@pytest.mark.parametrize(
    ("flags", "others"),
    [
        ((), {"with averaged gradients"}),
        (("--diloco.averaging", "gradients"), {"with DiLoCo"}),
        (
            ("--diloco.averaging", "gradients", "--diloco.gradient_steps", 40),
            {"with DiLoCo", "with averaged gradients"},
        ),
    ],
)
@pytest.mark.parametrize(("exchange_s", "averaging"), [(0.35, "gradients"), (0.4, "updates")])
def test_the_choice_is_the_same_whichever_way_the_config_has(simulate, flags, others, exchange_s, averaging):
    _, out, _ = simulate("--step_s", 1, "--sync_s", 2, "--exchange_s", exchange_s, "--mtbf_hours", 0, "--json", *flags)
    (size,) = json.loads(out)["sizes"]
    assert {way for way in size["ways"] if way.startswith("with")} == others
    assert size["ways"]["this program"]["steps"] == 100
    assert size["choice"]["speed"] == pytest.approx((1 + 2 / 20) / (1 + exchange_s))
    assert size["choice"]["averaging"] == averaging


def test_long_outages_decide_against_a_constant_batch(simulate):
    # Of 16 replicas some are always down, which doubles the time of a step.
    flags = ("--hosts", 16, "--hours", 1, "--faults.every_s", 100, "--restart_s", 300, "--cold_restart_s", 300)
    _, out, err = simulate(*flags)
    assert ('take diloco.averaging = "updates"' in out, "--diloco.constant_batch false" in err) == (True, True)
    _, out, err = simulate(*flags, "--diloco.averaging", "gradients", "--diloco.constant_batch", "false")
    assert ('take diloco.averaging = "gradients"' in out, "constant_batch" in err) == (True, False)


def test_the_choice_names_the_inputs_that_were_only_assumed(simulate):
    assert "rests on assumed sync_s, exchange_s:" in simulate("--step_s", 1)[1]
    assert "rests on" not in simulate("--step_s", 1, "--sync_s", 1, "--exchange_s", 1)[1]


def test_a_time_without_a_commit_gives_no_choice(simulate):
    code, out, _ = simulate("--hours", 0.001, "--json")
    assert (code, json.loads(out)["sizes"][0]["choice"]["averaging"]) == (0, None)


def test_text_output_has_the_inputs_and_a_table(simulate):
    code, out, _ = simulate("--restart_s", "60:1800", "--cost_per_hour", 2, "--hours", 1)
    assert code == 0
    assert "restart_s            15 min 30 s on average, 1 min 00 s to 30 min 00 s  given" in out
    assert "3 hosts, 3 replicas, 3 GPUs, 1 h 00 min; 0 failures" in out
    assert "h, costs " in out


def test_out_flag_writes_a_png_and_json(simulate, tmp_path):
    both = ("--diloco.averaging", "gradients", "--diloco.gradient_steps", 40)
    code, _, _ = simulate("--hosts", "2,4", "--hours", 1, "--out", tmp_path / "made", *both)
    assert code == 0
    assert (tmp_path / "made/simulation.png").read_bytes().startswith(b"\x89PNG")
    assert len(json.loads((tmp_path / "made/simulation.json").read_text())["sizes"]) == 2


def test_ignored_setting_gets_a_note(simulate):
    code, _, err = simulate("--faults.at", '["0.0@5:kill"]', "--hours", 1)
    assert code == 0
    assert err == "note: faults.at is left out; faults.every_s is not\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--hosts", "4,many"), "4,many is not a list of host counts"),
        (("--hosts", "0"), "--hosts 0"),
        (("--hosts", 10**15), "too many to simulate"),
        (("--hours", "nan"), "nan is not a finite number"),
        (("--mtbf_hours", "inf"), "inf is not a finite number"),
        (("--host_share", 0.5, "--device_share", 0.6), "together at most 1"),
        (("--restart_s", "soon"), "--restart_s soon: give seconds"),
        (("--faults.every_s", 20, "--faults.kinds", '["nan"]'), '"nan" cannot be simulated'),
        (("--from", "nowhere"), "nowhere: no such folder"),
    ],
)
def test_wrong_simulation_flag_is_one_line_and_exit_code_2(simulate, arguments, message):
    code, out, err = simulate(*arguments)
    assert (code, out) == (2, "")
    assert message in err
    assert len(err.splitlines()) == 1


def test_a_size_must_fit_the_replicas():
    of = config(orchestrator=OrchestratorConfig(replicas=4, procs_per_replica=2, hosts_per_replica=2))
    assert sized(of, 6).orchestrator.replicas == 3
    with pytest.raises(ConfigError, match="a replica has 2 hosts"):
        sized(of, 7)
    with pytest.raises(ConfigError, match=r"fewer than lighthouse\.min_replicas = 3"):
        sized(config(lighthouse=LighthouseConfig(min_replicas=3)), 2)


def test_slowest_of_approximates_the_expected_maximum():
    assert slowest_of(1) == 0
    # Known means of the greatest of normal values.
    assert slowest_of(2) == pytest.approx(0.564, abs=0.03)
    assert slowest_of(100) == pytest.approx(2.508, abs=0.03)
