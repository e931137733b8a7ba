"""Prepares a run's data on a remote host, in a separate process.

That may take many minutes and all cores. The ReplicaActor must stay responsive, and be able to cancel it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from elastic_train.config import EnvironmentProblem
from elastic_train.data.run_data import RunData
from elastic_train.futures import from_storage
from elastic_train.helper_process import Helper, Parent


class DataNotReady(Exception):
    """The run's data cannot be prepared on this host; the message has the reason."""


async def prepare_in_subprocess(data: RunData, progress: Callable[[str], None]) -> None:
    """Call ``prepare`` in another process. Cancelling this ends it.

    Raises:
        DataNotReady: it failed.
    """
    loop = asyncio.get_running_loop()
    helper = Helper(
        f"{__name__}:prepare_in_helper", "prepares the data", raises=DataNotReady, expected=(EnvironmentProblem,)
    )
    try:
        await from_storage(helper.call, data, progress=lambda text: loop.call_soon_threadsafe(progress, text))
    finally:
        await from_storage(helper.close, gently=True)


def prepare_in_helper(parent: Parent, data: RunData) -> None:
    from elastic_train.data.host_cache.preparation import prepare

    prepare(data, parent.report)
