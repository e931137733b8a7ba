"""The context of a replica's only rank, for tests of the parts that take one."""

import contextlib
import gc
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from elastic_train.config import RunConfig
from elastic_train.diloco.revision import LiveConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.exchange.store import open_store
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.rank_context import RankContext
from tests.support.replica_groups import Alone


class RecordedHeartbeat:
    def __init__(self):
        self.phases = []

    def record_progress(self, phase, step=None):
        self.phases.append(phase)

    def during(self, phase):
        return contextlib.nullcontext(self.record_progress(phase))


def make_incarnation(**fields) -> Incarnation:
    defaults = {
        "config": RunConfig(),
        "run_dir": Path("/nowhere"),
        "slot": 0,
        "number": 0,
        "joining": False,
        "lighthouse": "http://nowhere",
        "hosts": ("127.0.0.1",),
        "fired_faults": frozenset(),
    }
    return Incarnation(**defaults | fields)


def make_rank_context(incarnation=None, *, schedule=None, **fields) -> RankContext:
    incarnation = incarnation or make_incarnation()
    defaults = {
        "device": torch.device("cpu"),
        "live": LiveConfig(incarnation.config, schedule or OuterSchedule(steps=100, sync_every=10)),
        "replica_group": Alone(),
        "heartbeat": RecordedHeartbeat(),
        "sync_events": None,
        "faults": SimpleNamespace(fire_due=lambda point, step: None),
    }
    return RankContext(incarnation=incarnation, **defaults | fields)


@contextlib.contextmanager
def only_rank():
    """Let a trainer be built in this process, as under torchrun with one rank."""
    store = open_store("127.0.0.1")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {
            "RANK": 0,
            "LOCAL_RANK": 0,
            "LOG_RANK": 0,
            "WORLD_SIZE": 1,
            "MASTER_PORT": store.port,
        }.items():
            patch.setenv(name, str(value))
        patch.setenv("MASTER_ADDR", "127.0.0.1")
        patch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        try:
            yield
        finally:
            # torchtitan turns it off.
            gc.enable()
            if dist.is_initialized():
                dist.destroy_process_group()
