"""What each engine of the outer sync can do. Controller, tools and ranks ask this table, and never compare a name.

It is apart from the engines (``replica/engines/``), because the controller and the config's checks import no torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple


class OuterStateKind(Enum):
    """How an engine keeps anchor and outer momentum."""

    FLAT = auto()
    """In flat float32 tensors, with a candidate beside them (``diloco/outer_state.py``). Checkpoints store them."""
    LIKE_PARAMETERS = auto()
    """In tensors of the parameters' shapes and type: the anchor on the host, the momentum on the accelerator."""


class FixedKey(NamedTuple):
    """A config key of which an engine supports one value. That value becomes the key's default."""

    key: str
    value: float | str
    reason: str
    """Completes the sentence "the engine, which ..."."""


@dataclass(frozen=True, kw_only=True)
class EngineTraits:
    """The properties of an engine on which code outside its folder depends."""

    name: str
    is_resumable: bool
    """A run can go on from its checkpoints. So the last commit is worth writing when replicas leave."""
    outer_state: OuterStateKind | None
    """None: it has no outer optimizer, and the parameters are its whole model."""
    retries_syncs: bool
    """A failed sync changes nothing and is retried. So no token is lost, and a replica that gives up has its commit."""
    uses_registry: bool
    """Replicas register, so a known death reaches the Lighthouse at once, and groups can connect in advance."""
    serves_snapshots: bool
    """Ranks keep a snapshot in host memory, which joiners fetch through ``peer_ckpt/`` while the donor trains."""
    heals_in_quorum: bool
    """torchft waits for the quorum and transfers a joiner's state in one blocking call, by its own transport."""
    syncs_in_buckets: bool
    """A sync needs memory for a few buckets (``diloco.bucket_mb``), and not for a whole fragment."""
    is_modelled: bool
    """The times that the dry run and ``simulate`` estimate are those of this engine."""
    fixed_keys: tuple[FixedKey, ...] = ()

    def __post_init__(self) -> None:
        if self.is_resumable and self.outer_state is OuterStateKind.LIKE_PARAMETERS:
            raise ValueError(f"the engine {self.name} cannot resume: checkpoints do not store its kind of outer state")


ELASTIC = EngineTraits(
    name="elastic",
    is_resumable=True,
    outer_state=OuterStateKind.FLAT,
    retries_syncs=True,
    uses_registry=True,
    serves_snapshots=True,
    heals_in_quorum=False,
    syncs_in_buckets=True,
    is_modelled=True,
)
TORCHFT = EngineTraits(
    name="torchft",
    is_resumable=False,
    outer_state=OuterStateKind.LIKE_PARAMETERS,
    retries_syncs=False,
    uses_registry=False,
    serves_snapshots=False,
    heals_in_quorum=True,
    syncs_in_buckets=False,
    is_modelled=False,
    fixed_keys=(
        FixedKey("diloco.weighting", "uniform", "weighs all replicas alike"),
        FixedKey("diloco.interval", "steps", "counts inner steps alone"),
        FixedKey("diloco.compression", "none", "does not compress"),
        FixedKey("diloco.anchor_device", "host", "keeps its anchor on the host"),
        FixedKey("peer_ckpt.transport", "http", "takes a state inside the quorum, by torchft's own transport"),
    ),
)
ENGINES = {traits.name: traits for traits in (ELASTIC, TORCHFT)}
ENGINE_KEYS = ("diloco.engine",)
"""The keys that choose the engine, here and in ``DilocoConfig.traits``. Checkpoints record their values."""


def recorded_traits(origin: Mapping[str, object]) -> EngineTraits | None:
    """Return the traits of the engine that wrote a checkpoint with this ``origin``; None if it is unknown."""
    return ENGINES.get(str(origin.get("diloco.engine")))


def engines_text(has_trait: Callable[[EngineTraits], bool]) -> str:
    """Name the engines that have a trait, for a message: ``"elastic"``."""
    return " or ".join(f'"{name}"' for name, traits in ENGINES.items() if has_trait(traits))


def resumable_engines_text() -> str:
    """Name the engines whose runs can go on from a checkpoint."""
    return engines_text(lambda traits: traits.is_resumable)
