"""An epoch of each kind of source has everything once, shuffled, and equally much for each reader."""

import json
import random
import re
from collections import Counter
from dataclasses import replace
from itertools import count, islice, pairwise, product
from pathlib import Path

import datasets
import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from elastic_train.config import DataLoaderConfig, EnvironmentProblem
from elastic_train.data import read_monitor
from elastic_train.data.host_cache.stored_texts import StoredTexts, write_offsets
from elastic_train.data.host_cache.token_counts import count_text
from elastic_train.data.loader import held_out_loader
from elastic_train.data.position import ShardPosition
from elastic_train.data.run_data import pin_data
from elastic_train.data.selection import Selection
from elastic_train.data.shards import packing
from elastic_train.data.shards.balanced import BalancedShards
from elastic_train.data.shards.documents import Documents, _StreamedData
from elastic_train.data.shards.opening import open_documents
from elastic_train.data.sources import DataError, Source
from elastic_train.data.tokenization.encoder import Encoder
from elastic_train.replica.evaluation.batches import HeldOutData
from tests.support.loaders import (
    END,
    commit,
    config_of,
    inputs_of,
    loaders_of,
    settings_of,
    take,
    word_tokenizer,
    write_records,
)
from tests.support.replica_groups import together
from tests.support.token_files import WRITERS

TOKENS = 40_960
"""Of each dataset here; all differ."""


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    return word_tokenizer(tmp_path_factory.mktemp("tokenizer"), TOKENS + 2)


def documents(*kinds):
    """Of each kind: how many documents, the words of each, and the dashes that make a word longer."""
    numbers = count(1)
    return [
        " ".join(f"w{number}" + "-" * dashes for number in islice(numbers, words))
        for many, words, dashes in kinds
        for _ in range(many)
    ]


def mixed(texts):
    return random.Random(0).sample(texts, len(texts))


SHAPES = {
    "books and posts": documents((10, 2048, 0), (1024, 20, 0)),
    "one document": documents((1, TOKENS, 0)),
    "two languages": documents((1, TOKENS // 2, 0), (1, TOKENS // 2, 20)),
    "two languages by turns": mixed(documents((320, 64, 0), (320, 64, 20))),
    "tiny documents": documents((TOKENS // 2, 2, 0)),
    "large, so only sampled": mixed(documents((160, 128, 15), (160, 128, 60))),
}


def epoch_of(config, tokens=TOKENS):
    """The inputs of each reader, as many as the data has in all."""
    samples, readers = tokens // config.training.seq_len, config.orchestrator.replicas
    loaders = loaders_of(config, ahead=0)
    return [inputs_of(take(loader, len(range(slot, samples, readers)))) for slot, loader in enumerate(loaders)]


QUICK = {("books and posts", 24), ("large, so only sampled", 2)}


@pytest.mark.parametrize(
    ("shape", "readers"),
    [case if case in QUICK else pytest.param(*case, marks=pytest.mark.slow) for case in product(SHAPES, (2, 24))],
)
def test_one_epoch_of_tokens_covers_nearly_all_data(tmp_path, tokenizer, shape, readers):
    # With few shards, a cell is larger than its sample.
    loader = DataLoaderConfig(virtual_shards=4 if "sampled" in shape and readers == 2 else 64)
    file = write_records(tmp_path / "a.jsonl", SHAPES[shape])

    read = epoch_of(config_of(tokenizer, readers, dataset=str(file), dataloader=loader))

    assert len({token for tokens in read for token in tokens}) >= 0.98 * TOKENS


@pytest.mark.parametrize("seq_len", [pytest.param(256, marks=pytest.mark.slow), 1024])
def test_one_epoch_covers_nearly_all_data_with_about_one_sample_per_shard(tmp_path, tokenizer, seq_len):
    file = write_records(tmp_path / "a.jsonl", SHAPES["books and posts"])

    read = epoch_of(config_of(tokenizer, 4, dataset=str(file), seq_len=seq_len))

    assert len({token for tokens in read for token in tokens}) >= 0.98 * TOKENS


@pytest.mark.parametrize("shape", ["books and posts", pytest.param("one document", marks=pytest.mark.slow)])
def test_each_token_has_its_own_label_wherever_a_document_is_cut(tmp_path, tokenizer, shape):
    file = write_records(tmp_path / "a.jsonl", SHAPES[shape])
    (loader,) = loaders_of(config_of(tokenizer, dataset=str(file), steps=100))
    last = {int(text.rpartition("w")[2]) for text in SHAPES[shape]}

    batches = take(loader, TOKENS // 32 + 64)

    pairs = {
        pair for inputs, labels in batches for pair in zip(inputs["input"][0].tolist(), labels[0].tolist(), strict=True)
    }
    assert pairs == {(token, END if token in last else token + 1) for token in range(1, TOKENS + 1)}


def test_every_replica_reads_from_all_parts_of_a_sorted_corpus(tmp_path, tokenizer):
    config = config_of(tokenizer, 8, dataset=str(write_records(tmp_path / "a.jsonl", documents((4096, 10, 0)))))

    for tokens in epoch_of(config, TOKENS // 2):
        quarters = Counter(4 * (token - 1) // TOKENS for token in tokens)
        assert all(0.15 < quarters[quarter] / len(tokens) < 0.35 for quarter in range(4))


def test_the_seed_and_the_epoch_choose_the_order_and_stored_runs_rely_on_it(tmp_path, tokenizer):
    file = write_records(tmp_path / "a.jsonl", SHAPES["books and posts"])
    tokens = WRITERS["nanogpt"](tmp_path / "b", [range(1, TOKENS)])

    def order(dataset, seed, skipped=0):
        (loader,) = loaders_of(config_of(tokenizer, dataset=str(dataset), shuffle_seed=seed, steps=100))
        assert loader.sources[0].shards == 64
        return xxhash.xxh3_64_hexdigest(str(inputs_of(take(loader, skipped + 100)[skipped:])).encode())[:8]

    assert [order(file, 0), order(file, 1), order(file, 0, TOKENS // 32)] == ["aae2615b", "24ba08b4", "acfa7e0a"]
    assert [order(tokens, 0), order(tokens, 1), order(tokens, 0, TOKENS // 32)] == ["25ee3608", "59b236ad", "217731d0"]


class ByteEncoder(Encoder):
    def __init__(self):
        pass

    def encode(self, text, *, add_bos, add_eos):
        return list(text.replace("a", "").encode())


@settings(max_examples=60)
@given(
    st.lists(st.tuples(st.text("ab \né語", max_size=12), st.integers(1, 200)), min_size=1, max_size=8),
    st.integers(1, 9),
    st.integers(1, 40),
    st.integers(0, 5),
)
def test_the_shards_of_any_epoch_have_each_character_once(tmp_path_factory, repeats, shards, seq_len, epoch):
    import pyarrow as pa

    texts = ["b", *(text * times for text, times in repeats)]
    table, offsets = pa.table({"text": texts}), tmp_path_factory.mktemp("counts") / "offsets"
    write_offsets(table, offsets)
    stored = StoredTexts(table, offsets, name="data")
    counts = count_text(stored, ByteEncoder(), shards=shards, holdout=0.0, progress=lambda _: None)
    dealt = BalancedShards(stored, counts, shards=shards, seq_len=seq_len, seed=0)

    ranges = sorted(pair for shard in range(shards) for pair in zip(*dealt.ranges(shard, epoch), strict=True))
    parts = [document for shard in range(shards) for document in dealt.shard(shard).documents(ShardPosition(epoch))]

    assert (ranges[0][0], ranges[-1][1]) == (0, stored.size)
    assert all(earlier[1] == other[0] for earlier, other in pairwise(ranges))
    for row, text in enumerate(texts):
        own = [part for part in parts if part.name == f"data, record {row + 1}" and part.text is not None]
        assert Counter("".join(part.text for part in own)) == Counter(text)
        assert sum(part.opens for part in own) == sum(not part.following for part in own) == 1


def test_data_smaller_than_a_sample_feeds_all_readers(tmp_path, tokenizer):
    config = config_of(tokenizer, 3, dataset=str(write_records(tmp_path / "a.jsonl", ["w1 w2 w3"])))

    assert [set(inputs_of(take(loader, 2))) for loader in loaders_of(config)] == [{1, 2, 3}] * 3


def test_data_without_a_token_is_refused_before_the_start(tmp_path, tokenizer):
    with pytest.raises(EnvironmentProblem, match="no text that the tokenizer makes tokens of"):
        loaders_of(config_of(tokenizer, dataset=str(write_records(tmp_path / "a.jsonl", ["- -", "--"]))))


def evaluated(config):
    data = pin_data(config)
    loader = replace(held_out_loader(config, data), samples=None)
    return inputs_of(list(HeldOutData(loader, together(1)[0]).build(**settings_of(config, data))))


@pytest.mark.parametrize("kind", ["text", "tokens"])
def test_nothing_held_out_is_trained_on_and_the_rest_is_an_epoch(tmp_path, tokenizer, kind):
    if kind == "text":
        file = write_records(tmp_path / "a.jsonl", SHAPES["books and posts"])
    else:
        file = WRITERS["nanogpt"](tmp_path / "a", [range(1, TOKENS + 2)])
    config = config_of(tokenizer, 2, holdout=0.2, dataset=str(file))
    held_out = set(evaluated(config))

    read = {token for tokens in epoch_of(config, TOKENS - len(held_out)) for token in tokens}

    assert len(held_out) > 0.1 * TOKENS
    assert not read & held_out
    assert len(read | held_out) >= 0.98 * TOKENS
    assert set(evaluated(replace(config, training=replace(config.training, shuffle_seed=5)))) == held_out


@pytest.mark.parametrize(
    "kind",
    [kind if kind in ("megatron", "nanogpt") else pytest.param(kind, marks=pytest.mark.slow) for kind in WRITERS],
)
def test_token_files_are_read_once_an_epoch_with_their_documents(tmp_path, kind):
    # Each loader of token files goes through the vocabulary.
    tokenizer = word_tokenizer(tmp_path / "tokenizer", 4000)
    (tmp_path / "data").mkdir()
    texts = [[*range(start, start + 39), END] for start in range(1, 4000, 40)]
    for number in range(2):
        WRITERS[kind](tmp_path / "data" / str(number), texts[number::2])
    loaders = loaders_of(config_of(tokenizer, 5, dataset=str(tmp_path / "data")))

    batches = [batch for loader in loaders for batch in take(loader, 25)]

    assert Counter(inputs_of(batches)) == Counter(token for text in texts for token in text)
    for inputs, labels in batches:
        tokens, positions = inputs["input"][0].tolist(), inputs["positions"][0].tolist()
        assert labels[0, :-1].tolist() == tokens[1:]
        assert positions == [
            0,
            *(0 if token == END else at + 1 for token, at in zip(tokens[:-1], positions, strict=False)),
        ]
    commit(loaders)
    assert loaders[0].progress() == [(4000, 1.0, 4000)]


def test_an_evaluation_counts_each_label_of_token_files_once(tmp_path, tokenizer):
    file = WRITERS["nanogpt"](tmp_path / "a", [range(1, 101)])
    config = config_of(tokenizer, dataset=str(file))

    assert sorted(
        evaluated(replace(config, validation=replace(config.validation, enable=True, dataset=str(file))))
    ) == list(range(1, 100))


def test_an_id_that_the_first_check_missed_is_named_when_it_is_read(tmp_path, tokenizer):
    file = WRITERS["llmc"](tmp_path / "a", [[1, 2, 80_000, 3]], "uint32")
    (loader,) = loaders_of(config_of(tokenizer, dataset=str(file)))

    with pytest.raises(DataError, match="has the id 80,000 at token 2"):
        take(loader, 1)


def stream_of(folder: Path, rows):
    numbers = count()
    paths = [
        write_records(folder / f"{at}.jsonl", [str(n) for n in islice(numbers, many)]) for at, many in enumerate(rows)
    ]
    return datasets.load_dataset("json", data_files=[str(path) for path in paths], split="train", streaming=True)


@pytest.mark.parametrize("rows", [[90, 10], [24] * 4, [24] * 7], ids=["few files", "one each", "some left over"])
def test_a_stream_is_shuffled_dealt_equally_and_can_begin_anywhere(tmp_path, monkeypatch, rows):
    monkeypatch.setattr("elastic_train.data.shards.documents._TABLE_ROWS", 16)
    data = stream_of(tmp_path, rows)

    def epoch(number, seed=0):
        return [list(Documents(data, 4, seed=seed).shard(shard).documents(ShardPosition(number))) for shard in range(4)]

    first = epoch(0)
    texts = [[int(document.text) for document in shard] for shard in first]
    assert sorted(text for shard in texts for text in shard) == list(range(sum(rows)))
    assert max(map(len, texts)) - min(map(len, texts)) <= 2
    assert all(sum(earlier > other for earlier, other in pairwise(shard)) > len(shard) / 5 for shard in texts)
    for other in (epoch(1), epoch(0, seed=1)):
        assert sorted(document.text for shard in other for document in shard) == sorted(map(str, range(sum(rows))))
        assert [int(document.text) for document in other[0]] != texts[0]
    for at in range(0, len(first[1]), 5):
        assert list(Documents(data, 4, seed=0).shard(1).documents(first[1][at].at)) == first[1][at:]


@pytest.mark.parametrize("seed", range(4))
def test_a_stream_of_one_row_for_each_reader_feeds_them_all(tmp_path, seed):
    for number in range(4):
        write_records(tmp_path / "data" / f"{number}.jsonl", [f"{number + 10} {number + 20}"])
    stream = Source(kind="hub", name=str(tmp_path / "data"), seed=seed, shards=8, first_readers=4)

    dealt = open_documents(stream, 8)

    rows = [len(list(dealt.shard(shard).documents(ShardPosition()))) for shard in range(8)]
    assert [sum(rows[reader::4]) for reader in range(4)] == [1] * 4


EARLIER_STREAM = Source(
    kind="hub", name="", selection=Selection(column="messages"), is_chat=True, as_earlier_release=True
)
MALFORMED = [
    "[]",
    "null",
    '{"messages": []}',
    "[1] 7 8 9",
    "[{'role': 'user'}]",
    '[{"role":"user"}]',
    json.dumps(json.dumps([{"role": "assistant", "content": "7"}])),
]


@pytest.mark.parametrize("is_streamed", [False, True])
def test_earlier_runs_train_a_string_that_is_no_conversation_as_text(tmp_path, monkeypatch, caplog, is_streamed):
    notes = set()
    monkeypatch.setattr(read_monitor.current(), "note", lambda text, topic="": notes.add(text))
    monkeypatch.setattr(packing, "_logged_faults", set())
    tokenizer = word_tokenizer(tmp_path / "tokenizer", 20)
    (tokenizer / "chat_template.jinja").write_text("{% for m in messages %}{{ m.content }} w9 {% endfor %}")
    messages = [{"role": "user", "content": "w1 w2"}, {"role": "assistant", "content": "w3"}]
    rows = [json.dumps(messages), "w4 w5 w6", '[{"role": w7 w8', None]
    file = write_records(tmp_path / "data" / "a.jsonl", rows, column="messages")
    config = config_of(tokenizer, dataset=str(file), dataset_column="messages")
    data = pin_data(config)
    source = replace(data.training[0], as_earlier_release=True)
    if is_streamed:
        source = replace(source, kind="hub", name=str(file.parent), files=(), shards=1)

    (loader,) = loaders_of(config, replace(data, training=(source,)))

    learned = {label for _, labels in take(loader, 2) for label in labels.flatten().tolist()}
    # Neither the question counts, nor the first word of a text, which nothing precedes.
    assert learned & {*range(1, 10)} == {3, 9, 5, 6, 7, 8}
    (note,) = notes
    assert note.startswith("the data has strings that are not valid conversations")
    assert re.search(r"record [23] is read as plain text: the conversation is a text, but not JSON", caplog.text)
    assert caplog.text.count("is read as plain text") <= 2


def test_earlier_runs_pack_prose_in_a_streamed_column_of_messages_as_any_text(tmp_path, tokenizer):
    file = write_records(tmp_path / "data" / "a.jsonl", ["w7 w8 w9 " * 7, "w5 w6 " * 9, None], column="messages")
    config = config_of(tokenizer)
    stream = replace(EARLIER_STREAM, name=str(file.parent), seed=0, shards=1)

    def inputs(is_chat):
        source = replace(stream, is_chat=is_chat, chat_template="{{ messages }}" * is_chat, begins_as_prompts=True)
        (loader,) = loaders_of(config, replace(pin_data(config), training=(source,)))
        return inputs_of(take(loader, 3))

    assert inputs(is_chat=True) == inputs(is_chat=False)


def test_earlier_runs_keep_a_conversation_among_malformed_strings(tmp_path):
    rows = (*MALFORMED, json.dumps([{"from": "gpt", "value": "7"}]))
    (tmp_path / "a.jsonl").write_text("".join(f"{json.dumps({'messages': row})}\n" for row in rows))
    stream = replace(EARLIER_STREAM, name=str(tmp_path))

    texts = [document.text for document in open_documents(stream, 1).shard(0).documents(ShardPosition())]

    assert texts == [*MALFORMED, '[{"role":"assistant","content":"7"}]']


def test_earlier_runs_fail_on_a_malformed_list_of_messages_in_a_stream(tmp_path):
    rows = ([{"role": "assistant", "content": "7"}], [{"role": "user", "content": None}])
    (tmp_path / "a.jsonl").write_text("".join(f"{json.dumps({'messages': row})}\n" for row in rows))
    stream = replace(EARLIER_STREAM, name=str(tmp_path))

    with pytest.raises(DataError, match='record 2: message 1 has no "content"'):
        list(open_documents(stream, 1).shard(0).documents(ShardPosition()))


def test_a_repeat_of_unequal_streamed_files_is_reported_only_after_the_epoch(tmp_path, tokenizer):
    texts = documents((200, 32, 0))
    write_records(tmp_path / "data" / "a.jsonl", texts[:180])
    write_records(tmp_path / "data" / "b.jsonl", texts[180:])
    config = config_of(tokenizer)
    stream = Source(kind="hub", name=str(tmp_path / "data"), seed=0, shards=2, begins_as_prompts=True)
    (loader,) = loaders_of(config, replace(pin_data(config), training=(stream,)))
    repeats = []
    loader.on_repeat = repeats.append

    assert len(set(inputs_of(take(loader, 200)))) >= 0.98 * 200 * 32
    assert repeats == []
    take(loader, 10)
    assert repeats == [0]


def test_a_few_more_shards_than_streamed_files_do_not_each_read_all(tmp_path, monkeypatch):
    opened, tables = [], _StreamedData.tables
    monkeypatch.setattr(_StreamedData, "tables", lambda self, file: opened.append(file) or tables(self, file))
    stream = Documents(stream_of(tmp_path, [12] * 10), 12, seed=0)

    shards = [
        [int(document.text) for document in stream.shard(shard).documents(ShardPosition())] for shard in range(12)
    ]

    assert sorted(number for shard in shards for number in shard) == list(range(120))
    assert {len(shard) for shard in shards} == {10}
    assert len(opened) <= 2 * 12


def test_a_reader_reports_a_repeat_with_the_first_sample_beyond_its_part(tmp_path, tokenizer):
    config = config_of(tokenizer, 2, dataset=str(write_records(tmp_path / "a.jsonl", documents((30, 32, 0)))))
    for loader in loaders_of(config):
        repeats = []
        loader.on_repeat = repeats.append

        take(loader, 15)
        assert repeats == []
        take(loader, 1)
        assert repeats == [0]
