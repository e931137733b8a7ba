"""Gives a resumed run the changes that were made while the run before it trained."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.config.length import EPOCHS, STEPS
from elastic_train.config.live import (
    LATER_INTERVALS,
    REPLICAS,
    SYNC_EVERY,
    ConfigHistory,
    check_settings,
    setting_of,
    settings_text,
)
from elastic_train.config.outer_settings import MOMENTUM_KEYS
from elastic_train.config.script import with_steps
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo


class Inherited(NamedTuple):
    """A resumed run's config with the changes, and the history for its own checkpoints."""

    config: RunConfig
    history: ConfigHistory
    notes: tuple[str, ...]


def inherit(config: RunConfig, info: CheckpointInfo, flags: Collection[str]) -> Inherited:
    """Apply the changes in a checkpoint to the config of the run that resumes it.

    Args:
        flags: the keys that the command line sets. They override such changes.

    Raises:
        ConfigError: the changes do not fit the rest of the config.
    """
    flags = {*flags, *([STEPS] if EPOCHS in flags else [])}
    history, notes = info.history.for_resume(config, flags), []
    if undone := [key for key in info.history.changes if key not in {*history.changes, *flags, *MOMENTUM_KEYS}]:
        notes.append(f"the config overrides a change of the resumed run: {settings_text(config, undone)}")
    replicas = history.latest(REPLICAS, config.orchestrator.replicas)
    if config.scheduler.kind == "ssh" and replicas != config.orchestrator.replicas:
        # Its default follows the number of replicas, but a host has no more GPUs than before.
        config = replace(config, scheduler=replace(config.scheduler, replicas_per_host=config.replicas_per_host))
        room = config.replicas_per_host * len(config.scheduler.hosts) // config.orchestrator.hosts_per_replica
        if room < replicas:
            notes.append(
                f"the resumed run had {replicas} replicas, but scheduler.hosts has room for {room}: use "
                "`elastic-train hosts --add` and `elastic-train scale` for more"
            )
            replicas = room
    if replicas != info.history.latest(REPLICAS, replicas):
        history = history.after(config, history.settings_for(replicas, config))
    settings = {key: values[-1] for key, values in history.changes.items() if values[-1] != setting_of(config, key)}
    if REPLICAS in settings and config.diloco.keeps_batch_after(info.step):
        # The key still gives the size of the batch.
        del settings[REPLICAS]
        batch = config.orchestrator.replicas
        notes.append(f"as in the resumed run, the batch of {batch} replicas is trained by {replicas}")
    impossible = [text for text in config.faults.at if FaultSpec.parse(text).replica >= replicas]
    if impossible and REPLICAS in settings and not config.orchestrator.max_replicas and "faults.at" not in flags:
        notes.append(f"faults.at: {', '.join(impossible)} will not happen, as the run has shrunk to {replicas}")
        possible = tuple(text for text in config.faults.at if text not in impossible)
        config = replace(config, faults=replace(config.faults, at=possible))
    try:
        changed = check_settings(config, settings)
    except ConfigError as error:
        raise ConfigError(
            f"{error}\nthe resumed run had changed {', '.join(settings)}: a flag overrides that"
        ) from error
    if named := [key for key in settings if key != LATER_INTERVALS or SYNC_EVERY not in settings]:
        notes.append(f"as changed in the resumed run: {settings_text(changed, named)}; a flag overrides that")
    if config.job.script:
        # The key is the length of each stage, and the change has moved only the end of one (``last_step_of``).
        changed = with_steps(changed, config.training.steps)
    return Inherited(changed, history, tuple(notes))
