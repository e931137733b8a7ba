"""The converters' settings arrive in torchtitan's config. tests/process/test_float8.py trains with them."""

import sys

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import pytest
import torch
import torch.distributed as dist
from torchtitan.components.quantization import float8
from torchtitan.components.quantization.utils import has_quantization
from torchtitan.distributed import ParallelDims
from torchtitan.models import llama3
from torchtitan.models.common.linear import Linear

from elastic_train.config import ConfigError
from elastic_train.config.quantization import FLOAT8_EXPERTS, FLOAT8_LINEAR, MX_EXPERTS, MX_LINEAR
from elastic_train.device import Device
from elastic_train.replica.titan import quantization
from elastic_train.replica.titan.quantization import quantization_notes, try_float8_experts, unwrap_experts
from tests.support.gpu_models import claim_gpu, tiny_config, translated

FLOAT8, FILTER = {"model.converters": FLOAT8_LINEAR}, f"{FLOAT8_LINEAR}.filter_fqns"
QWEN, GPT_OSS = {"model.name": "qwen3", "model.flavor": "tiny_moe"}, {"model.name": "gpt_oss"}
TENSOR = {"orchestrator.procs_per_replica": "2", "parallelism.tensor_parallel_degree": "2"}
OF_A_LAYER = {"wqkv", "wo", "w1", "w2", "w3"}


@pytest.fixture(autouse=True)
def on_h100(monkeypatch):
    # torchao asks for the GPU when it is imported.
    titan_fixes.import_torchao()
    import torchao.prototype.moe_training.tensor  # noqa: F401

    claim_gpu(monkeypatch, "H100")
    # torchtitan's converter sets it for the whole process.
    with torch._inductor.config.patch(emulate_precision_casts=False):
        yield


def linear_layers(model):
    return {path: layer for path, layer, *_ in model.traverse(Linear.Config)}


def converted(flags, kind="Float8Linear"):
    layers = linear_layers(translated(flags).model_spec.model)
    return {path.rpartition(".")[2] for path, layer in layers.items() if type(layer)._owner.__name__ == kind}


@pytest.mark.parametrize("recipe", ["tensorwise", "rowwise", "rowwise_with_gw_hp", None])
def test_the_layers_of_llama_8b_are_those_of_torchtitans_own_config(recipe):
    flags = (
        FLOAT8 | {"model.flavor": "8B", FILTER: "output"} | ({f"{FLOAT8_LINEAR}.recipe_name": recipe} if recipe else {})
    )
    ours = translated(flags).model_spec.model
    converter = float8.Float8LinearConverter.Config(recipe_name=recipe or "tensorwise", filter_fqns=["lm_head"])
    theirs = llama3.model_registry("8B", converters=[converter]).model

    def described(model):
        return {
            path: (type(layer), getattr(layer, "_torchao_config", None)) for path, layer in linear_layers(model).items()
        }

    assert described(ours) == described(theirs)
    assert has_quantization(ours)


@pytest.mark.parametrize(
    ("flags", "layers"),
    [
        ({}, OF_A_LAYER | {"lm_head"}),
        ({FILTER: "lm_head"}, OF_A_LAYER),
        ({FILTER: "output,attention.wk"}, OF_A_LAYER - {"wqkv"}),
        ({"model.hidden_dim": "72"}, {"wqkv", "wo", "lm_head"}),
        (
            {"model.flavor": "1B", f"{FLOAT8_LINEAR}.recipe_name": "rowwise", FILTER: "auto_filter_small_kn,output"},
            {"w1", "w3"},
        ),
        (GPT_OSS, {"wqkv", "wo", "lm_head"}),
        (GPT_OSS | TENSOR, {"wqkv", "lm_head"}),
    ],
)
def test_names_sizes_and_shared_biases_keep_layers_as_they_are(flags, layers):
    assert converted(FLOAT8 | flags) == layers


def test_the_note_counts_the_layers_and_finds_a_misspelt_name():
    flags = QWEN | {
        "model.converters": f"{FLOAT8_LINEAR},{FLOAT8_EXPERTS}",
        FILTER: "output,ruoter",
        f"{FLOAT8_EXPERTS}.fqns": "layers.1.moe.experts",
    }
    assert list(quantization_notes(tiny_config(flags), translated(flags).model_spec.model)) == [
        f"\"{FLOAT8_LINEAR}\" has converted 4 of 7 linear layers; no layer's name contains 'ruoter' of {FILTER}",
        f'"{FLOAT8_EXPERTS}" has converted 1 of 2 layers of experts',
    ]


@pytest.mark.parametrize("model", [QWEN, GPT_OSS], ids=str)
def test_float8_experts_have_plain_parameters_and_call_the_kernel_as_torchtitans_do(monkeypatch, model):
    from torchao.prototype import moe_training

    routed = translated(model | {"model.converters": FLOAT8_EXPERTS}).model_spec.model.layers[1].moe.routed_experts
    assert routed.token_dispatcher.pad_multiple == 16
    theirs, ours = routed.inner_experts.build(), routed.inner_experts.build()
    unwrap_experts(ours)
    ours.to_empty(device="cpu")
    assert {type(parameter) for parameter in ours.parameters()} == {torch.nn.Parameter}
    with torch.no_grad():
        for name, parameter in ours.named_parameters():
            theirs.get_parameter(name).copy_(parameter.normal_(std=0.1))
    calls = []

    def kernel(tokens, weights, offsets, *settings, **options):
        """torchao's own is written in Triton."""
        calls.append((settings, options))
        return torch._grouped_mm(tokens, weights, offs=offsets)

    monkeypatch.setattr(moe_training, "_to_fp8_rowwise_then_scaled_grouped_mm", kernel)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    counts = torch.full((routed.inner_experts.num_experts,), 16)
    tokens = torch.randn(int(counts.sum()), routed.inner_experts.dim)

    expected, their_calls = theirs(tokens, counts), len(calls)

    assert torch.equal(ours(tokens, counts), expected)
    assert calls[their_calls:] == calls[:their_calls] != []


def test_mxfp8_takes_all_but_the_output_layer_and_pads_the_experts_tokens(monkeypatch):
    claim_gpu(monkeypatch, "B200")
    monkeypatch.setattr(quantization, "_require_mx_kernels", lambda name: None)
    flags = QWEN | {"model.converters": f"{MX_LINEAR},{MX_EXPERTS}"}
    assert converted(flags, "MXFP8Linear") == {"wqkv", "wo"}
    assert converted(flags | {f"{MX_LINEAR}.filter_fqns": "output,layers"}, "MXFP8Linear") == set()
    for layer in translated(flags).model_spec.model.layers:
        routed = layer.moe.routed_experts
        assert type(routed.inner_experts)._owner.__name__ == "MXFP8GroupedExperts"
        assert routed.token_dispatcher.pad_multiple == 128


@pytest.mark.parametrize(
    ("gpu", "converter", "reason"),
    [
        ("A100", FLOAT8_LINEAR, "does not work with A100: .*SM89 or later"),
        ("L40", FLOAT8_EXPERTS, "does not work with L40: .*compute capability 9: leave it out"),
        ("B200", FLOAT8_EXPERTS, f'does not work with B200: .*compute capability 9: use "{MX_EXPERTS}"'),
        ("H100", MX_LINEAR, "does not work with H100: .*SM100 or later"),
        ("B200", MX_LINEAR, "kernels for MXFP8 do not load"),
        ("B200", MX_EXPERTS, "kernels for MXFP8 do not load"),
    ],
)
def test_what_the_host_lacks_is_an_error_of_the_config(monkeypatch, gpu, converter, reason):
    claim_gpu(monkeypatch, gpu)
    # Beside torch's build for CUDA, they load even without a GPU.
    monkeypatch.setattr("torchao.prototype.moe_training.kernels.mxfp8.quant._has_cuda_dispatch_kernel", lambda _: False)
    with pytest.raises(ConfigError, match=reason):
        translated(QWEN | {"model.converters": converter})


def test_float8_experts_are_refused_by_a_torch_without_their_kernel(monkeypatch):
    spec = translated(QWEN | {"model.converters": FLOAT8_EXPERTS}).model_spec
    # No build of torch has it for a CPU.
    monkeypatch.setattr(titan_fixes, "DEVICE", Device("cpu"))

    with pytest.raises(ConfigError, match=r"does not work with H100: torch .* has no kernel .*_scaled_grouped_mm"):
        spec.parallelize_fn(torch.nn.Module())


def test_the_trial_of_float8_experts_has_operands_that_the_kernel_takes(monkeypatch):
    # On the meta device torch checks their types, shapes and strides, and computes nothing.
    monkeypatch.setattr(torch.Tensor, "cpu", lambda tensor: tensor)

    try_float8_experts(torch.device("meta"))


def test_a_rank_without_torchao_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "torchao", None)
    with pytest.raises(ConfigError, match=r"torchao, which does not load .*\[float8\]"):
        translated(FLOAT8 | {"scheduler.kind": "process", "scheduler.python": sys.executable})


@pytest.mark.parametrize("width", [64, 48])
def test_tensor_parallelism_must_leave_parts_that_the_kernels_take(monkeypatch, width):
    config = translated(FLOAT8 | TENSOR | {"model.hidden_dim": str(width)})
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    config.model_spec.model.update_from_config(config=config)
    with torch.device("meta"):
        model = config.model_spec.model.build()

    def parallelize():
        config.model_spec.parallelize_fn(
            model,
            parallel_dims=ParallelDims.from_config(config.parallelism, 2),
            training=config.training,
            parallelism=config.parallelism,
            compile_config=config.compile,
            ac_config=None,
            dump_folder="/run",
        )

    dist.init_process_group("fake", rank=0, world_size=2)
    try:
        if width == 64:
            parallelize()
        else:
            with pytest.raises(ConfigError, match=r'the width 48 of layers\.0\.feed_forward\.w1 .* add "w1" to'):
                parallelize()
    finally:
        dist.destroy_process_group()
