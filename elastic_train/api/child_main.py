"""The child process of a call from Python: the command line, tied to its caller.

Its standard input is a file in memory. The first line is the request, and the reports follow it.
"""

from __future__ import annotations

import io
import json
import os
import signal
import sys

from elastic_train import cli
from elastic_train.cli import caller
from elastic_train.cli.train_commands import INTERRUPTED
from elastic_train.system_calls import end_with


def main() -> None:
    """Run the requested command, and exit."""
    request = json.loads(sys.stdin.buffer.readline())
    caller.connect(os.dup(0))
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8")
    # Last, and not in PYTHONPATH: no file of the caller may shadow a library, here or in a rank.
    sys.path += [entry for entry in request["module_path"] if entry not in sys.path]
    # Under nohup the signal is ignored. It has been blocked so far, so an early one is not lost.
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    end_with(request["caller"], signal.SIGHUP)
    try:
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        cli.main(request["arguments"])
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)


if __name__ == "__main__":
    main()
