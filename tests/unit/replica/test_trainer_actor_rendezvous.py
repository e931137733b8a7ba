"""Ranks meet by a store that is there before torch.distributed asks for one."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_train.config import OrchestratorConfig, RunConfig
from elastic_train.replica.trainer_actor import set_torchrun_env
from tests.support.ranks import make_incarnation

PROGRAM = """
import os
import torch.distributed as dist
from elastic_train.replica.trainer_actor import use_agent_store
from elastic_train.exchange.store import open_store

store = open_store("127.0.0.1")
use_agent_store()
os.environ.update(RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(store.port))
# The port is taken, so a second store could not open it.
dist.init_process_group("gloo")
print(dist.get_world_size(), store.num_keys() > 1)
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_torch_distributed_uses_the_store_that_holds_its_port() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == ["1", "True"], done.stderr


def test_rank_on_another_host_gets_torchruns_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {})
    incarnation = make_incarnation(
        config=RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=6, hosts_per_replica=2)),
        run_dir=Path("run"),
        hosts=("10.0.0.1", "10.0.0.2"),
        host_index=1,
    )
    set_torchrun_env(incarnation, 4, 1234)
    assert os.environ == {
        "MASTER_ADDR": "10.0.0.1",
        "MASTER_PORT": "1234",
        "RANK": "4",
        "WORLD_SIZE": "6",
        "LOCAL_RANK": "1",
        "LOCAL_WORLD_SIZE": "3",
        "GROUP_RANK": "1",
        "GROUP_WORLD_SIZE": "2",
        "ROLE_RANK": "4",
        "ROLE_WORLD_SIZE": "6",
        "ROLE_NAME": "rank",
    }
