"""Users' spellings of torchtitan's converters, and what is refused before a run starts."""

import sys

import pytest

from elastic_train.config import ConfigError, Loaded, digest, load_config
from elastic_train.config.parallelism import machine_problem
from elastic_train.config.quantization import FLOAT8_EXPERTS, FLOAT8_LINEAR, MX_EXPERTS, MX_LINEAR, converters_of
from tests.support.paths import CONFIGS, ROOT

FLOAT8 = {"model.converters": FLOAT8_LINEAR}
EMULATED = FLOAT8 | {f"{FLOAT8_LINEAR}.emulate": "true"}
EXPERTS = {"model.name": "qwen3", "model.flavor": "tiny_moe"}
SPREAD = EXPERTS | {"orchestrator.procs_per_replica": "2", "parallelism.expert_parallel_degree": "2"}
EXCHANGE = "parallelism.expert_parallel_comm_backend"
CONTEXT = {"orchestrator.procs_per_replica": "2", "parallelism.context_parallel_degree": "2", "training.seq_len": "256"}


def load(flags: dict[str, str]) -> Loaded:
    return load_config(CONFIGS / "llama3_tiny.toml", flags, {})


@pytest.mark.parametrize(
    ("text", "converters"),
    [
        (f'model.converters = ["{FLOAT8_EXPERTS}", "{FLOAT8_LINEAR}"]', [FLOAT8_LINEAR, FLOAT8_EXPERTS]),
        (f'model.converters = "{MX_LINEAR}, {MX_EXPERTS}"', [MX_LINEAR, MX_EXPERTS]),
        ('model.converters = ["float8"]\nfloat8.force_recompute_fp8_weight_in_bwd = true', [FLOAT8_LINEAR]),
        ('model.converters = ["float8"]\nfloat8.moe_fqns_prototype = ["experts"]', [FLOAT8_LINEAR, FLOAT8_EXPERTS]),
        ('model.converters = ["mx"]', [MX_LINEAR]),
        ("float8.enable_float8_linear = true", [FLOAT8_LINEAR]),
        ("float8.enable_float8_linear = false", []),
        ('quantize.linear.float8.recipe_name = "rowwise"', []),
    ],
)
def test_each_release_of_torchtitan_names_the_converters_in_its_own_way(tmp_path, text, converters):
    file = tmp_path / "run.toml"
    file.write_text(text)
    assert converters_of(load_config(file, EXPERTS, {}).config) == converters


def test_torchtitans_own_command_for_float8_loads_and_names_what_is_gone():
    gone = [
        f"{FLOAT8_LINEAR}.enable_fsdp_float8_all_gather",
        f"{FLOAT8_LINEAR}.precompute_float8_dynamic_scale_for_fsdp",
    ]
    flags = FLOAT8 | dict.fromkeys([*gone, "compile.enable"], "true")
    (note,) = load_config(ROOT / "tests/data/torchtitan_llama3_8b.toml", flags, {}).notes
    assert note.startswith(f"set, but not in force: {', '.join(gone)} (torchtitan no longer has it); validation.")


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ({"model.converters": "nvfp4"}, 'wants an array of "quantize.linear.float8" or'),
        ({"model.converters": "float8,mx"}, "take the same layers"),
        (FLOAT8 | {"model.name": "math:sqrt"}, "model.converters .* has no meaning with model.name"),
        ({"model.converters": FLOAT8_EXPERTS}, "needs a model with experts"),
        (EXPERTS | {"model.converters": MX_EXPERTS, "model.moe_hidden_dim": "48"}, "= 48 is not divisible by 32"),
        (SPREAD | {"model.converters": FLOAT8_EXPERTS, EXCHANGE: "deepep"}, "does not pad"),
        (FLOAT8 | {"training.seq_len": "60", f"{FLOAT8_LINEAR}.filter_fqns": "output"}, "120 tokens at once"),
        (FLOAT8 | {"training.seq_len": "32"}, "8 tokens at once"),
        (EMULATED | {"compile.enable": "true"}, "does not work in a compiled model"),
        (
            FLOAT8
            | {
                f"{FLOAT8_LINEAR}.recipe_name": "rowwise_with_gw_hp",
                f"{FLOAT8_LINEAR}.filter_fqns": "auto_filter_small_kn",
            },
            "has no rule for",
        ),
        (CONTEXT | {"model.attn_backend": "varlen"}, "cannot share a sequence"),
        (SPREAD | {EXCHANGE: "minimal_async_ep"}, 'needs activation_checkpoint.mode = "full"'),
    ],
)
def test_what_would_fail_in_the_first_step_is_refused(flags, reason):
    with pytest.raises(ConfigError, match=reason):
        load(flags)


def test_a_cpu_only_emulates():
    assert machine_problem(load(EMULATED).config, accelerated=False) == ""
    assert machine_problem(load(FLOAT8).config, accelerated=True) == ""
    assert machine_problem(load(FLOAT8).config, accelerated=False).endswith(f"set {FLOAT8_LINEAR}.emulate = true")
    assert "no emulation" in machine_problem(
        load({"model.converters": "mx", "training.seq_len": "256"}).config, accelerated=False
    )


def test_a_missing_torchao_is_noted_and_stops_a_run_on_this_machine(monkeypatch):
    monkeypatch.setitem(sys.modules, "torchao", None)
    loaded = load(EMULATED)
    problem = machine_problem(loaded.config, accelerated=False)
    assert "pip install '.[float8]'" in problem
    assert problem in loaded.notes
    assert machine_problem(load({}).config, accelerated=False) == ""
    elsewhere = EMULATED | {"scheduler.kind": "process", "scheduler.python": sys.executable}
    assert machine_problem(load(elsewhere).config, accelerated=False) == ""


def test_replicas_must_agree_only_on_the_settings_of_a_converter_in_force():
    rowwise = {f"{FLOAT8_LINEAR}.recipe_name": "rowwise"}
    plain, idle, *others = (digest(load(flags).config) for flags in ({}, rowwise, FLOAT8, FLOAT8 | rowwise))
    assert plain == idle
    assert len({plain, *others}) == 3


@pytest.mark.usefixtures("in_tmp_path", "clean_monarch_environment")
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (FLOAT8, {"needs compute capability 8.9", "set compile.enable", "would not start"}),
        (FLOAT8 | {"compile.enable": "true"}, {"needs compute capability 8.9", "would not start"}),
        (EMULATED, {"is only emulated"}),
        ({}, set()),
    ],
)
def test_a_dry_run_says_what_the_converters_need(call, flags, expected):
    code, out, _ = call("run", "llama3_tiny", "--dry_run", *(f"--{key}={value}" for key, value in flags.items()))

    texts = ("needs compute capability 8.9", "is only emulated", "set compile.enable", "would not start")
    assert (code, {text for text in texts if text in out}) == (0, expected)


def test_the_former_flag_is_told_the_value_to_write(call):
    err = call("run", "llama3_tiny", "--dry_run", "--float8.enable_float8_linear", "true")[2]

    assert f'model.converters now: in place of true, write ["{FLOAT8_LINEAR}"]' in err
