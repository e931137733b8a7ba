"""The random faults of `[faults]`. A seed gives the same faults in a run and in its simulation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from elastic_train import runtime
from elastic_train.config import FaultsConfig
from elastic_train.config.fault_spec import FaultSpec


def random_faults(
    settings: FaultsConfig, *, replicas: Callable[[], Sequence[int]], ranks: int
) -> Iterator[tuple[float, FaultSpec]]:
    """Yield endless pairs: seconds since the previous fault, and a fault for one of the present ``replicas``."""
    rng = runtime.Random(settings.seed)
    while True:
        after_s = settings.every_s * rng.uniform(0.5, 1.5)
        replica, rank = rng.choice(replicas()), rng.randrange(ranks)
        yield after_s, FaultSpec(replica=replica, rank=rank, step=0, kind=rng.choice(settings.kinds))
