"""Check from a run's folder that it trained on every sample exactly once.

A resumed run is checked from the checkpoint that it began with, which must still be in place. No check assumes
which replica reads a shard: owners change with the replicas, and with averaged gradients one trains the data of others.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import click

from elastic_train.config import ConfigError, load_config
from elastic_train.data.sample_log import FOLDER
from elastic_train.events import Record, read_all
from scripts.testbed.command_line import CONTEXT, FAILED, PASSED, main

_FIELDS = {"replica": int, "incarnation": int, "reader": int, "shard": int, "index": int, "hash": str}

Sample = tuple[int, int]
"""A virtual shard, and how many samples of it came before."""
Life = tuple[int, int]
"""A replica and its incarnation."""
Part = tuple[int, int]
"""An outer step, and the slot of a replica that counted in it."""


@dataclass(frozen=True, kw_only=True)
class SampledRun:
    """A run's record of the samples it trained on."""

    seq_len: int
    outer_step: int
    """Of the last checkpoint."""
    first: Sequence[int]
    """Samples already consumed per shard at the start; nonzero in a resumed run."""
    committed: Sequence[int]
    """Of each shard the samples that are in the last checkpoint."""
    draws: Sequence[Record]
    """The lines of its readers (``data.sample_log``)."""
    events: Sequence[Record]

    @property
    def samples(self) -> int:
        """Samples that this run added to the checkpoint."""
        return sum(self.committed) - sum(self.first)

    @cached_property
    def hashes(self) -> Mapping[Sample, str]:
        """Each sample that was drawn, as it was the first time."""
        hashes: dict[Sample, str] = {}
        for draw in self.draws:
            hashes.setdefault((draw["shard"], draw["index"]), draw["hash"])
        return hashes


@dataclass(frozen=True, kw_only=True)
class Tokens:
    """Tokens in the last checkpoint, according to the events."""

    logged: Mapping[Part, int]
    """From commits, and from catch-ups with peers that had committed the replica's contribution."""
    unlogged: frozenset[Part]
    """Contributions of replicas that died before logging their size."""
    by_life: Mapping[Life, int]
    """``logged``, by the life that trained them."""
    total: int | None
    """With the unlogged ones, as the peers counted them; None unless the log has that figure for every commit."""


@click.command(context_settings=CONTEXT)
@click.argument("run_dir", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.argument("other_run_dir", type=click.Path(path_type=Path, exists=True, file_okay=False), required=False)
def check_samples(run_dir: Path, other_run_dir: Path | None) -> int:
    """Check that the model of a run has been trained on every sample of its data exactly once.

    \b
    The run needs these flags:
      --training.dataloader.log_samples true
      --checkpoint.last_save_model_only false

    Of the data that is in its last checkpoint, every sample was drawn, each time with the same tokens; the
    samples are as many as the tokens of all commits and catch-ups; the replicas that committed all that they drew
    have no sample in common; and a replica that trained to the end has trained on what it drew, no less and no more.

    A run that was resumed, or has gone back to a checkpoint by itself, is checked only from that checkpoint on. For
    what came before a resume, check the earlier run's folder.

    Given the folder of another run with the same data (one without kills, say), both are checked, and each sample must
    be the same in both.

    Prints one JSON object: runs (of each: run_dir; outer_step of its last checkpoint; samples and tokens: those that
    were checked; earlier_samples: those of the checkpoint that it started from; draws; drawn_again; untold: outer steps
    and slots of replicas that ended before they could log how many tokens they gave), compared (samples that both runs
    drew; null for one run), failed (what is wrong, one sentence each; empty if nothing is).

    Exit code 0: nothing is wrong; 1: something is; 2: wrong use; 130: interrupted.
    """
    folders = [run_dir] if other_run_dir is None else [run_dir, other_run_dir]
    runs = [read_run(folder) for folder in folders]
    failed = [f"{folder}: {fault}" for folder, run in zip(folders, runs, strict=True) for fault in faults(run)]
    if len(runs) > 1:
        failed += differences(*runs)
    summary = {
        "runs": [{"run_dir": str(folder), **figures(run)} for folder, run in zip(folders, runs, strict=True)],
        "compared": len(runs[0].hashes.keys() & runs[1].hashes.keys()) if len(runs) > 1 else None,
        "failed": failed,
    }
    click.echo(json.dumps(summary))
    return FAILED if failed else PASSED


def sample_files(run_dir: Path) -> list[Path]:
    """The files of all readers of a run; none if its samples were not logged."""
    return sorted((run_dir / FOLDER).glob("reader_*.jsonl"))


def faults(run: SampledRun) -> list[str]:
    """Return one run's problems, a sentence each."""
    checks = (_check_hashes, _check_committed, _check_tokens, _check_repeats, _check_finished)
    return [fault for check in checks for fault in check(run)]


def differences(run: SampledRun, other: SampledRun) -> list[str]:
    """Return the differences in the samples that both runs reached, a sentence each."""
    # A resume may have added sources.
    fewer, more = sorted((run, other), key=lambda run: len(run.committed))
    is_added = any(more.first) and not any(more.first[len(fewer.committed) :])
    if run.seq_len != other.seq_len or (len(fewer.committed) != len(more.committed) and not is_added):
        return ["the runs cut their data differently: compare runs with the same seq_len and virtual_shards"]
    return [*_compare_samples(run, other), *_compare_multisets(run, other)]


def figures(run: SampledRun) -> dict[str, Any]:
    """Return a run's sample and token counts."""
    return {
        "outer_step": run.outer_step,
        "samples": run.samples,
        "tokens": run.samples * run.seq_len,
        "earlier_samples": sum(run.first),
        "draws": len(run.draws),
        "drawn_again": len(run.draws) - len(run.hashes),
        "untold": sorted(tokens_of(run.events, run.outer_step).unlogged),
    }


def tokens_of(events: Iterable[Record], last: int) -> Tokens:
    """Count the tokens committed up to outer step ``last``, since the run began or was restored."""
    commits: dict[Part, Record] = {}
    catch_ups: dict[Part, Record] = {}
    began, reached = 0, dict[int, int]()
    for event in events:
        match event["event"]:
            case "run_restored":
                commits, catch_ups, reached = {}, {}, {}
                began = event["outer_step"]
            case "sync_committed" if event["outer_step"] <= last:
                commits[event["outer_step"], event["replica"]] = event
            case "caught_up" if event["tokens"]:
                # The replica contributed to the sync after its last logged one.
                catch_ups[reached.get(event["replica"], began) + 1, event["replica"]] = event
        if event["event"] in ("sync_committed", "caught_up", "heal_finished"):
            reached[event["replica"]] = event["outer_step"]
    parts = {(step, slot) for (step, _), commit in commits.items() for slot in commit["participants"]}
    # Other catch-ups added nothing to the model, because the run had ended.
    told = {part: event for part, event in catch_ups.items() if part in parts} | commits
    by_life = Counter[Life]()
    for event in told.values():
        by_life[event["replica"], event.get("incarnation", 0)] += event["tokens"]
    return Tokens(
        logged={part: event["tokens"] for part, event in told.items()},
        unlogged=frozenset(parts.difference(told)),
        by_life=by_life,
        total=_total_of(commits.values(), began, last),
    )


def read_run(run_dir: Path) -> SampledRun:
    """Read a run folder.

    Raises:
        ConfigError: the required files are missing or unreadable.
    """
    from elastic_train.data.run_data import data_of
    from elastic_train.replica.checkpoint.storage import step_folders, valid_checkpoints

    config = load_config(run_dir / "config.toml", {}, {}).config
    # The first release kept no list of its data, and the second no number of shards in it.
    data, usual = data_of(run_dir), config.training.dataloader.virtual_shards
    shards = usual if data is None else sum(source.shards or usual for source in data.training)
    files = sample_files(run_dir)
    if not files:
        raise ConfigError(f"{run_dir} has no log of samples: run with --training.dataloader.log_samples true")
    skip_reasons: list[str] = []
    checkpoint = next(valid_checkpoints(step_folders(run_dir / config.checkpoint.folder), skip_reasons), None)
    if checkpoint is None:
        reasons = f" ({'; '.join(skip_reasons)})" if skip_reasons else ""
        raise ConfigError(
            f"{run_dir} has no checkpoint with positions in the data{reasons}: run to the end with "
            "--checkpoint.last_save_model_only false, or with --checkpoint.enable true"
        )
    events = read_all(run_dir / "events.jsonl")
    restored = next((Path(event["path"]) for event in reversed(events) if event["event"] == "run_restored"), None)
    given_up = _lives_given_up(events)
    return SampledRun(
        seq_len=config.training.seq_len,
        outer_step=checkpoint.info.outer_step,
        first=samples_in(restored, shards) if restored else [0] * shards,
        committed=samples_in(checkpoint.path, shards),
        draws=[draw for file in files for draw in read_draws(file, shards) if _life_of(draw) not in given_up],
        events=events,
    )


def read_draws(path: Path, shards: int) -> list[Record]:
    """Read one reader's log, skipping a last line that a kill truncated.

    Raises:
        ConfigError: it is no log of samples.
    """
    draws = read_all(path)
    for draw in draws:
        is_valid = all(type(draw.get(name)) is kind for name, kind in _FIELDS.items())
        if not is_valid or not 0 <= draw["shard"] < shards or draw["index"] < 0:
            raise ConfigError(f"{path} is no log of samples of {shards} virtual shards: it holds {json.dumps(draw)}")
    return draws


def samples_in(checkpoint: Path, shards: int) -> list[int]:
    """Of each virtual shard the samples that are in a checkpoint; none of the sources that a resume added.

    Raises:
        ConfigError: it has no positions, or those of more shards.
    """
    from elastic_train.data.position import stored_samples
    from elastic_train.replica.checkpoint.tensor_files import tensor_reader

    samples = stored_samples(checkpoint, tensor_reader(checkpoint))
    if len(samples) > shards:
        raise ConfigError(
            f"the checkpoint {checkpoint} has no positions of {shards} virtual shards: put back what the run began with"
        )
    return samples + [0] * (shards - len(samples))


def _lives_given_up(events: Sequence[Record]) -> set[Life]:
    """Return the lives from before the run last skipped data. Their numbers of samples stand for other samples."""
    last = max((index for index, event in enumerate(events) if event["event"] == "run_went_back"), default=0)
    return {_life_of(event) for event in events[:last] if event["event"] == "procs_started"}


def _total_of(commits: Iterable[Record], began: int, last: int) -> int | None:
    """Return the tokens of all participants after outer step ``began`` and up to ``last``; None if some are unknown."""
    by_step, total = {commit["outer_step"]: commit for commit in commits}, 0
    while last > began:
        if (commit := by_step.get(last)) is None or commit.get("all_tokens") is None:
            return None
        total += commit["all_tokens"]
        last -= commit.get("commits", 1)
    return total if last == began else None


def _check_hashes(run: SampledRun) -> Iterator[str]:
    """A sample that is drawn again is the same."""
    first, changed = run.hashes, dict[int, set[int]]()
    for draw in run.draws:
        if draw["hash"] != first[draw["shard"], draw["index"]]:
            changed.setdefault(draw["shard"], set()).add(draw["index"])
    yield from _sentences(
        changed, "was not the same each time it was drawn", "were not the same each time they were drawn"
    )


def _check_committed(run: SampledRun) -> Iterator[str]:
    """Check that every committed sample was drawn."""
    drawn = run.hashes
    missing = {
        shard: {index for index in range(first, stop) if (shard, index) not in drawn}
        for shard, (first, stop) in enumerate(zip(run.first, run.committed, strict=True))
    }
    yield from _sentences(missing, "is committed and was never drawn", "are committed and were never drawn")


def _check_tokens(run: SampledRun) -> Iterator[str]:
    """Check that every token in the model was committed exactly once."""
    tokens, stored = tokens_of(run.events, run.outer_step), run.samples * run.seq_len
    logged = sum(tokens.logged.values())
    # A replica that died in a commit may have contributed all its unreported samples.
    slots = {slot for _, slot in tokens.unlogged}
    drawn = sum(draw["replica"] in slots for draw in run.draws) * run.seq_len
    most = drawn - sum(count for (_, slot), count in tokens.logged.items() if slot in slots)
    if not 0 <= stored - logged <= most:
        at_most = f" and at most {most} of which nothing is told" if slots else ""
        yield (
            f"the checkpoint of outer step {run.outer_step} holds {stored} tokens, and the commits up to it took in "
            f"{logged}{at_most}"
        )
    elif tokens.total not in (None, stored):
        yield (
            f"the checkpoint of outer step {run.outer_step} holds {stored} tokens, and the participants of the commits "
            f"up to it counted {tokens.total}"
        )


def _check_repeats(run: SampledRun) -> Iterator[str]:
    """Check that no sample is in the model twice, as after a shard had two owners.

    The sums would miss that, because both owners advance the shard's position. Of a replica that lost some of its
    samples, the log does not say which.
    """
    by_life, drawn = tokens_of(run.events, run.outer_step).by_life, Counter(map(_life_of, run.draws))
    lossless = {life for life, count in drawn.items() if by_life.get(life) == count * run.seq_len}
    trained = Counter((draw["shard"], draw["index"]) for draw in run.draws if _life_of(draw) in lossless)
    repeated: dict[int, set[int]] = {}
    for (shard, index), count in trained.items():
        if count > 1:
            repeated.setdefault(shard, set()).add(index)
    yield from _sentences(repeated, "is in the model more than once", "are in the model more than once")


def _life_of(record: Record) -> Life:
    return record["replica"], record["incarnation"]


def _check_finished(run: SampledRun) -> Iterator[str]:
    """A replica that trained to the end has trained on what it drew."""
    drawn = Counter(map(_life_of, run.draws))
    for event in run.events:
        if event["event"] == "replica_finished" and "tokens" in event:
            replica, incarnation = life = _life_of(event)
            if drawn[life] * run.seq_len != event["tokens"]:
                yield (
                    f"replica {replica} incarnation {incarnation} trained on {event['tokens']} tokens and drew "
                    f"{drawn[life]} samples of {run.seq_len}"
                )


def _compare_samples(run: SampledRun, other: SampledRun) -> Iterator[str]:
    hashes, other_hashes = run.hashes, other.hashes
    changed: dict[int, set[int]] = {}
    for shard, index in hashes.keys() & other_hashes.keys():
        if hashes[shard, index] != other_hashes[shard, index]:
            changed.setdefault(shard, set()).add(index)
    yield from _sentences(changed, "is not the same in both runs", "are not the same in both runs")


def _compare_multisets(run: SampledRun, other: SampledRun) -> Iterator[str]:
    """In whatever order: of each shard both have trained on the same, up to where the shorter one ends."""
    hashes, other_hashes = run.hashes, other.hashes
    for shard in range(min(len(run.committed), len(other.committed))):
        both = range(
            max(run.first[shard], other.first[shard]),
            min(run.committed[shard], other.committed[shard]),
        )
        first, second = (
            Counter(of[shard, index] for index in both if (shard, index) in of) for of in (hashes, other_hashes)
        )
        if first != second:
            unmatched = ((first - second) + (second - first)).total()
            yield f"shard {shard}: among the first {both.stop} samples {unmatched} are in one run alone"


def _sentences(indices_by_shard: Mapping[int, set[int]], singular: str, plural: str) -> Iterator[str]:
    """A sentence for each shard."""
    for shard, indices in sorted(indices_by_shard.items()):
        if len(indices) == 1:
            yield f"shard {shard}: sample {min(indices)} {singular}"
        elif indices:
            yield f"shard {shard}: {len(indices)} samples from {min(indices)} to {max(indices)} {plural}"


if __name__ == "__main__":
    main(check_samples)
