"""Build a config for every combination of the values that the config file and the flags list.

All of them are built and checked before the first one starts.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Hashable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path

from elastic_train.config import (
    ConfigError,
    DilocoConfig,
    EnvironmentProblem,
    FaultsConfig,
    Loaded,
    RunConfig,
    ValidationConfig,
    load_config,
)
from elastic_train.config.keys import WEBHOOK, keys, value_of, value_text
from elastic_train.config.layers import choose_data_form, lists_values
from elastic_train.config.length import EPOCHS, STEPS, FindLength, choose_length_key
from elastic_train.config.live import with_settings
from elastic_train.config.load import SWITCH, flag_value, read_file, read_flags, resolve
from elastic_train.config.mixture import training_sources
from elastic_train.config.model.files import initial_path
from elastic_train.config.model.schema import is_wrapped
from elastic_train.config.outer_settings import ISOTROPIC_GAIN, MERGE_ALPHA, earlier_choices
from elastic_train.config.secret_values import without_secret_values
from elastic_train.config.source_schema import DATASET_FIELDS
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.config.validation_checks import names_held_out_data
from elastic_train.config.webhook import export_url
from elastic_train.data.input_checks import has_nothing_to_evaluate
from elastic_train.data.sources import find_training_sources
from elastic_train.orchestrator.run_length import RepeatedLengths
from elastic_train.replica.evaluation.turns import waits_for_evaluation
from elastic_train.replica.own_code.inspection import inspected, with_sizes

SEED = "debug.seed"
# Compared runs must start alike, so they cannot each draw a seed.
_SEED_IF_NONE = 0
# A trial's length, seed, folder and faults do not carry over to the recommended config.
_TRIAL_KEYS = (STEPS, EPOCHS, SEED, "job.", "faults.")
_EVALUATE = "validation.enable"
_HOLDOUT = "validation.holdout"
_SHARE = 0.01
_BATCHES = 64
"""Of the training data, if the models are compared on that."""
_WITHOUT_FAULTS: dict[str, str] = {"faults.at": "[]", "faults.every_s": "0"}
_FREQ = "validation.freq"
_KEEP = "checkpoint.keep_latest_k"
_WEIGHTS_ONLY = {"checkpoint.enable": False, "checkpoint.last_save_model_only": True}
"""A sweep resumes no run, and the whole states of all its runs would fill the disk."""
_OF_CHECKPOINTS = {*_WEIGHTS_ONLY, _KEEP, "checkpoint.interval", "recovery.on_spike"}
_CLOSING: Mapping[str, str] = {"[": "]", "{": "}"}
_NOT_IN_A_NAME = re.compile(r"[^A-Za-z0-9_.+-]+")
_LONGEST_NAME = 80
_OTHER_GAIN = (
    f"at the sweep's length, some runs choose another {ISOTROPIC_GAIN} than at the config's: name that key, or the "
    "comparison may not hold for your run"
)


@dataclass(frozen=True, kw_only=True)
class Point:
    """One run of the sweep."""

    name: str
    """Unique folder name: one path component."""
    values: Mapping[str, str]
    """The text of the value that each swept key has here."""
    config: RunConfig
    to_use: RunConfig
    """The same for real training: no injected faults, and length, seed and folder as the config file has them."""
    left_open: tuple[str, ...] = ()
    """The keys that a run chooses by itself."""
    named: frozenset[str] = frozenset()
    """The keys that the file or a flag sets."""
    has_chosen_alpha: bool = False
    """Whether its ``diloco.merge_alpha`` is one that it was given for its overlap."""
    untrained_diloco: DilocoConfig | None = None
    """Its section for random weights, if it was given another because the model's function brings trained ones."""

    @property
    def to_run(self) -> RunConfig:
        """Its config without the evaluations that would cost it tokens, and the checkpoints that it does not need."""
        config = self.config
        if config.validation.enable and not waits_for_evaluation(config.diloco) and _FREQ not in self.values:
            config = with_settings(config, {_FREQ: config.training.steps})
        needs_checkpoints = self.named & _OF_CHECKPOINTS or config.faults != FaultsConfig() or config.job.script
        return config if needs_checkpoints else with_settings(config, _WEIGHTS_ONLY)

    def changed_values(self) -> dict[str, object]:
        """Return what identifies it. Checkpoints count as in the digests that sweeps have stored."""
        defaults = {path: key.default for path, key in keys().items()} | _WEIGHTS_ONLY | {_KEEP: 10}
        unnamed = {*_WEIGHTS_ONLY, _KEEP} - self.named
        values = {key: value_of(self.config, key) for key in defaults if key not in unnamed}
        return {key: value for key, value in values.items() if value not in (None, defaults[key])}

    def as_in_earlier_release(self) -> Point:
        """Return the run as 0.3 made it. It chose no ``merge_alpha``, and added no evaluation on small data.

        It also took the weights of every function for random ones, and chose no isotropic updates, and ``beta2`` from
        the replicas alone.
        """
        config = replace(self.config, diloco=self.untrained_diloco or self.config.diloco)
        alpha = {MERGE_ALPHA: 0.0} if self.has_chosen_alpha else {}
        config, to_use = (
            with_settings(one, alpha | earlier_choices(one, self.left_open)) for one in (config, self.to_use)
        )
        holdout = ValidationConfig(enable=True, holdout=to_use.validation.holdout or _SHARE)
        is_added = config.validation != to_use.validation
        if is_added and names_held_out_data(config) and not _can_hold_out(replace(config, validation=holdout)):
            config = replace(config, validation=to_use.validation)
        # Or a run of the recommended config would choose what the sweep has not tried.
        left_open = tuple(key for key in self.left_open if not earlier_choices(self.to_use, [key]))
        return replace(
            self, config=config, to_use=to_use, left_open=left_open, has_chosen_alpha=False, untrained_diloco=None
        )


@dataclass(frozen=True, kw_only=True)
class Grid:
    """All runs of a sweep, in their order."""

    name: str
    """The config file's name."""
    points: tuple[Point, ...]
    notes: tuple[str, ...]
    """Notes for the user from loading the configs."""

    @property
    def digest(self) -> str:
        """A hexadecimal hash of the runs, independent of their output folder and of keys that later versions add."""
        texts = [
            f"{point.name} {key} = {value_text(value)}"
            for point in self.points
            for key, value in point.changed_values().items()
            if not key.startswith("job.") and key != "model.n_frozen_parameters"
        ]
        return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:16]

    def as_in_earlier_release(self) -> Grid:
        """Return the grid as 0.3 made it, with notes on what differs."""
        points, notes = tuple(point.as_in_earlier_release() for point in self.points), list(self.notes)
        if any(point.has_chosen_alpha for point in self.points):
            notes = [note for note in notes if not note.startswith(MERGE_ALPHA)]
            notes.append(
                f"{MERGE_ALPHA} = 0.0, with which this sweep was begun: that discards what the overlapped steps learn, "
                "and a sweep with another --out keeps half of it"
            )
        if others := sorted({key for point in self.points for key in earlier_choices(point.config, point.left_open)}):
            notes = [note for note in notes if not note.startswith(("chosen for", "for trained weights", _OTHER_GAIN))]
            notes.append(f"this sweep keeps the {' and '.join(others)} that it began with; another --out chooses anew")
        if any(point.untrained_diloco for point in self.points):
            notes = [note for note in notes if not note.startswith("chosen for continuing")]
            notes.append("as this sweep began, it has outer momentum; one with another --out has plain averaging")
        if any(old.config.validation != new.config.validation for old, new in zip(points, self.points, strict=True)):
            notes = [note for note in notes if "models are compared" not in note]
            notes.append("as this sweep began, its models are compared by training loss; another --out evaluates them")
        return replace(self, points=points, notes=tuple(notes))


def make_grid(path: Path, flags: Mapping[str, str], environ: Mapping[str, str]) -> Grid:
    """Build the grid of a config file and flags, in which each key has one value or several. A flag replaces a list.

    Args:
        flags: text by key; :func:`split_values` defines the list syntax.

    Raises:
        ConfigError: a point's config is invalid, or there is only one point.
        EnvironmentProblem: the length is given in epochs, and the data cannot be read.
    """
    # The runs' names and order must not depend on the order of the flags, or a repeated command would not resume.
    places = {key: place for place, key in enumerate(keys())}
    listed = _listed_in_file(path, flags)
    given = listed | {key: split_values(key, text) for key, text in flags.items()}
    given = dict(sorted(given.items(), key=lambda item: places.get(item[0], 0)))
    swept = tuple(key for key, values in given.items() if len(values) > 1)
    if not swept:
        # The file's own problems may be the reason, as with lists in a section that does not exist.
        load_config(path, {key: values[0] for key, values in given.items()}, environ)
        raise ConfigError(
            "nothing to sweep: give a key several values, as in --diloco.sync_every 5,10,20,50, or in the file as "
            "sync_every = [5, 10, 20, 50] under [diloco]"
        )
    points: list[Point] = []
    problems: dict[str, None] = {}
    notes: dict[str, None] = {}
    sized_models: dict[Hashable, Loaded] = {}
    lengths = RepeatedLengths()
    for values in product(*given.values()):
        chosen = {**flags, **dict(zip(given, values, strict=True))}
        try:
            unsized = _load(path, chosen, environ, lengths.find)
            loaded = _with_sizes(unsized, sized_models)
            to_use = _to_use(path, chosen, flags, environ, lengths.find)
        except ConfigError as error:
            problems |= dict.fromkeys(str(error).split("\n"))
            continue
        notes |= dict.fromkeys(loaded.with_outer_note().notes)
        if loaded.config.diloco.isotropic_gain != to_use.diloco.isotropic_gain:
            notes[_OTHER_GAIN] = None
        _refuse_swept_secrets(loaded.config, swept)
        swept_values = {key: chosen[key] for key in swept}
        name = _folder_name(len(points) + 1, swept_values)
        points.append(
            Point(
                name=name,
                values=swept_values,
                config=_with_seed(loaded.config),
                to_use=to_use,
                left_open=loaded.left_open,
                named=loaded.named,
                has_chosen_alpha=loaded.config.diloco.merge_alpha > 0 and MERGE_ALPHA not in loaded.named,
                untrained_diloco=unsized.config.diloco if unsized.config.diloco != loaded.config.diloco else None,
            )
        )
    if problems:
        raise ConfigError("\n".join(problems))
    if any(point.config.training.steps == OPEN_LENGTH for point in points):
        raise ConfigError("a sweep compares its runs at a known length: give --training.steps")
    return Grid(name=path.stem, points=tuple(points), notes=tuple(notes))


def _refuse_swept_secrets(config: RunConfig, swept: tuple[str, ...]) -> None:
    """Swept values name the runs' folders, and stand in all results."""
    stored = without_secret_values(config)
    for key in swept:
        if key == WEBHOOK or value_of(stored, key) != value_of(config, key):
            raise ConfigError(f"{key} may hold a secret, and a sweep shows what it varies: give it one value")


def _listed_in_file(path: Path, flags: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Return the values of each key for which the file has a list that no flag replaces, as a flag would have them.

    Raises:
        ConfigError: the file cannot be read, or a list is empty or has a value twice.
    """
    file, overrides = read_file(path), read_flags(flags)
    switch = overrides.given.get(SWITCH) or file.given.get(SWITCH)
    file, overrides = (
        resolve(layer, fault_tolerance=switch is not None and switch.value is True)[0] for layer in (file, overrides)
    )
    file, _ = choose_data_form(choose_length_key(file, overrides), overrides)
    listed = {}
    for key, setting in file.given.items():
        if key not in overrides.given and lists_values(key, setting.value):
            listed[key] = texts = tuple(_flag_text(key, value) for value in setting.value)
            if not texts or len({*texts}) < len(texts):
                raise ConfigError(f"{setting} = {value_text(setting.value)}: list one value at least, and each once")
    return listed


def _flag_text(key: str, value: object) -> str:
    is_word = isinstance(value, str) and value and flag_value(value, keys()[key]) == value
    return str(value) if is_word else value_text(value)


def split_values(key: str, text: str) -> tuple[str, ...]:
    """Split a flag at commas outside quotes, brackets and braces.

    So `5,10` are two values, `["0.0@5:kill", "1.0@9:kill"]` is one array, `["0.0@5:kill"],[]` are two of them, and
    `"a, b"` is one string.

    Raises:
        ConfigError: a value is missing, or there twice.
    """
    values = tuple(part.strip() for part in _parts(text))
    if len(values) > 1 and "" in values:
        raise ConfigError(f"--{key}: a value is missing in {text}")
    if repeated := {value for value in values if values.count(value) > 1}:
        raise ConfigError(f"--{key}: {min(repeated)} is there twice")
    return values


def label(values: Mapping[str, str]) -> str:
    """Return the shortest unambiguous label: `sync_every 5, outer_lr 0.7`."""
    return ", ".join(f"{name} {text}" for name, text in zip(short_names(tuple(values)), values.values(), strict=True))


def short_names(keys: tuple[str, ...]) -> tuple[str, ...]:
    """The last part of each key, or all of it where two have the same."""
    last = [key.rpartition(".")[2] for key in keys]
    return tuple(name if last.count(name) == 1 else key for key, name in zip(keys, last, strict=True))


def _load(path: Path, chosen: Mapping[str, str], environ: Mapping[str, str], find_length: FindLength) -> Loaded:
    """Load a point's config, with a final evaluation of the global model unless a flag disables it.

    Replicas log the loss of their local parameters, which predicts the outer step's result poorly. It can be equal for
    two intervals of which only one learns.
    """
    load = partial(load_config, path, environ=environ, find_length=find_length, needs_keys=True)
    loaded = load(chosen)
    export_url(loaded.config, loaded.webhook)
    config = loaded.config
    if names_held_out_data(config) or chosen.keys() & {_EVALUATE, _HOLDOUT}:
        return loaded
    share = config.validation.holdout or _SHARE
    given = {_EVALUATE: "true", _HOLDOUT: str(share), _FREQ: str(config.training.steps)}
    evaluated = loaded if config.validation.enable else load({**given, **chosen}, implied=given)
    if not _can_hold_out(evaluated.config):
        source, *others = training_sources(config).values()
        lack = f"{_HOLDOUT} = {share:g} holds out none of the data, so the models are compared"
        if others:
            return replace(loaded, notes=(*loaded.notes, f"{lack} by their training loss"))
        given |= {f"validation.{name}": value_text(getattr(source, name)) for name in DATASET_FIELDS}
        given |= {_HOLDOUT: "0", "validation.steps": str(_BATCHES)}
        evaluated = load({**given, **chosen}, implied=given)
        note = f"{lack} on up to {_BATCHES} batches of the training data, or of its validation split"
    elif config.validation.enable:
        return loaded
    else:
        note = f"the models are compared with {_HOLDOUT} = {share}, since the config evaluates nothing"
    return replace(evaluated, notes=(*evaluated.notes, f"{note}; --{_EVALUATE} false compares their training loss"))


def _with_sizes(loaded: Loaded, sized_models: dict[Hashable, Loaded]) -> Loaded:
    """Add a wrapped model's sizes, which decide how many runs fit. That takes seconds, so each model is tried once."""
    config = loaded.config
    if not is_wrapped(config.model):
        return loaded
    tried = (config.model, initial_path(config), config.checkpoint.initial_load_in_hf)
    if tried not in sized_models:
        sized_models[tried] = inspected(loaded)
    loaded = replace(loaded, config=with_sizes(replace(config, model=sized_models[tried].config.model), {}))
    return loaded.for_trained_model() if sized_models[tried].is_trained else loaded


def _can_hold_out(config: RunConfig) -> bool:
    try:
        return not has_nothing_to_evaluate(config, find_training_sources(config))
    except EnvironmentProblem:
        # That is the run's to report: its hosts may see files that this machine does not.
        return True


def _to_use(
    path: Path, chosen: Mapping[str, str], flags: Collection[str], environ: Mapping[str, str], find_length: FindLength
) -> RunConfig:
    lasting = {key: text for key, text in chosen.items() if not (key in flags and key.startswith(_TRIAL_KEYS))}
    # Without the trial's flags, the lists that they have replaced are back.
    lasting |= {key: texts[0] for key, texts in _listed_in_file(path, lasting).items()}
    load = partial(load_config, path, lasting | _WITHOUT_FAULTS, environ)
    config = load().config
    if config.training.epochs is not None:
        # What a run chooses depends on its steps. A sweep that has its own length must not fail for lack of those.
        with suppress(ConfigError, EnvironmentProblem):
            counted = load(find_length=find_length).config
            config = replace(config, diloco=counted.diloco, optimizer=counted.optimizer)
    return replace(config, faults=FaultsConfig())


def _with_seed(config: RunConfig) -> RunConfig:
    if config.debug.seed is not None:
        return config
    return replace(config, debug=replace(config.debug, seed=_SEED_IF_NONE))


def _parts(text: str) -> Iterator[str]:
    begin, quote, open_brackets, escaped = 0, "", list[str](), False
    for index, letter in enumerate(text):
        if quote:
            # A backslash escapes in double quotes alone.
            ends = letter == quote and not escaped
            escaped = letter == "\\" and quote == '"' and not escaped
            quote = "" if ends else quote
        elif letter in "\"'":
            quote = letter
        elif letter in _CLOSING:
            open_brackets.append(_CLOSING[letter])
        elif open_brackets:
            if letter == open_brackets[-1]:
                open_brackets.pop()
        elif letter == ",":
            yield text[begin:index]
            begin = index + 1
    yield text[begin:]


def _folder_name(number: int, values: Mapping[str, str]) -> str:
    """Return a safe folder name. The number keeps the names unique and ordered."""
    return _NOT_IN_A_NAME.sub("-", f"{number:02} {label(values)}")[:_LONGEST_NAME].rstrip("-")
