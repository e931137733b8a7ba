"""A rank refuses to train on the wrong device, waits for its memory, and tells its peers how it rounds."""

from dataclasses import replace

import pytest
import torch

from elastic_train.config import DilocoConfig, RunConfig, load_config
from elastic_train.device import Device
from elastic_train.replica.accelerator_checks import AcceleratorMissing, MemoryNeed, require_accelerator, rounding_of
from elastic_train.replica.health.exception_causes import of_exception
from scripts.testbed.launched_run import config_path


@pytest.mark.parametrize(
    ("name", "backend", "key"),
    [
        ("llama3_8b_slurm_h100.toml", "auto", "gpus_per_node"),
        ("llama3_8b_k8s_mi355x.toml", "auto", "kubernetes.resources"),
        ("llama3_tiny.toml", "nccl", "diloco.backend"),
    ],
)
def test_a_host_without_the_accelerators_of_its_config_is_refused(name, backend, key):
    config = replace(load_config(config_path(name), {}, {}).config, diloco=DilocoConfig(backend=backend))
    require_accelerator(config, Device("cuda"), {})
    with pytest.raises(AcceleratorMissing, match=f"{key} asks for accelerators") as refused:
        require_accelerator(config, Device("cpu"), {})
    # Only that host is to blame, so the run goes on.
    assert of_exception(refused.value) == "device_error"


def test_accelerators_that_the_launcher_saw_must_be_seen_by_torch(monkeypatch):
    monkeypatch.setattr(torch.version, "cuda", None)
    require_accelerator(RunConfig(), Device("cpu"), {"CUDA_VISIBLE_DEVICES": "0"})
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    require_accelerator(RunConfig(), Device("cpu"), {"CUDA_VISIBLE_DEVICES": ""})
    with pytest.raises(AcceleratorMissing, match="CUDA_VISIBLE_DEVICES"):
        require_accelerator(RunConfig(), Device("cpu"), {"CUDA_VISIBLE_DEVICES": "0"})


def test_members_compare_their_arithmetic_and_with_nccl_their_library(monkeypatch, request):
    def rounding(backend, kind="cuda", nccl=(2, 28)):
        monkeypatch.setattr(torch.cuda.nccl, "version", lambda: nccl)
        return rounding_of(DilocoConfig(backend=backend), Device(kind), torch.device("cpu"))

    usual = rounding("gloo")
    assert usual == rounding("gloo", "cpu") == rounding("gloo", "rocm", (2, 30))
    assert len({rounding("nccl"), rounding("nccl", "rocm"), rounding("nccl", nccl=(2, 30))}) == 3
    request.addfinalizer(lambda: torch.set_flush_denormal(False))
    torch.set_flush_denormal(True)
    assert rounding("gloo") != usual


def test_the_next_incarnation_waits_for_the_memory_of_the_last(tmp_path):
    answers = [100, 10, RuntimeError("out of memory")]

    def free():
        if isinstance(answer := answers.pop(), Exception):
            raise answer
        return answer

    assert MemoryNeed(tmp_path / "need").wait(free)
    assert len(answers) == 3
    MemoryNeed(tmp_path / "need").record(100)
    assert MemoryNeed(tmp_path / "need").wait(free)
    assert not answers
    assert not MemoryNeed(tmp_path / "need").wait(lambda: 99, within_s=0.0)
