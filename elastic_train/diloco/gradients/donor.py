"""Copies a piece of a rank's state to the host when a joiner asks for it, and never otherwise.

The state of an outer step stays as it is until the next commit. So the server's thread copies beside the passes, and
only the optimizer may have to wait for it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from elastic_train import runtime
from elastic_train.device import side_stream
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.engine import FaultHook
from elastic_train.diloco.gradients.model_state import ModelState, Piece
from elastic_train.lighthouse.members import CommitId
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import hash_tensors
from elastic_train.tensors.shards import export_tensors, local

OTHER = "other"
"""The section with ``ModelState.other``."""


@dataclass
class _Delivery:
    snapshot: Snapshot
    asked_at: float


class PieceDonor:
    """The pieces that one rank serves: one for each joiner, until that asks for another or falls silent."""

    def __init__(
        self, state: ModelState, make_header: Callable[[], Mapping[str, Any]], idle_s: float, on_fault_point: FaultHook
    ) -> None:
        """``make_header`` returns the rest of the offered state as JSON values, in a thread of the server."""
        self._state = state
        self._make_header = make_header
        self._idle_s = idle_s
        self._on_fault_point = on_fault_point
        self._changed = runtime.Condition()
        self._commit = CommitId(NO_STATE)
        self._is_offered = False
        self._copying = runtime.Lock()
        self._deliveries: dict[str, _Delivery] = {}
        self._other: Snapshot | None = None

    def offer(self, commit: CommitId, *, with_other: bool = False) -> None:
        """Declare that the state is that of ``commit``, until ``withdraw``.

        Args:
            with_other: a joiner may end its heal at this commit. A script's objects are not for the server's thread,
                so their state is copied now.
        """
        if commit != self._commit:
            self._other = None
        if with_other and self._other is None and self._state.other is not None:
            tensors = self._state.other.export()
            header = {"outer_step": commit.outer_step, "commit": commit, "whole_hash": hash_tensors(tensors)}
            self._other = Snapshot(header, {OTHER: tensors})
        with self._changed:
            self._commit, self._is_offered = commit, True
            self._changed.notify_all()
            oldest = runtime.monotonic() - self._idle_s
            self._deliveries = {
                joiner: delivery
                for joiner, delivery in self._deliveries.items()
                if delivery.asked_at > oldest or delivery.snapshot.is_being_read
            }

    def withdraw(self) -> None:
        """Wait until the state may change."""
        with self._changed:
            self._is_offered = False
        with self._copying:
            return

    def close(self) -> None:
        self.withdraw()
        with self._changed:
            self._deliveries = {}

    def make_snapshot(self, outer_step: int, section: str, joiner: str, wait_s: float) -> Snapshot | None:
        """As ``peer_ckpt.server.MakeSnapshot``."""
        if (piece := Piece.of_section(section)) is None and section != OTHER:
            return None
        with self._changed:
            self._changed.wait_for(lambda: self._commit.outer_step >= outer_step, wait_s)
        if piece is None:
            return self._other_with_hash(outer_step)
        if (snapshot := self._find(outer_step, section, joiner)) is not None:
            return snapshot
        with self._copying:
            if (snapshot := self._find(outer_step, section, joiner)) is not None:
                return snapshot
            with self._changed:
                if not self._is_offered or self._commit.outer_step != outer_step:
                    return None
                self._deliveries.pop(joiner, None)
            self._on_fault_point("snapshot")
            with side_stream(local(self._state.parameters[0].detach()).device):
                tensors = export_tensors(self._state.tensors(piece).items())
            header = {**self._make_header(), "outer_step": outer_step, "commit": self._commit}
        snapshot = Snapshot({**header, "whole_hash": hash_tensors(tensors)}, {section: tensors})
        with self._changed:
            self._deliveries[joiner] = _Delivery(snapshot, runtime.monotonic())
        return snapshot

    def _other_with_hash(self, outer_step: int) -> Snapshot | None:
        """The hash reads the whole state, and a joiner needs it only of the last of the commits that it follows."""
        with self._copying:
            with self._changed:
                other = self._other
                if other is None or other.header["outer_step"] != outer_step:
                    return None
                if "stepped_hash" in other.header:
                    return other
                if not self._is_offered or self._commit.outer_step != outer_step:
                    return None
            with side_stream(local(self._state.parameters[0].detach()).device):
                header = {**other.header, "stepped_hash": self._state.stepped_hash()}
            self._other = Snapshot(header, other.sections)
            return self._other

    def _find(self, outer_step: int, section: str, joiner: str) -> Snapshot | None:
        with self._changed:
            for delivery in self._deliveries.values():
                snapshot = delivery.snapshot
                if snapshot.header["outer_step"] == outer_step and section in snapshot.sections:
                    self._deliveries[joiner] = _Delivery(snapshot, runtime.monotonic())
                    return snapshot
        return None
