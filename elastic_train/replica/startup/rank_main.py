"""The main program of a rank: installs a SIGTERM handler, which needs the main thread, then runs Monarch's beside it.

Schedulers and spot machines send SIGTERM before they reclaim a host. A rank that trains treats it as a drain request,
and one that has left ignores it: it may have to write the last commit. Any other rank process exits as usual.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
from functools import partial
from pathlib import Path
from types import FrameType

from elastic_train import runtime
from elastic_train.process_setup import HASH_SEED_VARIABLE
from elastic_train.replica import drain_request
from elastic_train.replica.startup import main_thread
from elastic_train.replica.startup.fork_folder import server_socket
from elastic_train.replica.startup.rank_proxy import NOT_FORKED_VARIABLE, NotForked, run_forked, run_without_server


def main() -> None:
    """Run the rank in a fork of this host's fork server; in a fork of this process if there is none."""
    if server := server_socket():
        try:
            run_forked(server)
        except NotForked as reason:
            os.environ[NOT_FORKED_VARIABLE] = str(reason)
            sys.stderr.write(f"a rank imports its libraries by itself, which takes longer: {reason}\n")
    if (seed := os.environ.get(HASH_SEED_VARIABLE)) and f"{HASH_SEED_VARIABLE}={seed}" not in _first_environment():
        # This is a warm start, whose interpreter has chosen its seed before the run did.
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
    run_without_server()
    run_here()


def _first_environment() -> list[str]:
    """Return the variables with which this interpreter began."""
    return os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")


def run_here() -> None:
    """Install the SIGTERM handler, then run Monarch's bootstrap."""
    # A script's rank replaces that function (``script.sigterm``).
    parent, set_handler = os.getppid(), signal.signal

    def on_sigterm(number: int, frame: FrameType | None) -> None:
        # A process that has lost the controller gets SIGTERM too, and must exit.
        if os.getppid() == parent and drain_request.current_request().warn():
            return
        set_handler(signal.SIGTERM, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGTERM)

    signal.signal(signal.SIGTERM, on_sigterm)
    # The kernel sends it if the controller of a suspended run is killed. The rank has its state to write then.
    signal.signal(signal.SIGHUP, lambda number, frame: None)
    # The worker on a remote host blocks SIGTERM, and its children inherit the mask.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    runtime.leave_out_pauses()
    bootstrap = "monarch._src.actor.bootstrap_main"
    main_thread.serve_beside(partial(runpy.run_module, bootstrap, run_name="__main__", alter_sys=True))


if __name__ == "__main__":
    main()
