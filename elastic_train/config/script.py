"""The config of a run whose training loop is a user's script (``job.script``).

The script has its own model, optimizer, batch and as a rule its own data, so the keys for those are refused.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from elastic_train.config.keys import keys
from elastic_train.config.layers import Setting
from elastic_train.config.length import STEPS
from elastic_train.config.model.schema import SCRIPTED
from elastic_train.config.schema import RunConfig
from elastic_train.config.toml_text import NOT_UTF8
from elastic_train.config.torchtitan_schema import OPEN_LENGTH

SCRIPT = "job.script"
OWN_DATASET = "the script's dataset"
"""The value of ``training.dataset`` unless the config names data."""

_OF_THE_SCRIPT = (
    "model.", "optimizer.", "lr_scheduler.", "training.", "parallelism.", "activation_checkpoint.", "compile.",
    "quantize.", "profiling.", "validation.", "debug.", "checkpoint.initial_load_", "checkpoint.last_save_in_hf",
    "metrics.enable_tensorboard", "metrics.save_", "job.print_config", "job.save_config_file", "diloco.isotropic_gain",
)  # fmt: skip
_OF_THE_RUN = (
    "training.steps", "training.shuffle_seed", "training.dataloader.virtual_shards", "validation.enable",
    "validation.freq", "debug.seed", "debug.min_step_s",
)  # fmt: skip
_OF_TEXTS = ("training.dataset", "training.sources", "training.seq_len", "training.dataloader.", "model.hf_assets_path")


class ScriptSettings(NamedTuple):
    """A config's settings, as far as they apply to its script."""

    given: dict[str, Setting]
    problems: list[str]


def for_script(given: Mapping[str, Setting]) -> ScriptSettings:
    """Return the settings without those that the script decides, and with a script's own defaults."""
    values = {key: setting.value for key, setting in given.items()}
    command = values.get(SCRIPT)
    if not (command and isinstance(command, list | tuple) and isinstance(command[0], str)):
        return ScriptSettings(dict(given), [])
    reads_texts = bool(values.get("training.sources")) or values.get("training.dataset", OWN_DATASET) != OWN_DATASET
    fixed: dict[str, Any] = {"model.name": SCRIPTED, "training.local_batch_size": 1}
    fixed |= {} if reads_texts else {"training.dataset": OWN_DATASET, "training.seq_len": 1}
    usual: dict[str, Any] = {
        # As under torchrun. The overlap would send a gradient that the script may still change.
        "diloco.averaging": "gradients",
        "diloco.overlap_backward": False,
        "validation.enable": "validation.freq" in values,
        STEPS: OPEN_LENGTH,
    }
    if values.get("diloco.averaging") == "updates":
        del usual["diloco.overlap_backward"]
    dropped = [key for key in values if not (is_of_the_run(key) or (reads_texts and key.startswith(_OF_TEXTS)))]
    # A stored config has the size of a vocabulary, though no user has set it.
    given_by_user = (key for key in dropped if key != "model.vocab_size")
    ignored = [key for key in given_by_user if not _is_one_of(values[key], keys()[key].default, fixed.get(key))]
    settings = {key: Setting(value, key) for key, value in (usual | fixed).items()}
    settings |= {key: setting for key, setting in given.items() if key not in dropped and key not in fixed}
    if "\0" not in command[0] and not NOT_UTF8.search(path := os.path.abspath(os.path.expanduser(command[0]))):
        settings[SCRIPT] = replace(given[SCRIPT], value=[path, *command[1:]])
    problems = [f"{key} would have no effect, as a script decides that itself: leave it out" for key in ignored]
    return ScriptSettings(settings, problems)


def is_of_the_run(key: str) -> bool:
    """Return whether a key is in force with any script."""
    return key.startswith(_OF_THE_RUN) or not key.startswith(_OF_THE_SCRIPT)


def _is_one_of(value: object, *others: object) -> bool:
    return (tuple(value) if isinstance(value, list) else value) in others


def reads_own_dataset(config: RunConfig) -> bool:
    """Return whether the run's data is a dataset that its script builds."""
    return bool(config.job.script) and config.training.dataset == OWN_DATASET


def with_steps(config: RunConfig, steps: int) -> RunConfig:
    """Return the config with another ``training.steps``."""
    return replace(config, training=replace(config.training, steps=steps))


def with_batch(config: RunConfig, batch_size: int, accumulate: int) -> RunConfig:
    """Return the config with the batch that its script has asked for."""
    of_replica = batch_size * accumulate * config.data_parallel_degree
    return replace(config, training=replace(config.training, local_batch_size=batch_size, global_batch_size=of_replica))
