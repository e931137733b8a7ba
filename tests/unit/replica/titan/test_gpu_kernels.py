"""The choices of kernels arrive in torchtitan's config. None of these kernels can run here."""

import sys
from types import SimpleNamespace

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import pytest
from torchtitan.models.common import token_dispatcher
from torchtitan.models.common.attention import VarlenAttention

from elastic_train.config import ConfigError
from elastic_train.replica.titan.gpu_kernels import fallback_note
from tests.support.gpu_models import claim_gpu, tiny_config, translated

ATTENTION, EXCHANGE = "model.attn_backend", "parallelism.expert_parallel_comm_backend"
SYMMETRIC = {"parallelism.enable_fsdp_symm_mem": "true"}
SPREAD = {"orchestrator.procs_per_replica": "2", "parallelism.expert_parallel_degree": "2"}
WITH_EXPERTS = [
    {"model.name": "qwen3", "model.flavor": "tiny_moe"},
    {"model.name": "deepseek_v3", "model.v_head_dim": "16"},
    {"model.name": "gpt_oss"},
]
QWEN = WITH_EXPERTS[0] | SPREAD


@pytest.fixture
def with_libraries(monkeypatch):
    claim_gpu(monkeypatch, "H100")
    for module in ("flash_attn_interface", "flash_attn.cute", "deep_ep"):
        monkeypatch.setitem(sys.modules, module, SimpleNamespace(flash_attn_func=1, ElasticBuffer=1, HybridEPBuffer=1))


def kernels_of_attention(flags):
    return [layer.attention.inner_attention for layer in translated(flags).model_spec.model.layers]


def note_of(flags):
    return fallback_note(tiny_config(flags), lambda own: [own, own])


def dispatchers(flags):
    model = translated(flags).model_spec.model
    return {type(layer.moe.routed_experts.token_dispatcher)._owner for layer in model.layers if layer.moe}


@pytest.mark.parametrize("model", [{}, {"model.head_dim": "32"}, {"model.name": "qwen3"}, *WITH_EXPERTS], ids=str)
def test_every_layer_gets_the_attention(with_libraries, model):
    assert {type(each) for each in kernels_of_attention(model | {ATTENTION: "varlen"})} == {VarlenAttention.Config}
    assert all(
        each.kernel_options == {"BACKEND": "FLASH"} for each in kernels_of_attention(model | {ATTENTION: "flex_flash"})
    )
    assert all(each.kernel_options == {} for each in kernels_of_attention(model))


def test_varlen_keeps_the_sliding_window_and_needs_no_library_before_hopper(monkeypatch):
    claim_gpu(monkeypatch, "A100")
    kernels = kernels_of_attention({"model.name": "gpt_oss", "model.sliding_window": "9", ATTENTION: "varlen"})
    assert [kernel.window_size for kernel in kernels] == [(8, 0), (-1, 0)]


@pytest.mark.parametrize("model", WITH_EXPERTS, ids=str)
@pytest.mark.parametrize(
    ("exchange", "dispatcher"),
    [
        ("standard", token_dispatcher.AllToAllTokenDispatcher),
        ("deepep", token_dispatcher.DeepEPTokenDispatcher),
        ("hybridep", token_dispatcher.HybridEPTokenDispatcher),
        ("minimal_async_ep", token_dispatcher.MinimalAsyncEPTokenDispatcher),
    ],
)
def test_every_layer_gets_the_exchange_if_its_experts_are_spread(with_libraries, model, exchange, dispatcher):
    flags = model | {EXCHANGE: exchange, "activation_checkpoint.mode": "full"}
    assert dispatchers(flags | SPREAD) == {dispatcher}
    assert not note_of(flags | SPREAD)
    assert dispatchers(flags) == {token_dispatcher.AllToAllTokenDispatcher}
    # torchtitan checks the rest of its config against the exchange.
    config = translated(flags | SPREAD)
    config.model_spec.model.update_from_config(config=config)


def test_fsdp_gets_symmetric_memory(with_libraries):
    assert translated(SYMMETRIC).parallelism.enable_fsdp_symm_mem


def test_a_cpu_trains_a_config_for_gpus_with_its_own_kernels():
    flags = QWEN | SYMMETRIC | {ATTENTION: "flex_flash", EXCHANGE: "hybridep"}
    assert dispatchers(flags) == {token_dispatcher.AllToAllTokenDispatcher}
    assert not note_of(flags)


@pytest.mark.parametrize(
    ("gpu", "flags", "reason"),
    [
        ("H100", {ATTENTION: "varlen"}, "needs FlashAttention 3 on every host.*No module named"),
        ("B200", {ATTENTION: "varlen"}, "needs FlashAttention 4 on every host"),
        ("H100", {ATTENTION: "flex_flash"}, "needs FlashAttention 4 on every host"),
        ("A100", {ATTENTION: "flex_flash"}, "H100 or a newer GPU, and this host has A100"),
        ("B200", QWEN | {EXCHANGE: "hybridep"}, "needs DeepEP's branch hybrid-ep on every host"),
        ("A100", SYMMETRIC, "enable_fsdp_symm_mem = true needs NVIDIA's H100"),
    ],
)
def test_what_the_host_lacks_is_an_error_of_the_config(monkeypatch, gpu, flags, reason):
    claim_gpu(monkeypatch, gpu)
    with pytest.raises(ConfigError, match=reason):
        translated(flags)


@pytest.mark.parametrize(
    ("gpu", "flags", "reason"),
    [
        ("H100", {}, "ElasticBuffer"),
        ("A100", {}, "A100"),
        ("H100", {"training.mixed_precision_param": "float32"}, "bfloat16"),
    ],
)
def test_a_config_with_deepep_trains_without_it_as_in_earlier_releases(monkeypatch, gpu, flags, reason):
    claim_gpu(monkeypatch, gpu)
    monkeypatch.setitem(sys.modules, "deep_ep", SimpleNamespace(Buffer=1))
    flags = QWEN | {EXCHANGE: "deepep"} | flags
    assert dispatchers(flags) == {token_dispatcher.AllToAllTokenDispatcher}
    note = note_of(flags)
    assert reason in note
    assert note.endswith("the tokens travel by all-to-all instead")


def test_a_rank_with_deepep_learns_that_another_lacks_it(with_libraries):
    note = fallback_note(tiny_config(QWEN | {EXCHANGE: "deepep"}), lambda own: [own, "needs DeepEP 2"])

    assert note.startswith("on rank 1, ")
