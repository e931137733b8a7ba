"""The fork server with all that ranks import, on a machine that seems to have an accelerator."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_train.config import ModelConfig, RunConfig
from elastic_train.replica.startup.fork_supervisor import ForkSupervisor, rank_modules

START_S = 120
# A driver that remembers which processes have asked it.
DRIVER = """
import os
import torch

asked = []

def count():
    asked.append(os.getpid())
    return 1

for name in ("device_count", "_lazy_init", "get_device_capability", "get_device_properties", "get_device_name"):
    setattr(torch.cuda, name, lambda *arguments: count())
"""
RANK = """
import json, os, runpy
import made_up_driver, torch

# Last, as torch's modules would import more from what has this function.
torch._C._cuda_getDeviceCount = made_up_driver.count

def run_module(*arguments, **options):
    from elastic_train import titan_fixes
    from torchtitan.tools import utils
    # Parallel work would wait for ever for threads that the fork has not got.
    total = torch.ones(1 << 20).sum().item()
    print(json.dumps([os.getpid(), made_up_driver.asked, titan_fixes.DEVICE.kind, utils.device_type, total]))

runpy.run_module = run_module
"""


@pytest.mark.slow
def test_a_rank_with_an_accelerator_is_forked_and_asks_for_it_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "made_up_driver.py").write_text(DRIVER)
    (tmp_path / "made_up_rank.py").write_text(RANK)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{Path(__file__).parents[2]}")
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    # transformers imports torchao if it finds it, which asks the GPU for its kind.
    modules = rank_modules(RunConfig(model=ModelConfig(name="transformers")))
    with ForkSupervisor({}, accelerators=True, modules=["made_up_driver", *modules, "made_up_rank"]):
        command = [sys.executable, "-P", "-m", "elastic_train.replica.startup.rank_main"]
        proxy = subprocess.run(command, capture_output=True, text=True, timeout=START_S, env=os.environ, check=False)
    assert proxy.returncode == 0, proxy.stderr
    pid, asked, *device, total = json.loads(proxy.stdout)
    assert set(asked) == {pid}
    assert device == ["cuda", "cuda"]
    assert total == 1 << 20


def test_triton_can_be_loaded_ahead_of_its_import() -> None:
    program = (
        "from elastic_train.replica.startup.fork_server import bind_triton_to_its_llvm; bind_triton_to_its_llvm()\n"
        "assert 'libtriton.so' in open('/proc/self/maps').read()\n"
        "import triton"
    )
    subprocess.run([sys.executable, "-c", program], timeout=START_S, check=True)
