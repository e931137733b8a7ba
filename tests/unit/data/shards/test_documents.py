import os
from pathlib import Path

import datasets
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import EnvironmentProblem
from elastic_train.data.position import ShardPosition
from elastic_train.data.shards.documents import Documents, Shard
from elastic_train.data.shards.opening import open_documents
from elastic_train.data.sources import DataError, find_source
from tests.support.loaders import write_records

TEXTS = ["one", "two\nlines", "three", "", "five"]


@pytest.fixture(autouse=True)
def huggingface_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """``datasets`` reads the environment when it is imported, so its folder is set here too."""
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "huggingface")


def open_at(path: Path | str, virtual_shards: int = 2, dataset_path: str = "") -> Documents:
    return open_documents(find_source(str(path), dataset_path), virtual_shards)


def all_texts(documents: Documents, epoch: int = 0) -> list[str]:
    return [text for index in range(documents.virtual_shards) for text in texts_of(documents.shard(index), epoch)]


def texts_of(shard: Shard, epoch: int = 0, first: int = 0) -> list[str]:
    return [document.text for document in shard.documents(ShardPosition(epoch, first))]


def streamed(folder: Path, files: list[list[str]]) -> datasets.IterableDataset:
    paths = [str(write_records(folder / f"{number}.jsonl", texts)) for number, texts in enumerate(files)]
    return datasets.load_dataset("json", data_files=paths, split="train", streaming=True)


def test_a_long_text_file_is_cut_into_documents(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_text("x" * 40_000 + "\nend\n")

    assert [len(text) for text in all_texts(open_at(path))] == [32_768, 40_000 - 32_768 + len("\nend\n")]


def test_jsonl_records_of_several_shapes_give_their_texts(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"text": "one", "meta": {"a": 1}}\n{"text": null}\n{"text": "three", "meta": "b"}\n')

    assert all_texts(open_at(path)) == ["one", "", "three"]


def test_a_parquet_file_gives_its_text_column(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"text": ["one", None, "three"], "id": [1, 2, 3]}), path)

    assert all_texts(open_at(path)) == ["one", "", "three"]


def test_a_folder_gives_its_files_in_the_order_of_their_names(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    write_records(tmp_path / "data" / "b.jsonl", TEXTS[3:])
    write_records(tmp_path / "data" / "a.jsonl", TEXTS[:3])

    assert all_texts(open_at(tmp_path / "data")) == TEXTS


def test_stdlib_opens_the_embedded_corpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELASTIC_TRAIN_CACHE", str(tmp_path))
    monkeypatch.setattr("sysconfig.get_path", lambda _: os.path.join(os.path.dirname(os.__file__), "asyncio"))
    documents = open_at("stdlib", 64)

    assert documents.count is not None
    assert documents.count > 30
    assert any("class TaskGroup:" in text for text in all_texts(documents))


def test_a_dataset_of_torchtitan_is_read_from_dataset_path(tmp_path: Path) -> None:
    folder = tmp_path / "c4_test"
    folder.mkdir()
    write_records(folder / "data.json", TEXTS)

    assert all_texts(open_at("c4_test", 2, str(folder))) == TEXTS


def test_changed_file_is_read_anew(tmp_path: Path) -> None:
    path = write_records(tmp_path / "a.jsonl", ["one"])
    assert all_texts(open_at(path)) == ["one"]

    write_records(path, ["two"])
    os.utime(path, ns=(0, path.stat().st_mtime_ns + 1))

    assert all_texts(open_at(path)) == ["two"]


def test_unchanged_file_is_not_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write_records(tmp_path / "a.jsonl", TEXTS)
    open_at(path)
    monkeypatch.setattr("elastic_train.data.host_cache.conversion_worker.convert", lambda *_: pytest.fail("read again"))

    assert all_texts(open_at(path)) == TEXTS


def test_corrupt_record_is_named(tmp_path: Path) -> None:
    path = write_records(tmp_path / "a.jsonl", ["one"])
    with path.open("a") as file:
        file.write("{oops\n")

    with pytest.raises(EnvironmentProblem, match=r"a\.jsonl, line 2: not JSON"):
        open_at(path)


def test_corrupt_parquet_file_is_named(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    path.write_bytes(b"PAR1 but not really")

    with pytest.raises(EnvironmentProblem, match=r"a\.parquet cannot be read as Parquet"):
        open_at(path)


def test_a_parquet_file_without_a_text_column_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"content": ["one"]}), path)

    with pytest.raises(EnvironmentProblem, match=r"a\.parquet"):
        open_at(path)


def test_a_file_without_documents_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text("\n")

    with pytest.raises(EnvironmentProblem, match="no documents in"):
        open_at(path)


def test_an_unreachable_hub_is_a_data_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)

    with pytest.raises(DataError, match=r'"missing/nothing" cannot be reached'):
        open_at("missing/nothing")


def test_a_name_that_the_hub_lacks_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def load_dataset(*_: object, **__: object) -> None:
        raise datasets.exceptions.DatasetNotFoundError("Dataset 'missing/nothing' doesn't exist on the Hub")

    monkeypatch.setattr("datasets.load_dataset", load_dataset)

    with pytest.raises(EnvironmentProblem, match=r'"missing/nothing" is neither a path nor a dataset'):
        open_at("missing/nothing")


@given(count=st.integers(0, 20), virtual_shards=st.integers(1, 8))
def test_shards_divide_a_stored_dataset_evenly(count: int, virtual_shards: int) -> None:
    texts = [str(number) for number in range(count)]
    documents = Documents(datasets.Dataset.from_dict({"text": texts}), virtual_shards)
    sizes = [len(texts_of(documents.shard(shard))) for shard in range(virtual_shards)]

    assert all_texts(documents) == texts
    assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize("epoch", [0, 1, 2])
def test_stored_shard_is_read_from_any_document(epoch: int) -> None:
    shard = Documents(datasets.Dataset.from_dict({"text": TEXTS}), 1).shard(0)
    epoch_texts = texts_of(shard, epoch)

    assert sorted(epoch_texts) == sorted(TEXTS)
    assert (epoch_texts == TEXTS) == (epoch == 0)
    for first in range(len(TEXTS) + 1):
        assert texts_of(shard, epoch, first) == epoch_texts[first:]
    with pytest.raises(DataError, match="not the one that the run began with"):
        texts_of(shard, epoch, len(TEXTS) + 1)


def test_shuffling_leaves_no_files(tmp_path: Path) -> None:
    documents = open_at(write_records(tmp_path / "a.jsonl", TEXTS))
    before = set((tmp_path / "huggingface").rglob("*"))
    all_texts(documents, epoch=1)

    assert set((tmp_path / "huggingface").rglob("*")) == before


@pytest.mark.parametrize("virtual_shards", [2, 3, 4, 6])
def test_streamed_shards_share_the_files_out(
    tmp_path: Path, virtual_shards: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elastic_train.data.shards.documents._TABLE_ROWS", 2)
    files = [[f"{name}{number}" for number in range(count)] for name, count in zip("abcd", (5, 1, 8, 4), strict=True)]
    documents = Documents(streamed(tmp_path, files), virtual_shards, name="the hub's")
    assert documents.count is None

    for index in range(virtual_shards):
        shard = documents.shard(index)
        if virtual_shards <= len(files):
            expected = [text for texts in files[index::virtual_shards] for text in texts]
        else:
            expected = [text for texts in files for text in texts][index::virtual_shards]
        shard_documents = list(shard.documents(ShardPosition()))
        assert [document.text for document in shard_documents] == expected
        for number, document in enumerate(shard_documents):
            file, row = "abcd".index(document.text[0]) + 1, int(document.text[1:]) + 1
            assert document.name == f"the hub's file {file}, record {row}"
            # From its own position, and from one that counts on from the first file, as the first release stored it.
            assert list(shard.documents(document.at)) == shard_documents[number:]
            assert texts_of(shard, 3, number) == expected[number:]
        assert texts_of(shard, 0, len(shard_documents)) == []


def test_files_before_the_position_are_not_opened(tmp_path: Path) -> None:
    documents = Documents(streamed(tmp_path, [["a", "b"], ["c"], ["d", "e"]]), 1)
    (tmp_path / "0.jsonl").unlink()
    (tmp_path / "1.jsonl").unlink()

    shard_documents = documents.shard(0).documents(ShardPosition(epoch=1, document=1, file=2))

    assert [document.text for document in shard_documents] == ["e"]


def test_few_streamed_files_are_warned_about(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    Documents(streamed(tmp_path, [["a"], ["b"]]), 2)
    assert not caplog.records

    Documents(streamed(tmp_path, [["a"], ["b"]]), 3)
    assert "a lower training.dataloader.virtual_shards" in caplog.text


def test_stream_that_breaks_off_is_a_data_error(tmp_path: Path) -> None:
    data = streamed(tmp_path, [["a"], ["b"]])
    (tmp_path / "1.jsonl").unlink()
    documents = Documents(data, 1).shard(0).documents(ShardPosition())

    assert next(documents).text == "a"
    with pytest.raises(DataError, match="file 2 cannot be read further"):
        next(documents)


def test_streamed_record_without_text_is_a_data_error(tmp_path: Path) -> None:
    data = streamed(tmp_path, [["a"]]).rename_column("text", "content")

    with pytest.raises(DataError, match='no text in its "text" field'):
        texts_of(Documents(data, 1).shard(0))
