"""The runs that led to a checkpoint, read from the log beside it.

That log has a digest of the runs before its own. Logs of older releases have none, so their checkpoints are followed
from folder to folder, as far as those are still there. A log is read in pieces, and one at a time.
"""

from __future__ import annotations

import contextlib
import logging
import os
from dataclasses import replace
from pathlib import Path

from elastic_train.config import ConfigError, RunConfig, load_config
from elastic_train.events import each_record
from elastic_train.learning import Earlier, Subject
from elastic_train.run_state import RunState

logger = logging.getLogger(__name__)


def state_beside(checkpoint: Path) -> RunState | None:
    """Return the state after the events of the run that wrote a checkpoint; None if they cannot be read."""
    folder = next((folder for folder in checkpoint.parents if os.path.isfile(folder / "events.jsonl")), None)
    if folder is None:
        return None
    run_state = RunState()
    run_state.found_in = str(folder)
    try:
        for event in each_record(folder / "events.jsonl"):
            # A damaged event must not hide all that follow.
            with contextlib.suppress(LookupError, TypeError, ValueError):
                run_state.apply(event)
    except OSError as error:
        logger.warning("the run before %s is left out of the figures: %s", checkpoint, error)
        return None
    return run_state


def config_in(run_dir: Path) -> RunConfig | None:
    """Return a run's config; None if the folder has none that can be read."""
    try:
        return load_config(run_dir / "config.toml", {}, {}).config
    except ConfigError:
        return None


def led_to(run_state: RunState | None, outer_step: int) -> tuple[Earlier, str]:
    """Return all that led to an outer step of a run, and the starting weights; these are empty if unknown."""
    earlier, seen = Earlier(), set[str]()
    while run_state is not None and run_state.found_in not in seen:
        seen.add(run_state.found_in)
        learning, checkpoint = run_state.learning, run_state.resumed_from
        own = learning.of_this_log(run_state.tokens_before, outer_step)
        earlier = replace(own, failures=len(run_state.recoveries)).then(earlier)
        if checkpoint is None:
            return earlier, _subject(run_state).weights
        if learning.earlier is not None:
            return learning.earlier.then(earlier), learning.subject.weights
        run_state, outer_step = state_beside(Path(checkpoint.path)), checkpoint.outer_step
    return earlier, ""


def complete(run_state: RunState) -> None:
    """Add what the log of an older release lacks: what the run trains, and the runs before it."""
    learning, checkpoint = run_state.learning, run_state.resumed_from
    learning.subject = _subject(run_state)
    if checkpoint is not None and learning.earlier is None:
        earlier, weights = led_to(state_beside(Path(checkpoint.path)), checkpoint.outer_step)
        learning.go_on_from(earlier)
        learning.subject = replace(learning.subject, weights=weights)


def _subject(run_state: RunState) -> Subject:
    logged = run_state.learning.subject
    config = None if logged.model else config_in(Path(run_state.found_in))
    return logged if config is None else Subject.of_config(config)
