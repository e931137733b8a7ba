import pytest
import torch

from elastic_train.config import DilocoConfig
from elastic_train.device import Device
from elastic_train.replica.engines.builder import make_group


@pytest.mark.parametrize("kind", ["cpu", "cuda", "rocm"])
@pytest.mark.parametrize("backend", ["auto", "gloo"])
def test_auto_is_gloo_through_the_host_on_every_device(backend, kind):
    assert make_group(DilocoConfig(backend=backend), Device(kind), torch.device("cuda", 1)).device.type == "cpu"


def test_nccl_takes_its_tensors_from_the_accelerator(monkeypatch):
    monkeypatch.setattr("elastic_train.exchange.nccl.can_reconfigure", lambda: True)
    device = torch.device("cuda", 1)
    assert make_group(DilocoConfig(backend="nccl"), Device("cuda"), device).device == device
