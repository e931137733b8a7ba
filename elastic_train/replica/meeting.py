"""Where the ranks of a replica meet: a store that rank 0 opens before torch.distributed asks for one.

Left to itself, torch.distributed opens it at a port that somebody has to guess beforehand, and a port that was free a
moment ago may be another's by then. So it is told, as by torchrun's agent, that the store is there already.
"""

from __future__ import annotations

import os

from elastic_train.replica.rank import Incarnation


def use_agent_store() -> None:
    """Let torch.distributed, in this process, look for the store instead of opening one."""
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = str(True)


def set_torchrun_env(incarnation: Incarnation, rank: int, port: int) -> None:
    """Let torch, in this process, know of the other ranks and of the store, by the variables that torchrun sets.

    Args:
        port: of the store, on the host of rank 0.
    """
    own, ranks = incarnation.ranks, incarnation.config.orchestrator.procs_per_replica
    os.environ |= {
        "MASTER_ADDR": incarnation.hosts[0],
        "MASTER_PORT": str(port),
        "RANK": str(rank),
        "WORLD_SIZE": str(ranks),
        "LOCAL_RANK": str(rank - own.start),
        "LOCAL_WORLD_SIZE": str(len(own)),
        "GROUP_RANK": str(incarnation.part),
        "GROUP_WORLD_SIZE": str(len(incarnation.hosts)),
        "ROLE_RANK": str(rank),
        "ROLE_WORLD_SIZE": str(ranks),
        "ROLE_NAME": "rank",
    }
