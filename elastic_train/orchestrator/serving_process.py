"""The main program of the ReplicaActor's and the Lighthouse's processes: Monarch's own, but it survives SIGTERM.

A preemption sends SIGTERM to every process on the host. The ranks then drain at their next sync, and need the
ReplicaActor and the Lighthouse until then.
"""

from __future__ import annotations

import os
import runpy
import signal
import threading
from typing import Any

from elastic_train.orchestrator.monarch_env import configure_for_ranks
from elastic_train.replica.warm_start import bootstrap_command


def serving_command(python: str = "", *, warm: bool) -> Any:
    """Return the bootstrap command for such a process. The arguments are those of ``bootstrap_command``."""
    return bootstrap_command("elastic_train.orchestrator.serving_process", python=python, warm=warm)


def main() -> None:
    """Ignore SIGTERM unless it comes from the parent, then run Monarch's main program."""
    # In the main thread and so, by inheritance, in all that are started from now on.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=_take, args=(os.getppid(),), name="SIGTERM", daemon=True).start()
    configure_for_ranks()
    runpy.run_module("monarch._src.actor.bootstrap_main", run_name="__main__", alter_sys=True)


def _take(parent: int) -> None:
    while True:
        sender = signal.sigwaitinfo({signal.SIGTERM}).si_pid
        # The parent's death may be reported by the same signal.
        if sender == parent or os.getppid() != parent:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
            os.kill(os.getpid(), signal.SIGTERM)
            return


if __name__ == "__main__":
    main()
