"""Each ``OwnData`` here stands for the process of one replica."""

import errno
import random
import sys
from contextlib import closing
from types import SimpleNamespace

import datasets
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, IterableDataset, Subset

from elastic_train.config import ConfigError
from elastic_train.data import read_monitor
from elastic_train.data.own.changes import Attributes
from elastic_train.data.own.digest import digest_of
from elastic_train.data.own.given import GivenData
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.data import OwnData, StepShape
from elastic_train.replica.script.state import ScriptState


def data_of(dataset, batch_size=None, *, workers=0, shape=StepShape(1, replicas=2), others=()):  # noqa: B008
    is_loader = isinstance(dataset, DataLoader)
    parts = GivenData.of(dataset, batch_size, None if is_loader else list, workers)
    return closing(OwnData(parts, shape, lambda own: [own, *others], seed=0, order_seed=0, skips=True))


def heal(joiner, donor):
    states = [ScriptState({"data": each}, torch.device("cpu"), ReplicaGroup(1)) for each in (joiner, donor)]
    donor.find_changed_entries()
    states[0].load(states[1].export())


class Monitor(read_monitor.ReadMonitor):
    def __init__(self):
        self.notes, self.record = [], ""

    def note(self, text, topic=""):
        self.notes.append(text)

    def report_reading(self, record):
        self.record = record


@pytest.fixture
def monitor(monkeypatch):
    monkeypatch.setattr(read_monitor, "_installed", installed := Monitor())
    return installed


class Augmented:
    def __len__(self):
        return 20

    def __getitem__(self, index):
        return index, random.random(), np.random.rand(), float(torch.rand(()))


def test_a_batch_is_the_same_whichever_process_makes_it_and_whenever():
    batches = [(0, 1), (2, 3), (20, 21)]
    with data_of(Augmented(), 2) as data:
        expected = [data.read(places) for places in reversed(batches)][::-1]
    with data_of(Augmented(), 2, workers=2) as data:
        # After a failure, what was foreseen does not come.
        read = [data.read(places, [(8, 9), batches[2], (10, 11)]) for places in batches]

    assert read == expected
    assert len({number for batch in read for _, *numbers in batch for number in numbers}) == 18


# -- samples that cannot be read


class Damaged:
    def __init__(self, bad, error):
        self.bad, self.error = bad, error

    def __len__(self):
        return 400

    def __getitem__(self, index):
        if index in self.bad:
            raise self.error
        return index


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("error", [OSError("truncated"), FileNotFoundError(errno.ENOENT, "gone"), KeyError("label")])
def test_a_sample_that_raises_is_named_and_another_of_its_batch_takes_its_place(monitor, workers, error):
    loader = DataLoader(Subset(Damaged({21}, error), range(400)), 4, collate_fn=list, num_workers=workers)
    with data_of(loader) as data:
        assert data.read((5,)) == [20, 22, 23, 20]

    assert [note.partition(" (")[0] for note in monitor.notes] == [
        "warning: sample 21 of the dataset cannot be read, and is skipped"
    ]
    assert (data.problem, monitor.record) == ("", "")


@pytest.mark.parametrize(
    ("bad", "error"), [({21}, OSError(errno.EIO, "disk")), ({21}, TimeoutError()), (range(20, 24), KeyError("label"))]
)
def test_an_outage_or_a_whole_batch_is_an_error_with_the_worker_s_traceback(bad, error):
    with data_of(DataLoader(Damaged(bad, error), 4, num_workers=1)) as data, pytest.raises(type(error)) as raised:
        data.read((5,))

    assert "in __getitem__" in str(raised.value.__cause__)


def test_no_sample_is_skipped_for_a_server_that_is_away_or_fails_once():
    class Remote(Damaged):
        def __getitem__(self, index):
            if self.bad and self.bad.pop(0):
                raise self.error
            return index

    with data_of(DataLoader(remote := Remote([], OSError("status 503")), 4, collate_fn=list)) as data:
        remote.bad = [False, True]
        assert sorted(data.read((5,))) == [20, 21, 22, 23]
        remote.bad = [False, *[True] * 9]
        with pytest.raises(OSError, match="503"):
            data.read((6,))


def test_many_samples_that_raise_end_the_run():
    with data_of(DataLoader(Damaged(range(1, 400, 8), KeyError()), 4)) as data:
        problems = [(data.read((place,)), data.problem)[1] for place in range(21)]

    assert not problems[-2]
    assert "11 samples of the script's dataset cannot be read" in problems[-1]


def test_records_at_which_replicas_have_died_are_not_read_again(monitor):
    with data_of(DataLoader(Damaged({21, 24}, SystemExit()), 4, collate_fn=list)) as data:
        with pytest.raises(SystemExit):
            data.read((5,))
        monitor.skipped = frozenset({monitor.record, data.record_at((6,))})

    with data_of(DataLoader(Damaged({21, 24}, SystemExit()), 4, collate_fn=list)) as data:
        assert [data.read((place,)) for place in (5, 6)] == [[20, 22, 23, 20], [23] * 4]


# -- what the replicas agree on


def test_a_joiner_with_other_samples_is_refused_and_a_resume_is_warned(monitor):
    with data_of(list(range(50))) as donor, data_of(list(range(50))[::-1]) as other:
        with pytest.raises(ConfigError, match="other samples here than in the run so far"):
            heal(other, donor)
        other.is_resumed = True
        heal(other, donor)

    assert "the run goes on with these" in monitor.notes[0]


def test_a_digest_ignores_rounding_and_paths_but_no_label():
    image = torch.randn(3, 64, 64, generator=torch.Generator().manual_seed(0))
    digest = digest_of({"image": image, "label": 3, "path": "/a/1.png"})

    assert digest == digest_of({"image": image * (1 + 1e-7), "label": 3, "path": "/b/1.png"})
    assert digest != digest_of({"image": image, "label": 4, "path": "/a/1.png"})
    assert digest != digest_of({"image": image.flip(0), "label": 3, "path": "/a/1.png"})


def test_a_dataset_with_a_generator_of_its_own_has_no_digest():
    class Noisy(Augmented):
        chance = random.Random()

        def __getitem__(self, index):
            return self.chance.random()

    with data_of(Noisy()) as noisy, data_of(Augmented()) as seeded:
        assert (bool(noisy.digest), bool(seeded.digest)) == (False, True)


@pytest.mark.parametrize(
    ("loader", "shape"),
    [(DataLoader(range(40), 5), StepShape(1)), (range(10), StepShape(1)), (DataLoader(range(40), 4), StepShape(1, 2))],
)
def test_a_resume_whose_places_would_mean_other_samples_is_refused(loader, shape):
    with (
        data_of(DataLoader(range(40), 4)) as before,
        data_of(loader, shape=shape) as after,
        pytest.raises(ConfigError, match="had batches of 4 in the run so far"),
    ):
        heal(after, before)


def test_ranks_with_loaders_of_their_own_keep_their_batches():
    shape, loader = StepShape(1, replicas=2, ranks=2), DataLoader(range(40), 4, collate_fn=list)
    with data_of(loader, shape=shape, others=["10 another order"]) as split, data_of(loader, shape=shape) as whole:
        assert (split.read((3,)), split.samples) == ([4, 5, 6, 7], 20)
        assert (whole.read((3,)), whole.samples) == ([12, 13, 14, 15], 10)


def test_ranks_with_parts_of_a_dataset_each_go_through_their_own():
    with data_of(range(10), 2, shape=StepShape(1, ranks=2), others=["10 another part"]) as data:
        epoch = [sample for first in range(1, 20, 4) for sample in data.read((first, first + 2))]

        assert (sorted(epoch), data.samples, data.epoch_at(20)) == ([*range(10)], 20, 1)


class Lazy(Augmented):
    def __init__(self):
        self.file, self.order, self._limit, self.transform = None, list(range(100)), 100, abs

    def __getitem__(self, index):
        self.file = self.file or sys.stdin or sys.stdout
        return min(self.order[-1], self._limit)


def test_workers_get_private_and_in_place_changes_but_no_open_file():
    with data_of(dataset := Lazy(), workers=1) as data:
        dataset[0]
        dataset._limit = 50
        assert data.read((0,)) == [50]
        dataset.order.reverse()
        assert (data.read((1,)), data.problem) == ([0], "")

        dataset.transform = lambda sample: sample
        data.read((2,))
        assert "the script changes dataset.transform in its loop" in data.problem


@pytest.mark.parametrize("workers", [0, 1])
def test_what_the_script_does_with_its_loader_meanwhile_changes_no_batch(workers):
    class Buckets:
        def __init__(self):
            self.generator = torch.Generator().manual_seed(0)

        def __iter__(self):
            self.batches = torch.randperm(600, generator=self.generator).view(-1, 2).tolist()
            return iter(self.batches)

    loaders = [DataLoader(range(600), batch_sampler=Buckets(), collate_fn=list, num_workers=workers) for _ in "ab"]
    with data_of(loaders[0]) as first, data_of(loaders[1]) as evaluating:
        torch.rand(3, generator=loaders[1].batch_sampler.generator)
        batch = first.read((700,))

        assert (evaluating.read((700,)), evaluating.read((701,)) and evaluating.problem) == (batch, "")
    with data_of(loaders[0]) as next_stage:
        assert next_stage.read((700,)) == batch


class Scaled(Augmented):
    def __init__(self):
        self.factor, self.offsets, self.cache = 1, torch.zeros(20), {}

    def __getitem__(self, index):
        return self.cache.setdefault(index, index) * 0 + self.factor + float(self.offsets[index])


@pytest.mark.parametrize("workers", [0, 1])
def test_a_joiner_reads_its_first_batch_with_the_changes_of_its_donor_s_script(workers):
    changed, fresh = Scaled(), Scaled()
    offsets = fresh.offsets
    with data_of(changed) as donor, data_of(fresh, workers=workers) as joiner:
        donor.read((0,))
        changed.factor = 3
        changed.offsets += 10
        joiner.read((0,), [(1,)])
        heal(joiner, donor)

        assert joiner.read((1,)) == [13]
        assert donor.state_dict()["data"]["changes"].keys() == {"dataset.factor", "dataset.offsets"}
        assert fresh.offsets is offsets


class Labelled:
    def __init__(self, kind):
        self.labels, self.cache = kind([0] * 5000), [None] * 5000

    def __len__(self):
        return 5000

    def __getitem__(self, index):
        self.cache[index] = index
        return int(self.labels[index])


@pytest.mark.parametrize(
    "kind", [list, np.array, lambda labels: dict(enumerate(labels))], ids=["list", "array", "dict"]
)
def test_a_single_changed_entry_reaches_a_joiner_and_the_next_epoch_s_workers_but_a_cache_does_not(kind):
    def loader(workers):
        return DataLoader(Labelled(kind), sampler=[1777, 3], collate_fn=list, num_workers=workers)

    loaders = loader(0), loader(0), loader(1)
    with data_of(loaders[0]) as donor, data_of(loaders[1]) as joiner, data_of(loaders[2]) as with_workers:
        for data, own in ((donor, loaders[0]), (with_workers, loaders[2])):
            assert data.read((0,), [(1,), (2,)]) == [0]
            own.dataset.labels[1777] = 9
        heal(joiner, donor)

        assert joiner.read((2,)) == with_workers.read((2,)) == [9]
        assert donor.state_dict()["data"]["changes"].keys() == {"dataset.labels"}


@pytest.mark.parametrize(
    "make",
    [lambda: [0] * 3_000_000, lambda: np.zeros(20_000_000), lambda: np.zeros((1000, 600))[:, ::2]],
    ids=["list", "array", "strided"],
)
def test_it_is_found_at_any_size(make):
    dataset = SimpleNamespace(labels=make())
    attributes = Attributes({"dataset": dataset})
    assert not attributes.take_changed_entries()

    dataset.labels[777] = 9

    assert attributes.take_changed_entries().keys() == {"dataset.labels"}


def test_a_sampler_is_run_again_for_a_replica_whose_share_lags_behind():
    def loader():
        torch.manual_seed(0)
        return DataLoader(range(50), 2, shuffle=True, collate_fn=list)

    with data_of(loader()) as peer:
        expected = [peer.read((place,)) for place in (100, 3000)]
    with data_of(loader()) as joiner:
        joiner.approach(3000)

        assert [joiner.read((place,)) for place in (3000, 100)] == expected[::-1]


# -- streams

SAMPLES = 301


class Counted(IterableDataset):
    """It goes on from its state, and so is empty after its end."""

    reads = 0

    def __init__(self):
        self.at = 0

    def __iter__(self):
        while self.at < SAMPLES:
            self.at, Counted.reads = self.at + 1, Counted.reads + 1
            yield self.at - 1

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


class Stateless(IterableDataset):
    """Its order goes on from epoch to epoch."""

    def __init__(self):
        self.chance = random.Random(0)

    def __iter__(self):
        return iter(self.chance.sample(range(SAMPLES), SAMPLES))


def of_datasets():
    return datasets.Dataset.from_dict({"x": range(SAMPLES)}).to_iterable_dataset(num_shards=4)


STREAMS = {
    "with a state": Counted,
    "without one": Stateless,
    "of datasets": of_datasets,
    "mapped": lambda: of_datasets().map(lambda rows: {"x": rows["x"][::-1]}, batched=True, batch_size=17),
    "shuffled": lambda: of_datasets().shuffle(seed=0, buffer_size=20),
}


@pytest.mark.parametrize("name", STREAMS)
@settings(max_examples=4, deadline=None)
@given(died_at=st.integers(0, 220), approaches=st.booleans())
def test_fuzz_each_sample_of_a_stream_comes_once_in_an_epoch_through_a_restart(name, died_at, approaches):
    with data_of(STREAMS[name](), 4) as donor, data_of(STREAMS[name](), 4) as joiner:
        batches = [donor.read((place,)) for place in range(died_at)]
        donor.release(died_at)
        joiner.read((0,))
        joiner.approach(died_at * approaches)
        heal(joiner, donor)
        batches += [joiner.read((place,)) for place in range(died_at, 3 * 76)]

        assert batches[-9:] == [donor.read((place,)) for place in range(3 * 76 - 9, 3 * 76)]
    samples = [sample if isinstance(sample, int) else sample["x"] for batch in batches for sample in batch]
    assert [sorted(samples[at : at + SAMPLES]) for at in range(0, len(samples), SAMPLES)] == [[*range(SAMPLES)]] * 3


def test_a_joiner_reads_only_a_few_steps_of_a_stream_with_a_state():
    with data_of(Counted(), 1, workers=1) as donor, data_of(Counted(), 1) as joiner:
        before = Counted.reads
        for place in range(0, 280, 2):
            donor.read((place,), [(place + 2,)])
        donor.release(280)
        joiner.approach(280)
        heal(joiner, donor)

        assert joiner.read((281,)) == [281]
        assert 0 < Counted.reads - before < 40


@pytest.mark.parametrize("name", STREAMS)
def test_each_stage_begins_a_stream_anew_however_far_its_process_has_read(name):
    with data_of(stream := STREAMS[name](), 4) as first:
        batches = [first.read((place,)) for place in range(9)]
    if isinstance(stream, datasets.IterableDataset):
        next(iter(stream))

    with data_of(stream, 4) as second:
        assert [second.read((place,)) for place in range(9)] == batches


def test_a_stream_that_has_changed_since_is_refused():
    changed = Stateless()
    changed.chance.seed(1)
    with data_of(Stateless(), 4) as donor, data_of(changed, 4) as joiner:
        donor.read((200,))
        donor.release(200)
        joiner.is_resumed = True
        heal(joiner, donor)

        with pytest.raises(ConfigError, match="batch 192 of the script's stream has other samples"):
            joiner.read((200,))
