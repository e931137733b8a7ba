"""Makes every set-up of a group take longer, as NCCL's does on a cluster. The product has no key for that."""

from __future__ import annotations

import time
from typing import Any


def slow_down(communicator: Any, seconds: float) -> None:
    """Delay the ``connect`` of a communicator's class in this process."""
    connect = communicator.connect

    def slowly(self: Any, setup: Any) -> None:
        time.sleep(seconds)
        connect(self, setup)

    communicator.connect = slowly
