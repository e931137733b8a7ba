"""What init is told, and the entries of the config that it makes of that."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from elastic_train.cli.first_data import SELECTING, chosen_sources
from elastic_train.config import SourceConfig
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.path_keys import names_data
from elastic_train.data.sources import STDLIB

USUAL_REPLICAS = 2


@dataclass(frozen=True, kw_only=True)
class InitAnswers:
    """The user's choices. Empty, 0 or None: derive it from the others."""

    data: tuple[str, ...] = (STDLIB,)
    column: tuple[str, ...] = ()
    subset: tuple[str, ...] = ()
    split: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    weights: str = ""
    tokenizer: str = ""
    model: str = ""
    size: str = ""
    scheduler: str = "local"
    replicas: int = 0
    averaging: str = "updates"
    gpus: int | None = None
    """Of each replica."""
    gpus_per_node: int = 0
    nodes: int = 0
    """Of all replicas together."""
    steps: int | None = None
    epochs: float | None = None
    """If set, the config has these, and ``steps`` are only what its intervals are fitted to."""
    seq_len: int | None = None
    hosts: str = ""
    partition: str = ""
    time_limit: str = ""
    namespace: str = ""
    image: str = ""
    volume: str = ""
    store: str = ""
    gpu_type: str = ""
    python: str = ""

    @property
    def family(self) -> str:
        """The chosen family, or the first that has the chosen size."""
        return self.model or next((name for name, flavors in FLAVORS.items() if self.size in flavors), "llama3")

    def selection(self) -> dict[str, tuple[str, ...]]:
        """Return the choices that select a part of the data."""
        return {name: getattr(self, name) for name in SELECTING}

    def sources(self) -> list[SourceConfig]:
        """Return the datasets to train on. Raises as `chosen_sources` does."""
        return chosen_sources(self.data, self.selection())

    def is_elsewhere(self, path: str) -> bool:
        """Return whether `path` may exist on the cluster alone, so that it cannot be checked here."""
        return self.scheduler != "local" and path.startswith("/") and not names_data(path)

    def has_inputs_elsewhere(self) -> bool:
        """Return whether data or tokenizer may exist on the cluster alone, so that tokens cannot be counted."""
        return any(map(self.is_elsewhere, (*self.data, self.tokenizer)))


class Entry(NamedTuple):
    """A key of the config to be written."""

    key: str
    value: Any
    comment: str = ""
    """Never the user's text, which could break the line."""
