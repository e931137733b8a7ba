"""A benchmark replica that syncs with torchft's own DiLoCo, Manager and gloo group, with torchft's defaults."""

from __future__ import annotations

import time
from datetime import timedelta

import torch
from torch import nn
from torchft.local_sgd import DiLoCo
from torchft.manager import Manager
from torchft.process_group import ProcessGroupGloo

from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.exchange.store import open_store

_HOST = "127.0.0.1"
_TIMEOUT = timedelta(seconds=120)


class TorchftReplica:
    """Every step of its inner optimizer is a sync. No parameter has a gradient, so the step does nothing else."""

    def __init__(self, parameters: nn.Module, outer: OuterOptimizer, *, lighthouse: str, rank: int, world: int) -> None:
        self._store = open_store(_HOST)
        self._world = world
        self._manager = Manager(
            pg=ProcessGroupGloo(_TIMEOUT),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=world,
            use_async_quorum=False,
            init_sync=False,
            timeout=_TIMEOUT,
            quorum_timeout=_TIMEOUT,
            rank=0,
            world_size=1,
            store_addr=_HOST,
            store_port=self._store.port,
            lighthouse_addr=lighthouse,
            replica_id=str(rank),
            hostname=_HOST,
        )
        self._inner = torch.optim.SGD(parameters.parameters())
        sgd = torch.optim.SGD(parameters.parameters(), lr=outer.lr, momentum=outer.momentum, nesterov=outer.nesterov)
        self._diloco = DiLoCo(self._manager, [parameters], self._inner, sgd, sync_every=1).__enter__()

    def sync_s(self) -> float:
        """Sync, and return the seconds from the parameters to the parameters."""
        before, began = self._manager.current_step(), time.perf_counter()
        self._inner.step()
        seconds = time.perf_counter() - began
        if (self._manager.current_step(), self._manager.num_participants()) != (before + 1, self._world):
            raise RuntimeError("torchft did not commit with all replicas")
        return seconds
