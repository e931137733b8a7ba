"""Logs the quorums, syncs and heals of a replica, once for all its ranks.

Rank 0 writes the events. All ranks must call the methods that gather hashes or donors, in the same order.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from elastic_train.clock import SystemClock
from elastic_train.diloco.engine import StateSource, Sync
from elastic_train.diloco.recent_syncs import LossSpike
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.votes_and_weights import Excess
from elastic_train.events import EventWriter
from elastic_train.peer_ckpt.shards import combine_hashes
from elastic_train.replica.health.error_text import first_line
from elastic_train.replica.health.wait_log import WaitLog

PROGRESS_S = 1.0
"""Minimum time between two progress events of a transfer."""
_DONORS = 16
"""Maximum number of donors per rank that are listed with their bytes."""


class SyncEvents:
    """The events of one incarnation: those of ``diloco.engine.SyncListener``, and the trainer's."""

    def __init__(self, events: EventWriter, replica_group: ReplicaGroup) -> None:
        self._events = events
        self._replica_group = replica_group
        self._waits = WaitLog(events, SystemClock())
        self._is_rank_0 = replica_group.rank == 0
        self._last_quorum: tuple[int, list[int]] | None = None
        self._failures = 0
        self._next_progress = 0.0

    def on_quorum(self, number: int, participants: Sequence[int]) -> None:
        """Log a quorum if it differs from the last."""
        quorum = (number, sorted(participants))
        if quorum != self._last_quorum:
            self.emit("quorum_changed", quorum_id=number, participants=quorum[1])
        self._last_quorum = quorum

    def on_wait(self, what: str, explain: Callable[[], str]) -> None:
        """Begin or continue a wait. It is logged once, if it lasts."""
        if self._is_rank_0:
            self._waits.begin(what, explain)

    def on_wait_ended(self) -> None:
        """End the current wait, if any."""
        self._waits.end()

    def committed(self, sync: Sync, *, step: int, anchor_hash: str) -> None:
        """Log a committed outer step."""
        self._failures = 0
        self.emit(
            "sync_committed",
            outer_step=sync.outer_step,
            inner_step=step,
            participants=list(sync.participants),
            tokens=sync.tokens,
            all_tokens=sync.all_tokens,
            wait_s=round(sync.wait_s, 4),
            reduce_s=round(sync.reduce_s, 4),
            bytes=sync.bytes,
            loss=sync.loss,
            grad_norm=sync.grad_norm,
            anchor_hash=anchor_hash,
        )

    def failed(self, sync: Sync) -> None:
        """Log a failed sync of the torchft engine, which retries after the next interval."""
        self._failures += 1
        self.on_retry(sync.outer_step + 1, self._failures, str(sync.cause), sync.wait_s + sync.reduce_s)

    def on_retry(self, outer_step: int, attempt: int, cause: str, duration_s: float) -> None:
        """Log that an attempt at ``outer_step`` failed and is retried."""
        self.emit(
            "sync_retried",
            outer_step=outer_step,
            attempt=attempt,
            cause="comm_error",
            error=first_line(cause),
            duration_s=round(duration_s, 4),
        )

    def on_doubt_resolved(self, outer_step: int, outcome: str, duration_s: float) -> None:
        """Log how peers resolved an attempt in doubt: this replica voted yes but missed the result."""
        self.emit("doubt_settled", outer_step=outer_step, outcome=outcome, duration_s=round(duration_s, 4))

    def on_fenced(self, cause: str, outer_step: int, excess: Excess | None = None) -> None:
        """Log that this replica is excluded from the average and loads a donor's state."""
        sizes = {} if excess is None else {"norm": excess.size, "usual_norm": excess.usual}
        self.emit("fenced", cause=cause, outer_step=outer_step, **sizes)

    def on_loss_spike(self, outer_step: int, step: int, spike: LossSpike, checkpoint: str | None) -> None:
        """Log that the loss of all replicas has spiked. ``checkpoint`` is the last good one."""
        self.emit(
            "loss_spiked",
            outer_step=outer_step,
            inner_step=step,
            loss=spike.loss,
            usual_loss=spike.usual_loss,
            **({} if checkpoint is None else {"checkpoint": checkpoint}),
        )

    def on_caught_up(self, outer_step: int, tokens: int, donor: int) -> None:
        """Log that it loaded a newer outer state, which already includes ``tokens`` of its own."""
        self.emit("caught_up", outer_step=outer_step, tokens=tokens, donor=donor)

    def on_prefetch_started(self, donors: Sequence[int], outer_step: int) -> None:
        """Log that a joiner fetches from ``donors`` while it builds its model."""
        self.emit("prefetch_started", donors=list(donors), outer_step=outer_step)

    def on_heal_started(self, donors: Sequence[int], outer_step: int) -> None:
        """Log the start of a heal from ``donors``."""
        self.emit("donor_selected", donors=list(donors), outer_step=outer_step)
        self.emit("heal_started")

    def on_transfer_started(self) -> None:
        """Log no progress of this transfer unless it takes long."""
        self._next_progress = time.monotonic() + PROGRESS_S

    def on_transfer_progress(self, received: int, total: int, donors: Mapping[int, int]) -> None:
        """Log the bytes that rank 0 has received, at most every ``PROGRESS_S``."""
        if self._is_rank_0 and total and time.monotonic() >= self._next_progress:
            self._next_progress = time.monotonic() + PROGRESS_S
            self._events.emit("transfer_progress", bytes=received, total_bytes=total, donor_bytes=donors)

    def on_state_served(self, outer_step: int, state_hash: int) -> None:
        """Log that this rank sent its state to a joiner. Each rank writes its own event."""
        self._events.emit("state_served", outer_step=outer_step, state_hash=f"{state_hash:x}")

    def on_heal_finished(
        self,
        primary: int,
        donors: Mapping[int, int],
        outer_step: int,
        duration_s: float,
        rank_hash: int,
        source: StateSource = StateSource.PEERS,
    ) -> None:
        """Log a completed heal. ``donors`` maps slots to bytes sent to this rank. All ranks must call this."""
        given = [number for donor in donors.items() for number in donor][: 2 * _DONORS]
        mine = [primary, sum(donors.values()), round(duration_s * 1000), rank_hash, len(given)]
        rows = self._replica_group.gather(mine + given + [0] * (2 * _DONORS - len(given)))
        bytes_of: dict[int, int] = {}
        for row in rows:
            numbers = row[5 : 5 + row[4]]
            for slot, size in zip(numbers[::2], numbers[1::2], strict=True):
                bytes_of[slot] = bytes_of.get(slot, 0) + size
        self.emit(
            "heal_finished",
            source=source.value,
            donors=sorted(bytes_of),
            donor_bytes=dict(sorted(bytes_of.items())),
            rank_donors=[row[0] for row in rows],
            outer_step=outer_step,
            bytes=sum(row[1] for row in rows),
            duration_s=max(row[2] for row in rows) / 1000,
            state_hash=combine_hashes(row[3] for row in rows),
            rank_hashes=[f"{row[3]:x}" for row in rows],
        )

    def on_heal_failed(self, cause: str, error: str) -> None:
        """Log that a joiner (cause heal_failed), or a replica fenced for ``cause``, got no state."""
        self.emit("heal_failed", cause=cause, error=first_line(error))

    def on_joined(self, outer_step: int, step: int) -> None:
        """Log the replica's first quorum after a heal."""
        self.emit("joined", outer_step=outer_step, inner_step=step)

    def validated(
        self,
        outer_step: int,
        step: int,
        loss: float,
        tokens: int,
        duration_s: float,
        sources: Sequence[dict[str, Any]] = (),
    ) -> None:
        """Log an evaluation of the global model on ``tokens`` held-out tokens, and of a mixture also by source."""
        self.emit(
            "validated",
            outer_step=outer_step,
            inner_step=step,
            loss=loss,
            tokens=tokens,
            duration_s=round(duration_s, 3),
            **({"sources": list(sources)} if sources else {}),
        )

    def first_step(self, step: int, device: str) -> None:
        """Log that this incarnation completed its first inner step, on that kind of device."""
        self.emit("first_step", inner_step=step, device=device)

    def note(self, text: str) -> None:
        """Log a note for the user."""
        self.emit("note", text=text)

    def left(self, step: int, outer_step: int) -> None:
        """Log that the replica was drained, and holds the state of its last commit."""
        self.emit("replica_left", inner_step=step, outer_step=outer_step)

    def finished(self, step: int, outer_step: int, tokens: int | None) -> None:
        """Log the end of training. ``tokens`` counts this incarnation's; None if some may have been lost."""
        self.emit("replica_finished", inner_step=step, outer_step=outer_step, tokens=tokens)

    def emit(self, event: str, **fields: Any) -> None:
        """Write an event on rank 0 only."""
        if self._is_rank_0:
            self._events.emit(event, **fields)
