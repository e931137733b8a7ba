import random
from collections.abc import Iterator
from itertools import islice

import datasets
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.hf_datasets import DatasetConfig
from torchtitan.hf_datasets.text_datasets import DATASETS, HuggingFaceTextDataset

from elastic_train.data import read_monitor
from elastic_train.data.position import ShardPosition
from elastic_train.data.shards.documents import Document, Documents, Shard
from elastic_train.data.shards.packing import Sample, ShardStream
from elastic_train.data.sources import DataError
from tests.support.char_tokenizer import BOS, EOS, CharTokenizer


class ListShard(Shard):
    """Documents at hand, in another order in every epoch."""

    def __init__(self, texts: list[str]) -> None:
        self.texts = texts

    def documents(self, start: ShardPosition) -> Iterator[Document]:
        texts = list(enumerate(random.Random(start.epoch).sample(self.texts, len(self.texts))))
        for number, text in texts[start.document :]:
            yield Document(ShardPosition(start.epoch, number), f"list, record {number}", text)


DOCUMENTS = st.lists(st.text(alphabet="abcdef", max_size=30), min_size=1, max_size=6)
TOKENIZERS = st.builds(CharTokenizer, st.booleans(), st.booleans())


def plain(sample: Sample) -> list[list[int]]:
    inputs, labels = sample
    return [inputs["input"].tolist(), inputs["positions"].tolist(), labels.tolist()]


def titan_samples(
    data: datasets.Dataset, shard: int, shards: int, tokenizer: BaseTokenizer, seq_len: int
) -> Iterator[Sample]:
    """The samples of torchtitan's own dataset for a rank of that many."""
    with pytest.MonkeyPatch.context() as patch:
        entry = DatasetConfig(path="", loader=lambda _: data, sample_processor=lambda record: record["text"])
        patch.setitem(DATASETS, "test", entry)
        return iter(HuggingFaceTextDataset("test", "", tokenizer, seq_len, shard, shards, infinite=True))


@pytest.mark.parametrize("shard", range(3))
def test_samples_are_those_of_torchtitan_over_epochs(shard: int) -> None:
    generator = random.Random(shard)
    texts = ["".join(generator.choices("abcdefgh", k=generator.randrange(60))) for _ in range(20)]
    data = datasets.Dataset.from_dict({"text": texts})
    tokenizer = CharTokenizer()
    stream = ShardStream(Documents(data, 3).shard(shard), tokenizer, seq_len=16)

    for expected in islice(titan_samples(data, shard, 3, tokenizer, 16), 60):
        sample = stream.draw()
        assert sample is not None
        assert plain(sample) == plain(expected)
    assert stream.position.epoch >= 3


def follow(stream: ShardStream, count: int) -> list[tuple[ShardPosition, list[list[int]] | None]]:
    """The next samples, each with the position behind it."""
    drawn = []
    for _ in range(count):
        sample = stream.draw()
        drawn.append((stream.position, sample and plain(sample)))
    return drawn


@given(
    documents=DOCUMENTS,
    tokenizer=TOKENIZERS,
    seq_len=st.integers(1, 20),
    infinite=st.booleans(),
    piece_chars=st.integers(1, 31),
)
def test_a_shard_resumes_from_every_position_as_if_never_interrupted(
    documents: list[str], tokenizer: CharTokenizer, seq_len: int, infinite: bool, piece_chars: int
) -> None:
    def open_at(start: ShardPosition) -> ShardStream:
        return ShardStream(
            ListShard(documents), tokenizer, seq_len=seq_len, infinite=infinite, start=start, piece_chars=piece_chars
        )

    start = ShardPosition()
    uninterrupted = follow(open_at(start), 12)
    for index, position in enumerate([start, *(position for position, _ in uninterrupted[:-1])]):
        assert follow(open_at(position), 12 - index) == uninterrupted[index:]


@given(documents=DOCUMENTS, tokenizer=TOKENIZERS, seq_len=st.integers(1, 20), piece_chars=st.integers(1, 31))
def test_the_piece_size_changes_no_sample_and_no_position(
    documents: list[str], tokenizer: CharTokenizer, seq_len: int, piece_chars: int
) -> None:
    def samples(start: ShardPosition, piece_chars: int) -> list[list[list[int]] | None]:
        stream = ShardStream(ListShard(documents), tokenizer, seq_len=seq_len, start=start, piece_chars=piece_chars)
        return [sample for _, sample in follow(stream, 6)]

    uninterrupted = follow(ShardStream(ListShard(documents), tokenizer, seq_len=seq_len), 6)
    for position in [ShardPosition(), *(position for position, _ in uninterrupted)]:
        assert samples(position, piece_chars) == samples(position, 31)


@given(documents=DOCUMENTS, tokenizer=TOKENIZERS, seq_len=st.integers(1, 20))
def test_a_position_is_where_the_next_sample_begins(
    documents: list[str], tokenizer: CharTokenizer, seq_len: int
) -> None:
    shard = ListShard(documents)
    stream = ShardStream(shard, tokenizer, seq_len=seq_len)

    for taken in range(12):
        position = stream.position
        sample = stream.draw()
        if sample is None:
            assert taken == 0
            return
        assert position.samples == taken
        ahead = next(shard.documents(position), None)
        if ahead is not None and len(tokens := tokenizer.encode(ahead.text, add_bos=True, add_eos=True)) > 1:
            inputs = sample[0]["input"].tolist()
            expected = tokens[:-1][position.offset :][:seq_len]
            assert expected
            assert inputs[: len(expected)] == expected


@given(documents=DOCUMENTS, seq_len=st.integers(1, 20))
def test_epochs_hold_every_token_once(documents: list[str], seq_len: int) -> None:
    stream = ShardStream(ListShard(documents), CharTokenizer(), seq_len=seq_len)
    per_epoch = sum(len(document) + 1 for document in documents)
    tokens: list[int] = []
    while len(tokens) < 2 * per_epoch:
        sample = stream.draw()
        assert sample is not None
        tokens += sample[0]["input"].tolist()

    expected = sorted([BOS] * len(documents) + [ord(char) for char in "".join(documents)])
    assert sorted(tokens[:per_epoch]) == expected
    assert sorted(tokens[per_epoch : 2 * per_epoch]) == expected


def test_the_last_sample_of_finite_data_is_filled_up_with_ignored_labels() -> None:
    stream = ShardStream(ListShard(["abcde"]), CharTokenizer(), seq_len=4, infinite=False)

    samples = [sample and plain(sample) for sample in (stream.draw() for _ in range(4))]

    a, b, c, d, e = b"abcde"
    assert samples == [
        [[BOS, a, b, c], [0, 1, 2, 3], [a, b, c, d]],
        [[d, e, 0, 0], [0, 1, 0, 1], [e, EOS, IGNORE_INDEX, IGNORE_INDEX]],
        None,
        None,
    ]
    assert stream.position == ShardPosition(epoch=0, document=1, offset=0, samples=2)


@pytest.mark.parametrize("documents", [[], [""], ["", "a"]])
def test_endless_stream_over_nothing_ends(documents: list[str]) -> None:
    stream = ShardStream(ListShard(documents), CharTokenizer(has_bos=False, has_eos=False), seq_len=4)

    assert stream.draw() is None


@pytest.mark.parametrize("start", [ShardPosition(0, 0, 99, 1), ShardPosition(0, 1, 9, 1), ShardPosition(0, 2, 1, 1)])
def test_position_of_another_dataset_is_refused(start: ShardPosition) -> None:
    stream = ShardStream(ListShard(["abcdefgh", "abcdefgh"]), CharTokenizer(), seq_len=4, start=start)

    with pytest.raises(DataError, match="not the one that the run began with"):
        stream.draw()


SKIPPED = "skipped dataset, record 2: a replica died twice at it"


class Reports(read_monitor.ReadMonitor):
    """Writes down what is reported."""

    def __init__(self, *skipped: str) -> None:
        self.skipped = frozenset(skipped)
        self.read: list[str] = []
        self.notes: list[str] = []

    def report_reading(self, record: str) -> None:
        self.read.append(record)

    def note(self, text: str) -> None:
        self.notes.append(text)


def test_records_are_reported_as_read_or_as_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reports = Reports("dataset, record 2")
    monkeypatch.setattr(read_monitor, "_installed", reports)
    # What is skipped may be a record whose text cannot even be taken.
    texts = {"a": "abc", "d": "def"}
    data = datasets.Dataset.from_dict({"text": ["a", "x", "d"]})
    shard = Documents(data, 1, lambda record: texts[record["text"]]).shard(0)
    stream = ShardStream(shard, CharTokenizer(), seq_len=4)

    assert [text(stream.draw()) for _ in range(2)] == ["abc", "def"]
    assert reports.read == ["dataset, record 1", "", "dataset, record 3", ""]
    assert reports.notes == [SKIPPED]

    # In another epoch's order, and from a position within the record that is skipped now.
    assert {text(stream.draw()) for _ in range(2)} == {"abc", "def"}
    assert reports.notes == [SKIPPED] * 2
    inside = ShardStream(shard, CharTokenizer(), seq_len=4, start=ShardPosition(0, 1, 4, 2))
    assert text(inside.draw()) == "def"


def test_a_record_without_a_text_is_named_and_can_be_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = Reports("dataset, record 2")
    monkeypatch.setattr(read_monitor, "_installed", reports)
    data = datasets.Dataset.from_dict({"text": [None, 7, 8]})
    stream = ShardStream(Documents(data, 1).shard(0), CharTokenizer(), seq_len=1, infinite=False)

    # Null is an empty text.
    assert stream.draw() is not None
    with pytest.raises(DataError, match='dataset, record 3 has no text in its "text" field'):
        stream.draw()
    assert (reports.notes, reports.read[-1]) == ([SKIPPED], "dataset, record 3")


def test_data_that_has_changed_is_no_fault_of_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = Reports()
    monkeypatch.setattr(read_monitor, "_installed", reports)
    data = datasets.Dataset.from_dict({"text": ["abc"]})
    stream = ShardStream(Documents(data, 1).shard(0), CharTokenizer(), seq_len=4, start=ShardPosition(0, 0, 99, 1))
    with pytest.raises(DataError, match="not the one that the run began with"):
        stream.draw()
    assert reports.read[-1] == ""


def test_a_long_record_is_named_while_any_piece_of_it_is_tokenized(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = Reports()
    monkeypatch.setattr(read_monitor, "_installed", reports)
    tokenizer = CharTokenizer()
    encode, named = tokenizer.encode, []

    def encode_and_look(text: str, **added: bool) -> list[int]:
        named.append(reports.read[-1])
        return encode(text, **added)

    monkeypatch.setattr(tokenizer, "encode", encode_and_look)
    data = datasets.Dataset.from_dict({"text": ["abcdefghijkl"]})
    stream = ShardStream(Documents(data, 1).shard(0), tokenizer, seq_len=4, piece_chars=4, infinite=False)
    while stream.draw() is not None:
        continue

    assert len(named) >= 3
    assert set(named) == {"dataset, record 1"}


def text(sample: Sample | None) -> str:
    assert sample is not None
    return "".join(map(chr, sample[0]["input"][1:]))


def test_samples_are_int64() -> None:
    sample = ShardStream(ListShard(["abc"]), CharTokenizer(), seq_len=4).draw()

    assert sample is not None
    inputs, labels = sample
    assert {tensor.dtype for tensor in (*inputs.values(), labels)} == {torch.int64}
    assert {tensor.shape for tensor in (*inputs.values(), labels)} == {torch.Size([4])}
