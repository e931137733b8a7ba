"""Logs how much of each source a run has read, and how much it will."""

from __future__ import annotations

import logging

from elastic_train.config.script import reads_own_dataset
from elastic_train.data.host_cache.preparation import record_notes
from elastic_train.data.loader import ElasticDataLoader
from elastic_train.data.mixing import epochs_note, names_of, tokens_to_come
from elastic_train.data.shards.opening import holdout_of
from elastic_train.events import EventWriter
from elastic_train.replica.rank_context import RankContext

logger = logging.getLogger(__name__)


class DataEvents:
    """The events of one rank's data loader."""

    def __init__(
        self, context: RankContext, loader: ElasticDataLoader, events: EventWriter, *, counts_data: bool
    ) -> None:
        self._context = context
        self._loader = loader
        self._names = names_of(context.config, self._loader.sources)
        # A script goes through its dataset many times on purpose.
        if counts_data and not reads_own_dataset(context.config):
            self._loader.on_repeat = lambda source: events.emit("data_repeats", source=self._names[source])
        context.live.listeners.append(self._note_replicas_without_data)

    def log_plan(self) -> None:
        """Log what is held out, the epochs to come, and the notes on the records. Call it before the first sample."""
        context, sources = self._context, self._loader.sources
        config, first = context.config, context.schedule.first
        to_come = tokens_to_come(sources, context.live.batches_after(context.schedule.start(first)))
        for source, name, progress, tokens in zip(sources, self._names, self._loader.progress(), to_come, strict=True):
            if source.holdout:
                holdout = holdout_of(source, config.training.seq_len).note(config, source)
                context.sync_events.note_once(holdout, first, holdout)
            epochs = epochs_note(name, tokens, progress.epoch_tokens, progress.tokens)
            if not reads_own_dataset(config):
                context.sync_events.note_once(epochs, first, epochs)
        # Only a host that has converted the data has seen all of it.
        data = context.incarnation.data
        for note in () if data is None else record_notes(data, logger.info):
            context.sync_events.note_once(note, first, note)
        self.log_progress(first)

    def log_progress(self, outer_step: int) -> None:
        """Log what the committed positions cover."""
        context = self._context
        if context.rank:
            return
        to_come = tokens_to_come(self._loader.sources, context.live.batches_after(context.schedule.start(outer_step)))
        sources = [
            {
                "name": name,
                "tokens": progress.tokens,
                "epochs": _rounded(progress.epochs),
                "planned_epochs": progress.epoch_tokens and _rounded(progress.epochs + tokens / progress.epoch_tokens),
            }
            for name, progress, tokens in zip(self._names, self._loader.progress(), to_come, strict=True)
        ]
        context.sync_events.emit("data_read", outer_step=outer_step, sources=sources, once=["data_read", outer_step])

    def _note_replicas_without_data(self) -> None:
        """The controller has checked the number of shards, but only a reader knows how many have documents."""
        live = self._context.live
        slots = live.data_slots(live.schedule.steps - 1)
        if (room := len(self._loader.owners.with_quota(slots))) < len(slots):
            note = (
                f"the smallest source has documents for only {room} of the {len(slots)} replicas, so the others "
                f"get no data: `elastic-train scale --replicas {room}` gives their hosts back"
            )
            self._context.sync_events.note_once(note, live.schedule.first, note)


def _rounded(epochs: float) -> float:
    return float(f"{epochs:.5g}")
