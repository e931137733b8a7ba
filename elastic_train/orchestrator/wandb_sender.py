"""The helper process that talks to Weights & Biases for ``wandb_run``."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from elastic_train import runtime
from elastic_train.helper_process import Parent
from elastic_train.process_setup import redirect_output

STEP = "step"
"""The x-axis. wandb's own step must never go back, but replicas differ in theirs, and a restore repeats steps."""
EXIT_CODE = "exit_code"
END_S = 10.0
"""How long the service may delay the end of a run."""

_SLOW_S = 30.0
_RETRY_S = 60.0
_REFUSALS = ("AuthenticationError", "UsageError", "UnsupportedError")
"""wandb's errors for a missing or wrong key, or a wrong setting."""
_REFUSED_ATTEMPTS = 30
"""Time enough to read the note and log in."""
_KEPT = "Training goes on, and the metrics are sent when it answers"


def send(
    settings: dict[str, Any], rows: Iterable[dict[str, Any]], note: Callable[[str], None], ended: runtime.Event
) -> None:
    """Connect, then log all rows and finish the run. Give up after many refusals, or once training has ``ended``."""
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
    # A helper runs no exit handlers, and wandb's own process may still be writing.
    wandb.teardown()


def _connect(init: Callable[[], Any], note: Callable[[str], None], ended: runtime.Event) -> Any:
    slow = runtime.Timer(_SLOW_S, note, [f"Weights & Biases has not answered for {_SLOW_S:g} s. {_KEPT}"])
    slow.daemon = True
    slow.start()
    noted, refusals = False, 0
    while True:
        is_last = ended.is_set()
        try:
            return init()
        except Exception as error:  # wandb has no common base class for its errors
            reason = next(iter(str(error).splitlines()), "")[:300].rstrip(".")
            refusals += type(error).__name__ in _REFUSALS
            if refusals == _REFUSED_ATTEMPTS:
                note(f"Weights & Biases keeps refusing this run ({type(error).__name__}: {reason})")
                return None
            if not noted:
                note(f"Weights & Biases gets no metrics yet ({type(error).__name__}: {reason}). {_KEPT}")
                noted = True
        finally:
            slow.cancel()
        if is_last:
            return None
        ended.wait(_RETRY_S)


def send_in_helper(parent: Parent, log: Path, settings: bytes) -> None:
    """As ``send``. Each further request is a row as JSON, and the last has the run's exit code."""
    # Whatever wandb prints goes to the log.
    redirect_output(log)
    with closing(parent.requests) as requests:
        send(json.loads(settings), (json.loads(row) for (row,) in requests), parent.report, parent.has_hung_up)
