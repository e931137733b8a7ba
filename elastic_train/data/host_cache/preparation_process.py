"""Prepares a run's data on a remote host, in a separate process.

That may take many minutes and all cores. The ReplicaActor must stay responsive, and be able to cancel it.
"""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import signal
import sys
import threading
from asyncio.subprocess import PIPE
from collections.abc import Callable

from elastic_train.config import EnvironmentProblem
from elastic_train.data.run_data import RunData

_STOP_S = 5.0


class DataNotReady(Exception):
    """The run's data cannot be prepared on this host; the message has the reason."""


async def prepare_in_subprocess(data: RunData, progress: Callable[[str], None]) -> None:
    """Call ``prepare`` in another process. Cancelling this ends it.

    Raises:
        DataNotReady: it failed.
    """
    process = await asyncio.create_subprocess_exec(sys.executable, "-P", "-m", __name__, stdin=PIPE, stdout=PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    problem = ""
    try:
        process.stdin.write(pickle.dumps(data))
        async for line in process.stdout:
            reply = json.loads(line)
            problem = reply.get("problem", problem)
            if "progress" in reply:
                progress(reply["progress"])
        code = await process.wait()
    finally:
        # Closing stdin ends the process and its children.
        process.stdin.close()
        try:
            await asyncio.wait_for(process.wait(), _STOP_S)
        except TimeoutError:
            process.kill()
    if problem or code:
        raise DataNotReady(
            problem or f"the process that prepares the data ended with code {code}: see its output above"
        )


def main() -> None:
    """Prepare the ``RunData`` from stdin; write progress and problems to stdout."""
    from elastic_train.data.host_cache.preparation import prepare

    # Keep the output of libraries out of the replies.
    replies = os.fdopen(os.dup(1), "w", encoding="utf-8", buffering=1)
    os.dup2(2, 1)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    data = pickle.load(sys.stdin.buffer)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    try:
        prepare(data, lambda text: print(json.dumps({"progress": text}), file=replies))
    except EnvironmentProblem as problem:
        print(json.dumps({"problem": str(problem)}), file=replies)
    except KeyboardInterrupt:
        sys.exit("data preparation cancelled")


def _end_with_parent() -> None:
    while os.read(0, 1):
        continue
    os.kill(os.getpid(), signal.SIGINT)


if __name__ == "__main__":
    main()
