"""Keeps a rank's main thread free for a script. Only there can Python install signal handlers, and it runs them there.

Monarch's bootstrap does not need that thread, so it gets another.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable
from typing import NoReturn

from elastic_train import runtime

_work: runtime.Future[Callable[[], NoReturn]] = runtime.Future()


def serve_beside(bootstrap: Callable[[], object]) -> None:
    """Run ``bootstrap`` in another thread, and end as it does. Call it in the main thread, which waits for work."""

    def run() -> None:
        try:
            bootstrap()
            sys.exit()
        except BaseException as ending:
            if not _work.done():
                _work.set_exception(ending)
                return
            # The main thread belongs to its work, which may never end.
            if isinstance(ending, SystemExit):
                os._exit(ending.code if isinstance(ending.code, int) else 0)
            traceback.print_exc()
            os._exit(1)

    runtime.Thread(target=run, name="monarch", daemon=True).start()
    _work.result()()


def hand_over(work: Callable[[], NoReturn]) -> None:
    """Give the main thread to ``work``, for the rest of the process's life."""
    _work.set_result(work)
