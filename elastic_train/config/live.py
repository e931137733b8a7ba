"""The keys that a live run can change, and what a run hands on of such changes to those that resume it.

*Settings* are values by key as JSON has them, so that they can travel in the registry, in snapshots and in the log.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import ValidationError

from elastic_train.config.checks import check
from elastic_train.config.errors import ConfigError
from elastic_train.config.keys import keys, value_of, value_text
from elastic_train.config.mixture import SOURCES, source_names
from elastic_train.config.outer_settings import MOMENTUM_KEYS, momentum_for
from elastic_train.config.schema import RunConfig
from elastic_train.config.source_schema import DATASET_FIELDS, SourceConfig

Settings = Mapping[str, Any]

REPLICAS = "orchestrator.replicas"
SYNC_EVERY = "diloco.sync_every"
LATER_INTERVALS = "diloco.sync_every_from_step"
GRACE = "diloco.grace_s"

LIVE_KEYS = (
    SYNC_EVERY,
    LATER_INTERVALS,
    "optimizer.lr",
    "training.steps",
    "training.epochs",
    SOURCES,
    GRACE,
    "checkpoint.enable",
    "checkpoint.interval",
    "validation.freq",
)
"""Those that ``elastic-train set`` takes."""

CHANGING_KEYS = (*LIVE_KEYS, REPLICAS, *MOMENTUM_KEYS)
"""With those that ``elastic-train scale`` changes."""


def setting_of(config: RunConfig, key: str) -> Any:
    """Return a key's value as settings have it."""
    value = value_of(config, key)
    if key == SOURCES:
        return [source.table() for source in value]
    if key == LATER_INTERVALS:
        return {str(step): every for step, every in value} if value else None
    return value


def with_settings(config: RunConfig, settings: Settings) -> RunConfig:
    """Return the config with these values. Nothing is derived from them, and no key is checked against another.

    Raises:
        ConfigError: a value is not of its key's type.
    """
    for key, value in settings.items():
        section, _, name = key.partition(".")
        try:
            typed = tuple(SourceConfig(**table) for table in value) if key == SOURCES else value
            config = replace(config, **{section: replace(getattr(config, section), **{name: typed})})
        except (ValidationError, TypeError) as error:
            raise ConfigError(f"{key} wants {keys()[key].wanted}, got {value_text(value):.80}") from error
    return config


def check_settings(config: RunConfig, settings: Settings) -> RunConfig:
    """As ``with_settings``, but raise ConfigError with a line for each problem that the settings bring."""
    changed = with_settings(config, settings)
    if problems := [problem.text for problem in check(changed) if settings.keys() & _roots(problem.keys)]:
        raise ConfigError("\n".join(problems))
    return changed


def _roots(names: Collection[str]) -> set[str]:
    return {name.partition("[")[0] for name in names}


def settings_text(config: RunConfig, names: Collection[str]) -> str:
    """Return the config's values of these keys, for a message."""

    def text(key: str) -> str:
        if key == SOURCES:
            weights = zip(source_names(config), config.training.sources, strict=True)
            return "the weights " + ", ".join(f"{name} = {source.weight:g}" for name, source in weights)
        return f"no {key}" if (value := setting_of(config, key)) is None else f"{key} = {value_text(value)}"

    return ", ".join(map(text, names))


def datasets_in(tables: Collection[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return what the sources of a setting read, without their weights."""
    return [{name: table[name] for name in DATASET_FIELDS if name in table} for table in tables]


@dataclass(frozen=True, kw_only=True)
class ConfigHistory:
    """What a config does not show of a run and of those that it has resumed. Each checkpoint has it."""

    changes: Mapping[str, list[Any]] = field(default_factory=dict)
    """For each key that was changed while they trained, the values that they began with, and then its value now."""
    chosen: Settings = field(default_factory=dict)
    """The outer settings that the run has chosen for its number of replicas, and that follow that number."""

    @classmethod
    def of_new_run(cls, config: RunConfig, left_open: Collection[str]) -> ConfigHistory:
        """``left_open`` is that of ``Loaded``. Plain averaging is the choice for any number of replicas."""
        is_chosen = MOMENTUM_KEYS[0] in left_open and config.diloco.outer_momentum > 0
        return cls(chosen={key: value_of(config, key) for key in MOMENTUM_KEYS if is_chosen and key in left_open})

    @classmethod
    def from_json(cls, value: Any) -> ConfigHistory:
        """Invert ``dataclasses.asdict``. Leave out what a later release may have added.

        Raises:
            ValueError: it has another form.
        """
        match value:
            case {"changes": dict(changes), "chosen": dict(chosen)} if all(
                isinstance(values, list) and values for values in changes.values()
            ):
                history = cls(
                    changes={key: values for key, values in changes.items() if key in CHANGING_KEYS},
                    chosen={key: setting for key, setting in chosen.items() if key in MOMENTUM_KEYS},
                )
                changed = [(key, setting) for key, values in history.changes.items() for setting in values]
                with suppress(ConfigError):
                    for key, setting in (*changed, *history.chosen.items()):
                        with_settings(RunConfig(), {key: setting})
                    return history
        raise ValueError("it is no history of a config")

    def latest(self, key: str, default: Any) -> Any:
        """Return a key's value after its last change, if it has had one."""
        return self.changes.get(key, [default])[-1]

    def most_replicas(self, config: RunConfig) -> int:
        """Return the limit of ``scale``. A run that has shrunk keeps the room that it began with."""
        sizes: list[int] = self.changes.get(REPLICAS, [config.orchestrator.replicas])
        return max(replace(config.orchestrator, replicas=sizes[0]).most_replicas, sizes[-1])

    def settings_for(self, replicas: int, config: RunConfig) -> dict[str, Any]:
        """Return the settings that make ``replicas`` the planned number."""
        outer = momentum_for(replicas, config.diloco.outer_lr)
        return {REPLICAS: replicas} | {key: outer[key] for key in self.chosen}

    def after(self, config: RunConfig, settings: Settings) -> ConfigHistory:
        """Return the history once a run that began with ``config`` has taken these settings."""
        changes = {key: [*self.changes.get(key, [setting_of(config, key)]), value] for key, value in settings.items()}
        chosen = {key: settings.get(key, value) for key, value in self.chosen.items()}
        return ConfigHistory(changes={**self.changes, **changes}, chosen=chosen)

    def for_resume(self, config: RunConfig, flags: Collection[str]) -> ConfigHistory:
        """Return the part that holds for a resume with this config.

        A config file does not know of the changes, so a value that a run began with is no wish to go back to it.
        A flag is, and so is any other value.
        """
        changes = {
            key: values
            for key, values in self.changes.items()
            if key not in flags and setting_of(config, key) in values
        }
        chosen = {
            key: value
            for key, value in self.chosen.items()
            if key in changes or (key not in flags and setting_of(config, key) == value)
        }
        return ConfigHistory(changes=changes, chosen=chosen if MOMENTUM_KEYS[0] in chosen else {})
