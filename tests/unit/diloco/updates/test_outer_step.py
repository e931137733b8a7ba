"""The probe by which replicas find out whether they round the outer step alike."""

import os
import subprocess
import sys

import numpy as np
import pytest
import torch

from elastic_train.diloco.updates import outer_step
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_step import probe
from tests.support.peer_groups import without_kernels

CPU = torch.device("cpu")
PROBE = 5347179948956740055
"""Every processor and every accelerator must compute it."""


def test_the_probe_is_the_same_with_kernels_and_with_torch(monkeypatch):
    assert probe(CPU) == PROBE
    monkeypatch.setattr(outer_step, "make_codec", without_kernels)
    assert probe(CPU) == PROBE


def test_the_probe_notices_a_fused_multiply_add(monkeypatch):
    def fused(self, d, anchor, momentum, *, anchor_out, momentum_out):
        d.add_(anchor * self.weight_decay)
        momentum_out.copy_(momentum.double() * np.float32(self.momentum) + d)
        torch.sub(anchor, (d + momentum_out * self.momentum) * self.lr, out=anchor_out)

    monkeypatch.setattr(outer_step, "make_codec", without_kernels)
    monkeypatch.setattr(OuterOptimizer, "step", fused)
    assert probe(CPU) != PROBE


def test_the_probe_notices_subnormal_numbers_that_are_flushed(request):
    request.addfinalizer(lambda: torch.set_flush_denormal(False))
    assert torch.set_flush_denormal(True)
    assert probe(CPU) != PROBE


@pytest.mark.slow
@pytest.mark.extended
def test_kernels_for_the_oldest_processor_give_the_same_probe_without_a_cache(tmp_path):
    (blocked := tmp_path / "a file").touch()
    program = "import torch, elastic_train.diloco.updates.outer_step as step; print(step.probe(torch.device('cpu')))"
    settings = {
        "NUMBA_CPU_NAME": "generic",
        "NUMBA_BOUNDSCHECK": "1",
        "NUMBA_CACHE_DIR": str(blocked / "cache"),
        "NUMBA_CACHE_LOCATOR_CLASSES": "UserProvidedCacheLocator",
    }
    ran = subprocess.run([sys.executable, "-c", program], env=os.environ | settings, capture_output=True, check=True)
    assert int(ran.stdout) == PROBE
