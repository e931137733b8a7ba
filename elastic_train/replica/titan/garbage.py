"""Collects a rank's reference cycles. torchtitan turns Python's collector off, so that all ranks pause in one step."""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.tools.utils import GarbageCollection

_FULL_EVERY = 20
"""Counted in torchtitan's collections. A full one also visits the model, and without a fork server all libraries."""


class GarbageCollector:
    """Runs torchtitan's collections, and now and then a full one.

    torchtitan never looks again at what has survived one collection, such as the buffers of a sync that fails later.
    """

    def __init__(self, young: GarbageCollection) -> None:
        self._young = young
        self._steps = 0

    def collect_if_due(self) -> None:
        """Collect if it is due. The nominal step would not do: a slow replica skips some."""
        self._steps += 1
        self._young.run(self._steps)
        if self._steps % (_FULL_EVERY * self._young.gc_freq) == 0:
            self._young.collect("A full GC collection", generation=2)
