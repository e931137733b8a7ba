"""The data loader of one rank, and its configs for training and for held-out data.

Each source has a fixed number of virtual shards, and the table of positions has those of all sources in a row. Each
reader (a data-parallel rank of a replica) owns some shards, which change only as replicas come and go (``owners``).
The positions alone determine the next sample. So only they must survive a failure, and a peer can take them
over. A position moves when its sample is handed out, however far the loader has read ahead.

Each sync adds up how far the replicas have advanced their shards, and the commit adds that to the committed table. All
replicas hold this table, and joiners fetch it. The shards of a replica that died, was fenced or was retired are read
again from there. A failed attempt at a sync, or a catch-up with a peer, moves no position of the elastic engine.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, count, islice, pairwise, tee
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from elastic_train.config import EnvironmentProblem, RunConfig, SourceConfig
from elastic_train.config.derived import tokens_of_step
from elastic_train.data import read_monitor
from elastic_train.data.holdout import SEQUENCES
from elastic_train.data.mixing import choose_source, shares_at
from elastic_train.data.own_dataset import places_of_shard
from elastic_train.data.owners import ShardOwners
from elastic_train.data.position import PositionTable, ShardPosition
from elastic_train.data.read_ahead import ReadAhead
from elastic_train.data.run_data import RunData, find_data
from elastic_train.data.sample_log import SampleLog
from elastic_train.data.shards.opening import Samples, ShardSamples, open_source
from elastic_train.data.shards.packing import IGNORE_INDEX, Sample, empty_sample
from elastic_train.data.skips import DataSkip, skips_of_shard
from elastic_train.data.sources import STDLIB, Source, reweighted
from elastic_train.device import detect

if TYPE_CHECKING:
    from torchtitan.components.tokenizer import BaseTokenizer

Batch = tuple[dict[str, torch.Tensor], torch.Tensor]

_STEPS_AHEAD = 4
"""The thread refills when half are used, so the samples of two steps are always read or on their way."""


class SourceProgress(NamedTuple):
    """How much of a source the committed positions cover."""

    tokens: int
    epochs: float
    epoch_tokens: int | None
    """The tokens of one epoch, if known."""


class _Draw(NamedTuple):
    shard: int
    """Its row in the table of positions."""
    sample: Sample
    after: ShardPosition
    repeats: int | None
    """The sample's source, if it is beyond the reader's part of the first epoch."""


class _ReadyBatch(NamedTuple):
    draws: list[_Draw]
    batch: Batch


class _QueuedShard(NamedTuple):
    """A shard in its source's heap. The fields compare in this order, so the least-read shard comes first."""

    epoch: int
    samples: int
    shard: int
    position: ShardPosition


class _OwnShard:
    """A shard, with the samples that were read and not handed out yet. After a change of plan they are still good."""

    def __init__(self, open_at: Callable[[ShardPosition], Samples]) -> None:
        self.ahead: dict[ShardPosition, tuple[Sample, ShardPosition]] = {}
        self._open_at = open_at
        self._samples: Samples = iter(())
        self._position: ShardPosition | None = None

    def read(self, position: ShardPosition) -> tuple[Sample, ShardPosition] | None:
        """Return the sample at a position, and the position after it; None at the end."""
        if (result := self.ahead.get(position)) is not None:
            return result
        if position != self._position:
            self._samples = self._open_at(position)
        # After an error the iterator has ended, and must be opened anew.
        self._position = None
        if (result := next(self._samples, None)) is not None:
            self.ahead[position] = result
            _, self._position = result
        return result


class ElasticDataLoader:
    """Batches of one reader. It has the methods of torchtitan's loaders, without importing those."""

    @dataclass(kw_only=True, slots=True)
    class Config:
        sources: tuple[Source, ...] = (Source(kind="stdlib", name=STDLIB),)
        """What is read, as the run found it."""

        held_out: bool = False
        """Whether to read the held-out documents instead of the others."""

        samples: int | None = None
        """Of finite data: how many to read, an equal number of each shard, rounded up; None: all."""

        infinite: bool = True
        """Whether to begin anew, in another order, when all documents were read."""

        virtual_shards: int = 64
        """Parts of a source that does not name their number itself, however many replicas read it."""

        ahead: int = 0
        """Of endless data: how many samples a thread reads ahead."""

        pin_memory: bool = False
        """Whether batches lie in page-locked memory, from which an accelerator copies faster."""

        replica: int = 0
        """Which replica this is."""

        replicas: int = 1
        """How many replicas the run begins with."""

        dataset_size: int = 0
        """The places in an epoch of a script's own data; 0 if that is not known."""

        interleaved: int = 1
        """So many batches in a row take their samples in turn, as those of so many readers would."""

        def build(self, **settings: Any) -> ElasticDataLoader:
            """Open the loader, with the other arguments of its constructor."""
            return ElasticDataLoader(self, **settings)

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: BaseTokenizer,
        seq_len: int,
        local_batch_size: int,
        snapshot_every_n_steps: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Open the sources. ``snapshot_every_n_steps`` is ignored, since the positions are always available.

        Raises:
            EnvironmentProblem: a source cannot be read, or is endless and leaves this reader without a document.
            DataError: it is read over the network, which failed.
        """
        self.sources = tuple(
            replace(source, shards=source.shards or config.virtual_shards) for source in config.sources
        )
        readers, fewest = config.replicas * dp_world_size, min(source.shards for source in self.sources)
        if readers > fewest:
            raise EnvironmentProblem(
                f"training.dataloader.virtual_shards is {fewest}, and {readers} readers "
                f"(replicas x data-parallel ranks) need at least one each: set it to {readers} or more"
            )
        self._opened: list[ShardSamples] = [
            ShardSamples(
                samples=partial(places_of_shard, source.shards),
                filled=source.shards,
                tokens=config.dataset_size or None,
            )
            if source.kind == "script"
            else open_source(source, tokenizer, seq_len=seq_len, infinite=config.infinite, held_out=config.held_out)
            for source in self.sources
        ]
        self._rows = [range(*ends) for ends in pairwise([0, *accumulate(source.shards for source in self.sources)])]
        filled = sum(opened.filled for opened in self._opened)
        self._shard_samples = math.inf if config.samples is None else math.ceil(config.samples / filled)
        self._ranks = dp_world_size
        self._seq_len = seq_len
        self._batch_size = local_batch_size
        self._interleaved = config.interleaved
        self._infinite = config.infinite
        self._pin_memory = config.pin_memory and detect().pins_memory
        self._open_for: Callable[[int], ElasticDataLoader] = lambda slot: replace(config, replica=slot).build(
            dp_world_size=dp_world_size,
            dp_rank=dp_rank,
            tokenizer=tokenizer,
            seq_len=seq_len,
            local_batch_size=local_batch_size,
        )
        self.reader = config.replica * dp_world_size + dp_rank
        """The number of this reader among those of all replicas."""
        # An evaluation reads each source of a mixture alone, also one whose weight is 0.
        self._shares = shares_at(self.sources, 1) if len(self.sources) > 1 else (1.0,)
        self._ahead = (
            ReadAhead[_ReadyBatch](-(-config.ahead // local_batch_size)) if config.ahead and config.infinite else None
        )
        self._plan: Iterator[_ReadyBatch] | None = None
        self._log: SampleLog | None = None
        self._deferred: list[Callable[[], None]] | None = None
        self.skips: Sequence[DataSkip] = ()
        """Set them before the first batch."""
        self._repeating: set[int] = set()
        self.on_repeat: Callable[[int], object] = lambda source: None
        """Called once with a source's number, when this reader begins to read its shards of it again."""
        self._committed = PositionTable.start(self._rows[-1].stop)
        self._positions: dict[int, ShardPosition] = {}
        self._shards: dict[int, _OwnShard] = {}
        self._within_quota: list[int] = []
        self._owners: ShardOwners
        self.deal(range(config.replicas))
        for source in range(len(self.sources)):
            if self._infinite and config.replica < config.replicas and not self._owners.read_by(self.reader, source):
                raise self._nothing_to_read(source)

    @property
    def committed(self) -> PositionTable:
        """The positions at the last committed sync."""
        return self._committed

    @property
    def owners(self) -> ShardOwners:
        """The owners of all shards at the last committed sync."""
        return self._owners

    def positions(self) -> PositionTable:
        """Return the current positions of this reader's shards, and the committed positions of the others."""
        return self._committed.replace(self._positions)

    def progress(self) -> list[SourceProgress]:
        """Return how much of each source all readers have committed."""
        progress, table = [], self._committed.rows
        for opened, rows in zip(self._opened, self._rows, strict=True):
            source_table = PositionTable(table[rows.start : rows.start + opened.filled])
            tokens = source_table.samples * self._seq_len
            if opened.tokens is None:
                epochs = fmean(opened.shard_epochs(ShardPosition(*row)) for row in source_table.to_list())
            else:
                epochs = tokens / opened.tokens
            progress.append(SourceProgress(tokens, epochs, opened.tokens))
        return progress

    def set_step(self, step: int) -> None:
        """Mix the sources by the weights of this inner step from now on."""
        if len(self.sources) > 1 and (shares := shares_at(self.sources, step)) != self._shares:
            self._shares, self._plan = shares, None

    def set_weights(self, sources: Mapping[str, SourceConfig]) -> None:
        """Take the weights of a mixture's sources, which are given by section. They hold from the next ``set_step``."""
        self.sources = reweighted(self.sources, sources)

    def commit(self, table: PositionTable) -> None:
        """Take over the positions of a committed sync. Moves no shard: ``restore`` does.

        Raises:
            ValueError: the table has another number of virtual shards.
        """
        self._committed.check_size(len(table))
        self._committed = table

    def restore(self, table: PositionTable) -> None:
        """Seek this reader's shards to the table's positions. An open iterator continues from there.

        Raises:
            ValueError: the table has another number of virtual shards.
        """
        self._committed.check_size(len(table))
        for shard, position in self._positions.items():
            if position != table[shard]:
                self._positions[shard] = table[shard]
                self._shards[shard].ahead.clear()
                self._plan = None

    def deal(self, slots: Sequence[int]) -> None:
        """Divide all shards anew among these replicas. All must do so, before they read."""
        self._assign(ShardOwners.dealt([opened.filled for opened in self._opened], self._ranks, slots))

    def assign(self, owners: ShardOwners) -> None:
        """Take over the owners of a commit, after its positions. A new shard begins at its committed position.

        An open iterator reads the new shards too, unless it has reached the end of finite data.
        """
        if owners is not self._owners:
            self._assign(owners)

    def open_stand_in(self, slot: int) -> ElasticDataLoader:
        """Open a loader that reads what this rank of another replica would read after the last commit.

        It mixes the sources by the weights of the present step, and writes to this loader's log.
        """
        loader = self._open_for(slot)
        loader._shares, loader._log, loader.skips = self._shares, self._log, self.skips
        loader.on_repeat, loader._repeating = self.on_repeat, self._repeating
        loader.follow(self)
        return loader

    def follow(self, other: ElasticDataLoader) -> None:
        """Go on from the last commit of another loader of this rank, with its owners and weights."""
        self.sources = other.sources
        self.commit(other.committed)
        self.assign(other.owners)
        self.restore(other.committed)

    def close(self) -> None:
        """Stop reading ahead."""
        self._plan = None
        if self._ahead is not None:
            self._ahead.close()

    def log_to(self, log: SampleLog) -> None:
        """Log every sample that is drawn from now on."""
        self._log = log

    @contextmanager
    def defer_log(self) -> Iterator[list[Callable[[], None]]]:
        """Log no sample in the block. The list gets a call that does so for each, as not all may be trained here."""
        self._deferred = []
        try:
            yield self._deferred
        finally:
            self._deferred = None

    def state_dict(self) -> dict[str, Any]:
        return self.positions().tensors()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        table = PositionTable.from_tensors(state_dict)
        self.commit(table)
        self.restore(table)

    def __iter__(self) -> Iterator[Batch]:
        """Batches ``{"input": int64 [b, s], "positions": int64 [b, s]}`` and labels int64 ``[b, s]``.

        The last batch of finite data is filled up with labels that the loss ignores.
        """
        while (ready := self._next_batch()) is not None:
            for draw in ready.draws:
                self._hand_out(draw)
            yield self._pin(ready.batch)

    def upcoming(self, step_batches: int, number: int, steps: int) -> list[Batch]:
        """Return the batch of that number in each of the next steps, and move no position. Call it between steps."""
        if self._plan is None or self._ahead is not None:
            return []
        self._plan, copy = tee(self._plan)
        return [ready.batch for ready in islice(copy, number, steps * step_batches, step_batches)]

    def empty_batch(self) -> Batch:
        """Return a padding batch, which the loss ignores."""
        return self._pin(self._collate([]))

    def _next_batch(self) -> _ReadyBatch | None:
        """Return the next batch; None at the end. After that, or an error, the next call plans anew."""
        plan, self._plan = self._plan, None
        if plan is None:
            positions = {shard: self._positions[shard] for shard in self._within_quota}
            plan = self._make_batches(self._plan_draws(positions, dict(self._shards), self._shares))
            if self._ahead is not None:
                self._ahead.follow(plan)
        ready = next(plan, None) if self._ahead is None else self._ahead.take()
        self._plan = None if ready is None else plan
        return ready

    def _hand_out(self, draw: _Draw) -> None:
        """Move the position of a sample's shard."""
        before = self._positions[draw.shard]
        if self._log is not None and self._deferred is not None:
            self._deferred.append(partial(self._log.add, draw.shard, before.samples, draw.sample))
        elif self._log is not None:
            self._log.add(draw.shard, before.samples, draw.sample)
        self._shards[draw.shard].ahead.pop(before, None)
        self._positions[draw.shard] = draw.after
        if draw.repeats is not None and draw.repeats not in self._repeating:
            self._repeating.add(draw.repeats)
            self.on_repeat(draw.repeats)

    def _make_batches(self, draws: Iterator[_Draw]) -> Iterator[_ReadyBatch]:
        size, batches = self._batch_size, self._interleaved
        while drawn := list(islice(draws, size * batches)):
            for number in range(batches):
                # The positions move in the order of the draws, whichever batch has their samples.
                batch = self._collate([draw.sample for draw in drawn[number::batches]])
                yield _ReadyBatch(drawn[number * size : (number + 1) * size], batch)

    def _plan_draws(
        self, positions: Mapping[int, ShardPosition], shards: Mapping[int, _OwnShard], shares: tuple[float, ...]
    ) -> Iterator[_Draw]:
        """Yield the samples that follow these positions. Each is of its source's least-read shard."""

        def entry(source: int, shard: int, position: ShardPosition) -> _QueuedShard:
            # No shard begins its next epoch before the others have ended theirs; the order of earlier releases did.
            epoch = 0 if self.sources[source].seed is None else position.epoch
            return _QueuedShard(epoch, position.samples, shard, position)

        queues = [
            sorted(entry(source, shard, position) for shard, position in positions.items() if shard in rows)
            for source, rows in enumerate(self._rows)
        ]
        taken = [sum(queued.samples for queued in queue) for queue in queues]
        for drawn in count(sum(taken)):
            source = choose_source(shares, self.reader, drawn)
            queue, result = queues[source], None
            while queue and result is None:
                _, samples, shard, position = heapq.heappop(queue)
                result = shards[shard].read(position) if samples < self._shard_samples else None
            if result is None:
                if self._infinite:
                    raise self._nothing_to_read(source)
                return
            sample, after = result
            heapq.heappush(queue, entry(source, shard, after))
            if (tokens := self._opened[source].tokens) is None:
                repeats = position.epoch == 0 < queue[0].position.epoch
            else:
                repeats = taken[source] >= -(-tokens * len(queue) // (self._seq_len * self.sources[source].shards))
            taken[source] += 1
            yield _Draw(shard, sample, after, source if repeats else None)

    def _collate(self, samples: list[Sample]) -> Batch:
        samples += [empty_sample(self._seq_len)] * (self._batch_size - len(samples))
        inputs, labels = zip(*samples, strict=True)
        return {
            name: torch.stack([sample_inputs[name] for sample_inputs in inputs]) for name in inputs[0]
        }, torch.stack(labels)

    def _pin(self, batch: Batch) -> Batch:
        """Call it in the training thread: another would open the host's first accelerator for that."""
        inputs, labels = batch
        if not self._pin_memory:
            return batch
        return {name: tensor.pin_memory() for name, tensor in inputs.items()}, labels.pin_memory()

    def _assign(self, owners: ShardOwners) -> None:
        positions, shards, within_quota = {}, {}, []
        for source, rows in enumerate(self._rows):
            within_quota += [rows[shard] for shard in owners.read_by(self.reader, source)]
            for shard in owners.owned_by(self.reader, source):
                row = rows[shard]
                positions[row] = self._positions[row] if row in self._positions else self._committed[row]
                shards[row] = self._shards.get(row) or _OwnShard(partial(self._open_shard, source, shard))
        if within_quota != self._within_quota:
            self._plan = None
        self._owners, self._positions, self._shards, self._within_quota = owners, positions, shards, within_quota

    def _open_shard(self, source: int, shard: int, start: ShardPosition) -> Samples:
        """Read a shard from a position on, without the samples that the run skips."""
        opened = self._opened[source]
        if not (skips := skips_of_shard(self.skips, self._rows[source][shard], source, opened.filled)):
            return opened.samples(shard, start)
        return _without_skipped(partial(opened.samples, shard), start, skips, self.sources[source].name)

    def _nothing_to_read(self, number: int) -> EnvironmentProblem:
        source, filled = self.sources[number], self._opened[number].filled
        size = f"of {filled} documents" if filled < source.shards else "without enough text"
        return EnvironmentProblem(
            f"{source.subject} {size} in {source.shards} virtual shards leaves reader {self.reader} "
            f"of {len(self._owners.slots) * self._ranks} with nothing to read: use more data, or fewer replicas"
            + (", or set validation.holdout = 0" if source.holdout else "")
        )


def count_labels(batches: Iterable[Batch]) -> int:
    """Return how many labels count in the loss."""
    return sum(int((labels != IGNORE_INDEX).sum()) for _, labels in batches)


def _without_skipped(
    open_at: Callable[[ShardPosition], Samples], start: ShardPosition, skips: Mapping[int, int], name: str
) -> Samples:
    """A source counts the skipped samples too, and the run's positions do not."""
    skipped = sum(number for at, number in skips.items() if at < start.samples)
    samples = open_at(replace(start, samples=start.samples + skipped))
    for given in count(start.samples):
        if length := skips.get(given, 0):
            # Texts must be tokenized to be counted, which takes far longer than a step may.
            with read_monitor.current().wait_for_remote(f"{name} to be read past the skipped part"):
                deque(islice(samples, length), maxlen=0)
        if (result := next(samples, None)) is None:
            return
        yield result[0], replace(result[1], samples=given + 1)


def training_loader(config: RunConfig, data: RunData | None, *, slot: int) -> ElasticDataLoader.Config:
    """Return the config for the replica in ``slot``. Without ``data`` it is found by its names, and not shuffled."""
    training = config.training
    step_samples = tokens_of_step(config) // (training.seq_len * config.data_parallel_degree)
    return ElasticDataLoader.Config(
        sources=(data.without_files() if data else find_data(config)).training,
        virtual_shards=training.dataloader.virtual_shards,
        ahead=_STEPS_AHEAD * step_samples,
        pin_memory=training.dataloader.pin_memory,
        replica=slot,
        replicas=config.orchestrator.replicas,
        infinite=True,
    )


def held_out_loader(config: RunConfig, data: RunData | None) -> ElasticDataLoader.Config:
    """Return the config for evaluations, in which one replica reads all of the data, one source at a time."""
    validation, data = config.validation, data.without_files() if data else find_data(config)
    held_out = data.validation is None
    return ElasticDataLoader.Config(
        sources=data.training if data.validation is None else (data.validation,),
        held_out=held_out,
        samples=SEQUENCES if held_out and validation.steps == -1 else None,
        pin_memory=validation.dataloader.pin_memory,
        infinite=False,
    )
