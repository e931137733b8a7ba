"""A rank's frozen parameters. They are in no sync, no outer state and no snapshot: only their hash is.

Each replica gets them by itself, from the initial weights, the user's function or a checkpoint. That can go wrong in
silence: a folder has changed, a function draws numbers without the run's seed, or a bit flips in memory. So:

1. Their hash is part of the state's hash. A replica that starts with others than its peers is fenced, and heals.
2. A replica hashes them again whenever the states are compared. If they have changed, it is fenced too.
3. A heal compares them with the hash in the donor's header. Only if they differ does it fetch the donor's.

Either all ranks of a replica have frozen parameters or none has, as only torchtitan's families have pipelines.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import Any

from torch import nn

from elastic_train.diloco.engine import SyncListener
from elastic_train.diloco.model_tensors import frozen_parameters
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import hash_tensors
from elastic_train.tensors.shards import load_tensors, local

logger = logging.getLogger(__name__)

FROZEN = "frozen"
"""The section under which a rank serves them, at any time, as outer step 0."""
FROZEN_HASH = "frozen_hash"
"""The key of their hash in a state's header. A model without any has no such key."""
NO_SOUND_COPY = (
    "this replica's frozen parameters have changed, and no peer has sound ones: check its host's memory, and that "
    "the model does not write to a parameter with requires_grad = False"
)


class FrozenParameters:
    """One rank's shards of the parameters that need no gradient. It is false if there are none."""

    def __init__(self, model_parts: Iterable[nn.Module] = ()) -> None:
        named = frozen_parameters(nn.ModuleList(model_parts))
        self._shards = {name: local(parameter.detach()) for name, parameter in named}
        self.hash = self.rehash()
        """Of the values that they should have."""
        self.served = Snapshot({"outer_step": 0}, {FROZEN: self._shards}, is_on_host=False)
        """The live shards. A reader checks their hash, so they are never retired."""

    def __bool__(self) -> bool:
        return bool(self._shards)

    @property
    def header(self) -> dict[str, int]:
        """Their entry in a state's header."""
        return {FROZEN_HASH: self.hash} if self else {}

    def rehash(self) -> int:
        """Return the hash of what their memory holds now."""
        return hash_tensors(self._shards)

    def is_sound(self) -> bool:
        """Return whether this rank's shards still have their hash."""
        if not (is_sound := self.rehash() == self.hash):
            logger.error("the frozen parameters have changed in this rank's memory")
        return is_sound

    def are_sound(self, replica_group: ReplicaGroup) -> bool:
        """As ``is_sound``, for all ranks. All must call this."""
        return not self or replica_group.all(self.is_sound())

    def match(self, header: Mapping[str, Any], replica_group: ReplicaGroup) -> bool:
        """Return whether all ranks hold those of the state with this header. All ranks must call this."""
        return not self or replica_group.all(self.rehash() == self.hash == header.get(FROZEN_HASH))

    def load(self, fetched: Snapshot, sync_events: SyncListener) -> None:
        """Take a peer's, whose hash the caller has checked. All ranks must call this.

        Raises:
            StateMismatch: they do not fit this rank.
        """
        load_tensors(self._shards.items(), fetched.sections[FROZEN])
        self.hash = self.rehash()
        sync_events.note(
            "a replica has fetched the frozen parameters from another, because its own differed: the initial "
            "weights have changed or gone, the model's function gives other weights each time, or memory is faulty"
        )


def frozen_hash_of(fetched: Snapshot) -> int:
    """Return the hash of the frozen parameters that a peer has sent."""
    return hash_tensors(fetched.sections[FROZEN])
