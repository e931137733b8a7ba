"""`simulate` and the dry run state the same times and give the same advice, by what each of them prints."""

import json
import math
import re

import pytest

from elastic_train.config import load_config
from elastic_train.observe.messages import seconds
from elastic_train.tools.planning.plan import plan_lines
from tests.support.paths import CONFIGS

H100 = "llama3_8b_slurm_h100"
QWEN = {"model.name": "qwen3", "model.flavor": "30B-A3B"}
DEEPSEEK = {"model.name": "deepseek_v3", "model.flavor": "16B", "training.seq_len": "4096"}
CASES = {
    **{file.stem: (file.stem, {}) for file in sorted(CONFIGS.glob("llama3_*b*.toml")) if file.stem != "llama3_debug"},
    "qwen3": (H100, QWEN),
    "qwen3 with accumulation": (f"{H100}_gradients", QWEN),
    "deepseek": (H100, DEEPSEEK),
    "deepseek with int4 over gloo": (H100, DEEPSEEK | {"diloco.compression": "int4", "diloco.backend": "gloo"}),
    "bf16 gradients": (f"{H100}_gradients", {"diloco.compression": "bf16"}),
    "gradients first": (f"{H100}_gradients", {"diloco.gradient_steps": "100"}),
    "fragments": (H100, {"diloco.fragments": "4", "diloco.overlap_steps": "1", "diloco.compression": "int8"}),
    "accumulation": ("llama3_8b", {"training.global_batch_size": "64"}),
    "Muon in bfloat16": (H100, {"optimizer.name": "Muon", "training.dtype": "bfloat16"}),
    "two hosts a replica": (H100, {"orchestrator.hosts_per_replica": "2", "orchestrator.procs_per_replica": "16"}),
    "a small model": (H100, {"model.flavor": "20M", "training.seq_len": "128"}),
    "a sync at every step": (H100, {"diloco.sync_every": "1", "training.seq_len": "512"}),
}
TIME = r"(\d+ min \d+ s|[\d.]+ s)"


def dry_run(name: str, keys: dict[str, str]) -> str:
    config = load_config(CONFIGS / f"{name}.toml", keys, {}).config
    return "\n".join(plan_lines(config, ()))


def time_after(beginning: str, link: int, plan: str) -> str:
    """Return the time at ``link`` in the line below the last that has this beginning."""
    return str(re.findall(rf"\n{beginning}.*\n  it takes .*?{TIME} at {link} Gbit/s", plan)[-1])


def advised(link: int, plan: str) -> str:
    if not (links := re.search(r"if a host's link has (\d+)(?: to (\d+))? Gbit/s", plan)):
        assert 'take diloco.averaging = "updates"' in plan
        return "updates"
    return "gradients" if int(links[1]) <= link <= float(links[2] or math.inf) else "updates"


@pytest.fixture
def simulate(call):
    def simulate(name, keys, *flags):
        # A short time keeps it quick; the speed does not depend on it.
        words = [word for key, value in keys.items() for word in (f"--{key}", value)]
        code, out, err = call("simulate", CONFIGS / f"{name}.toml", *words, "--start_s", 0, "--hours", 0.1, *flags)
        assert code == 0, err
        return json.loads(out) if "--json" in flags else out

    return simulate


@pytest.mark.parametrize("link", [25, 400])
@pytest.mark.parametrize(("name", "keys"), CASES.values(), ids=CASES)
def test_both_state_the_same_times_and_give_the_same_advice(simulate, name, keys, link):
    plan = dry_run(name, keys)
    result = simulate(name, keys, "--link_gbit_s", link, "--mtbf_hours", 0, "--json")
    times = {name: duration["mean_s"] for name, duration in result["inputs"].items()}
    choice = result["sizes"][0]["choice"]

    assert f"if it computes for {seconds(times['step_s'])} (" in plan
    assert time_after("a restarted replica fetches", link, plan) == seconds(times["transfer_s"])
    # The dry run of averaged gradients has no line for DiLoCo's sync.
    as_diloco = plan if "\na sync sends" in plan else dry_run(name, keys | {"diloco.averaging": "updates"})
    assert time_after("a sync sends", link, as_diloco) == seconds(times["sync_s"])
    (row,) = re.findall(r"\n  averaged gradients  (.*)", plan)
    cell = dict(zip((25, 100, 400), re.findall(rf"{TIME} +(\d+%)", row), strict=True))[link]
    assert cell == (seconds(times["step_s"] + times["exchange_s"]), f"{choice['speed']:.0%}")
    assert choice["averaging"] == advised(link, plan)
    assert "dry run" not in choice["reason"]


def test_the_dry_runs_row_for_bf16_is_what_simulate_says_with_that_compression(simulate):
    (size,) = simulate(H100, QWEN | {"diloco.compression": "bf16"}, "--mtbf_hours", 0, "--json")["sizes"]
    assert re.findall(r"\n  gradients in bf16 .* (\d+%)\n", dry_run(H100, QWEN)) == [f"{size['choice']['speed']:.0%}"]


def test_a_single_replica_still_works_on_its_sync(simulate):
    alone = {"orchestrator.replicas": "1"}
    sync_s = simulate("llama3_8b", alone, "--json")["inputs"]["sync_s"]["mean_s"]
    assert re.findall(f"own work on it takes {TIME}, if", dry_run("llama3_8b", alone)) == [seconds(sync_s)]
    assert seconds(sync_s) != seconds(0)


def test_each_size_has_the_times_of_its_own_number_of_replicas(simulate):
    both, first = (simulate(H100, {}, "--hosts", hosts, "--link_gbit_s", 100, "--json") for hosts in ("64,2", "64"))

    assert both["sizes"][0] == first["sizes"][0]
    assert both["inputs"] == both["sizes"][1]["inputs"] != first["inputs"]
    text = simulate(H100, {}, "--hosts", "64,2", "--link_gbit_s", 100)
    assert re.findall(f"other inputs at this size: sync_s {TIME}", text) == ["5.06 s"]


@pytest.mark.parametrize("flags", [("--faults.every_s", 30), ("--jitter", 0.5), ("--exchange_s", 5)], ids=str)
def test_advice_against_the_dry_runs_says_so(simulate, flags):
    keys = {"diloco.compression": "bf16"}
    assert advised(400, dry_run(H100, keys)) == "gradients"

    (line,) = [line for line in simulate(H100, keys, *flags).splitlines() if "take diloco.averaging" in line]

    assert line.startswith('  take diloco.averaging = "updates"')
    assert 'The dry run\'s estimate for this link is 85.7%, and so "gradients": it leaves out failures' in line
