"""Compare a run that would train on this machine with the memory that it may use here."""

from __future__ import annotations

import os

from elastic_train.config import RunConfig
from elastic_train.machine_limits import usable_memory
from elastic_train.observe import messages
from elastic_train.orchestrator import visible_devices
from elastic_train.tools.planning.memory import needed_on_host


def machine_notes(config: RunConfig) -> list[str]:
    """Return a note if the ranks would not fit."""
    if config.scheduler.kind not in ("local", "process"):
        return []
    needed, has = needed_on_host(config, accelerated=bool(visible_devices.find(os.environ).ids)), usable_memory()
    if needed <= has.total:
        return []
    return [f"the ranks need about {messages.size(needed)} of memory, and {has.owner} has {messages.size(has.total)}"]
