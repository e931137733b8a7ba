"""Logs how much of each source a run has read, and how much it will."""

from __future__ import annotations

from elastic_train.data.holdout import holdout_note
from elastic_train.data.loader import ElasticDataLoader
from elastic_train.data.mixing import epochs_note, names_of, tokens_to_come
from elastic_train.data.shards.opening import held_out_of
from elastic_train.events import EventWriter
from elastic_train.replica.training_state import RankTrainer


class DataEvents:
    """The events of one rank's data loader."""

    def __init__(self, trainer: RankTrainer, events: EventWriter) -> None:
        self._trainer = trainer
        self._loader: ElasticDataLoader = trainer.dataloader
        self._names = names_of(trainer.run_config, self._loader.sources)
        if trainer.reads_data:
            self._loader.on_repeat = lambda source: events.emit("data_repeats", source=self._names[source])

    def began(self) -> None:
        """Log what is held out, and the epochs that the run will make. The loader must be at its first positions."""
        trainer, sources = self._trainer, self._loader.sources
        config, first = trainer.run_config, trainer.schedule.first
        to_come = tokens_to_come(config, sources, trainer.schedule.start(first))
        for source, name, read, tokens in zip(sources, self._names, self._loader.progress(), to_come, strict=True):
            if source.holdout:
                is_tokens, key = source.kind == "tokens", source.selection.key
                trainer.sync_events.note(
                    holdout_note(source) if is_tokens else held_out_of(source).holdout.note(config, key)
                )
            trainer.sync_events.note(epochs_note(name, tokens, read.epoch_tokens, read.tokens))
        self.read(first)

    def read(self, outer_step: int) -> None:
        """Log what the committed positions cover."""
        trainer = self._trainer
        if trainer.replica_group.rank:
            return
        to_come = tokens_to_come(trainer.run_config, self._loader.sources, trainer.schedule.start(outer_step))
        sources = [
            {
                "name": name,
                "tokens": read.tokens,
                "epochs": _rounded(read.epochs),
                "planned_epochs": read.epoch_tokens and _rounded(read.epochs + tokens / read.epoch_tokens),
            }
            for name, read, tokens in zip(self._names, self._loader.progress(), to_come, strict=True)
        ]
        trainer.sync_events.emit("data_read", outer_step=outer_step, sources=sources)


def _rounded(epochs: float) -> float:
    return float(f"{epochs:.5g}")
