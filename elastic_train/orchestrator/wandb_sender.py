"""The process that talks to Weights & Biases for ``wandb_run``.

Its input is JSON lines: the arguments of ``wandb.init``, the rows to log, and last the run's exit code. Each line of
its output is a note for the user. Its argument is the path of its log.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from elastic_train import runtime
from elastic_train.process_setup import redirect_output

STEP = "step"
"""The x-axis. wandb's own step must never go back, but replicas differ in theirs, and a restore repeats steps."""
EXIT_CODE = "exit_code"
END_S = 10.0
"""How long the service may delay the end of a run."""

_SLOW_S = 30.0
_RETRY_S = 60.0
_KEPT = "Training goes on, and the metrics are sent when it answers"


def send(
    settings: dict[str, Any], rows: Iterable[dict[str, Any]], note: Callable[[str], None], ended: runtime.Event
) -> None:
    """Connect, then log all rows and finish the run. Give up if connecting fails after the training has ``ended``."""
    try:
        import wandb
    except ImportError as error:
        note(f"Weights & Biases gets no metrics ({error}): run `pip install wandb` on the controller's host")
        return
    run = _connect(lambda: wandb.init(**settings, settings=wandb.Settings(console="off")), note, ended)
    if run is None:
        note("Weights & Biases has got no metrics of this run; metrics.jsonl has them")
        return
    run.define_metric("*", step_metric=STEP)
    # Without an exit code, the controller was killed.
    exit_code = 1
    for row in rows:
        if EXIT_CODE in row:
            exit_code = row[EXIT_CODE]
        else:
            run.log(row)
    run.finish(exit_code=exit_code)


def _connect(init: Callable[[], Any], note: Callable[[str], None], ended: runtime.Event) -> Any:
    slow = runtime.Timer(_SLOW_S, note, [f"Weights & Biases has not answered for {_SLOW_S:g} s. {_KEPT}"])
    slow.daemon = True
    slow.start()
    noted = False
    while True:
        is_last = ended.is_set()
        try:
            return init()
        except Exception as error:  # wandb has no common base class for its errors
            if not noted:
                reason = next(iter(str(error).splitlines()), "")[:300].rstrip(".")
                note(f"Weights & Biases gets no metrics yet ({type(error).__name__}: {reason}). {_KEPT}")
                noted = True
        finally:
            slow.cancel()
        if is_last:
            return None
        ended.wait(_RETRY_S)


def _end_after_controller(ended: runtime.Event) -> None:
    """Kill this process group soon after the input is closed. A killed controller cannot do that."""
    hangup = select.poll()
    hangup.register(sys.stdin, select.POLLHUP)
    hangup.poll()
    ended.set()
    runtime.Timer(2 * END_S, os.killpg, [0, signal.SIGKILL]).start()


def main() -> None:
    # Whatever wandb prints goes to the log.
    notes = os.dup(1)
    redirect_output(Path(sys.argv[1]))

    def note(text: str) -> None:
        os.write(notes, f"{text}\n".encode(errors="replace"))

    ended = runtime.Event()
    runtime.Thread(target=_end_after_controller, args=(ended,), daemon=True).start()
    rows = map(json.loads, sys.stdin.buffer)
    send(next(rows), rows, note, ended)


if __name__ == "__main__":
    main()
