"""Data as it is shipped and saved gives the same documents as a clean file, or an error that names the cause."""

import bz2
import codecs
import contextlib
import csv
import gzip
import json
import lzma
from collections.abc import Callable
from pathlib import Path

import datasets
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elastic_train.config import EnvironmentProblem, RunConfig, TrainingConfig, ValidationConfig
from elastic_train.data.files.formats import SUFFIXES
from elastic_train.data.files.records import RecordReader
from elastic_train.data.host_cache import arrow_conversion
from elastic_train.data.input_checks import check_inputs
from elastic_train.data.position import ShardPosition
from elastic_train.data.selection import Selection
from elastic_train.data.shards.opening import open_documents
from elastic_train.data.sources import check_dataset, find_source

TEXTS = ['grün, "so"; 中', "two\nlines"]
LINES = "".join(json.dumps({"id": 1, "text": text}, ensure_ascii=False) + "\n" for text in TEXTS)
CSV = 'id,text\n1,"grün, ""so""; 中"\n2,"two\nlines"\n'
CLEAN = {
    "a.txt": (CSV, [CSV]),
    "a.ndjson": (LINES, TEXTS),
    "a.json": (json.dumps([{"text": text} for text in TEXTS], ensure_ascii=False, indent=1), TEXTS),
    "indented.json": ("\n".join(json.dumps({"text": text}, indent=2) for text in TEXTS), TEXTS),
    "a.csv": (CSV, TEXTS),
    "a.tsv": ('id\ttext\n1\tgrün, "so"; 中\n2\t"two\nlines"\n', TEXTS),
}
POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 12\n"


def zstd(content: bytes) -> bytes:
    return b"".join(pa.compress(frame, "zstd", asbytes=True) for frame in (content[:9], content[9:]))


COMPRESSIONS = {".gz": gzip.compress, ".zst": zstd, ".bz2": bz2.compress, ".xz": lzma.compress}
SAVED: dict[str, tuple[str, Callable[[str], bytes]]] = {
    **{suffix: (suffix, lambda text, pack=pack: pack(text.encode())) for suffix, pack in COMPRESSIONS.items()},
    "unpacked by a browser": (".gz", str.encode),
    "mark and CRLF": ("", lambda text: text.replace("\n", "\r\n").encode("utf-8-sig")),
    "UTF-16": ("", lambda text: text.encode("utf-16")),
    "UTF-16 BE, compressed": (".gz", lambda text: gzip.compress(codecs.BOM_UTF16_BE + text.encode("utf-16-be"))),
    "UTF-32": ("", lambda text: text.encode("utf-32")),
}


def read(path: Path | str, **selected: str) -> list[str | None]:
    selection = Selection(**selected)
    check_dataset(str(path), "", selection)
    shard = open_documents(find_source(str(path), "", selection), 1).shard(0)
    return [document.text for document in shard.documents(ShardPosition())]


def saved(path: Path, content: bytes | str) -> Path:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


@pytest.mark.parametrize("how", SAVED)
def test_every_compression_and_encoding_gives_the_same_texts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    # Plain JSON Lines are then divided at offsets, and the others must not be.
    monkeypatch.setattr(arrow_conversion, "_PART_BYTES", 10)
    suffix, save = SAVED[how]
    for name, (content, texts) in CLEAN.items():
        assert read(saved(tmp_path / f"{name}{suffix}", save(content))) == texts, name


@pytest.mark.parametrize("suffix", COMPRESSIONS)
def test_an_incomplete_download_is_named(tmp_path: Path, suffix: str) -> None:
    path = saved(tmp_path / f"a.jsonl{suffix}", COMPRESSIONS[suffix](LINES.encode() * 50)[:-9])

    with pytest.raises(EnvironmentProblem, match=rf"a\.jsonl\{suffix} cannot be decompressed"):
        read(path)


@pytest.mark.parametrize(
    ("content", "texts"),
    [
        ('id;text\n1;a, b\n2;"c;d"\n', ["a, b", "c;d"]),
        ("sep=|\nid|text\n1|a,b;c\n", ["a,b;c"]),
        ("My corpus,,\n\nid, Text ,\n1,a,\n,,\n\n2,b,\n", ["a", "b"]),
        ('id, text\n1, "a, b"\n', ["a, b"]),
        ('text\na, b\n"c, d"\n', ["a, b", "c, d"]),
        ('id\ttext\n1\t"Hi" he said\n2\t"b\n', ['"Hi" he said', '"b']),
        (f"text,id\n{'x' * 200_000},1\nNA,2\n", ["x" * 200_000, "NA"]),
    ],
    ids=["semicolons", "sep line", "title", "blanks", "one column", "tabs without quoting", "long field"],
)
def test_csv_is_read_as_spreadsheets_write_it(tmp_path: Path, content: str, texts: list[str]) -> None:
    assert read(saved(tmp_path / "a.csv", content)) == texts


@pytest.mark.parametrize(
    ("name", "content", "complaint"),
    [
        ("a.csv", "id,text\n1,a\n2,b, and c\n", "line 3: not CSV .the row has 3 fields, and the header 2"),
        ("a.csv", 'id,text\n1,"a\n2,b\n', "line 2: not CSV"),
        ("a.csv", "id,text\n1,\n2,\n", 'an empty "text" in every record'),
        ("a.csv", "text,text\na,b\n", '2 columns "text"'),
        ("a.csv", "id;body\n1;a\n", 'no "text" column but id, body: set training.dataset_column'),
        (
            "a.jsonl",
            '{"id": 1, "\\u001b[1m": 2}',
            r"no \"text\" field but id, '\\x1b\[1m': set training.dataset_column",
        ),
        ("a.jsonl", '{"text": ' + "[" * 100_000, "nested too deeply"),
        *((f"a{suffix}", "text\n".encode("utf-16-le"), "NUL characters") for suffix in (".txt", ".jsonl", ".csv")),
        *((f"a{suffix}", POINTER, "only a Git LFS pointer") for suffix in (*SUFFIXES, ".json.gz")),
        ("a.arrow", "no Arrow at all", "cannot be read as Arrow"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_malformed_file_is_refused_with_the_cause(
    tmp_path: Path, name: str, content: bytes | str, complaint: str
) -> None:
    with pytest.raises(EnvironmentProblem, match=complaint):
        read(saved(tmp_path / name, content))


PIECES = [
    b"text",
    b"sep=",
    b'{"text":',
    b"\x1f\x8b",
    b"\xff\xfe",
    *(bytes([byte]) for byte in b'",;\t\r\n[]{}1 \0\xfc'),
]


@settings(derandomize=True, max_examples=200)
@given(pieces=st.lists(st.sampled_from(PIECES), max_size=12))
def test_any_bytes_give_texts_or_an_environment_problem(
    tmp_path_factory: pytest.TempPathFactory, pieces: list[bytes]
) -> None:
    path = saved(tmp_path_factory.getbasetemp() / "any bytes", b"".join(pieces))
    for kind in ("text", "json", "csv"):
        with contextlib.suppress(EnvironmentProblem):
            assert all(isinstance(text, str) for _, text in RecordReader(kind, Selection()).documents(path))


@settings(derandomize=True, max_examples=50)
@given(texts=st.lists(st.text('ab,;\t"\n '), max_size=4), delimiter=st.sampled_from(",;\t|"))
def test_csv_gives_what_was_written(tmp_path_factory: pytest.TempPathFactory, texts: list[str], delimiter: str) -> None:
    path = tmp_path_factory.getbasetemp() / "written.csv"
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([("id", "text"), *enumerate(texts)])

    assert [text for _, text in RecordReader("csv", Selection()).documents(path)] == texts


@pytest.mark.parametrize("clean", [0, 100_000], ids=["met by the check", "met by the conversion"])
def test_all_files_in_another_encoding_are_named_at_once(tmp_path: Path, clean: int) -> None:
    for name, encoding in [("a", "utf-8"), ("b", "latin-1"), ("c", "utf-8"), ("d", "cp1252")]:
        saved(tmp_path / f"{name}.txt", ("a\n" * clean + "grün").encode(encoding))

    with pytest.raises(EnvironmentProblem, match=r"2 files are not UTF-8 text: \S+/b\.txt, \S+/d\.txt\."):
        read(tmp_path)


@pytest.mark.parametrize("kind", ["parquet", "arrow file", "arrow stream"])
def test_tables_with_categories_and_empty_parts_give_their_texts(tmp_path: Path, kind: str) -> None:
    texts = pa.array(["one", None, "one"])
    columns = [
        texts.dictionary_encode(),
        *(texts.cast(to) for to in (pa.large_string(), pa.string_view(), pa.binary())),
    ]
    tables = [pa.table({"other": pa.array([], pa.int8())}), *(pa.table({"body": column}) for column in columns)]
    for number, table in enumerate(tables):
        path = tmp_path / f"{number}.{kind.split(maxsplit=1)[0]}"
        if kind == "parquet":
            pq.write_table(table, path)
        else:
            with (pa.ipc.new_file if kind == "arrow file" else pa.ipc.new_stream)(path, table.schema) as writer:
                writer.write_table(table)
    path.with_stem("nothing").touch()

    assert read(tmp_path, column="body") == ["one", "", "one"] * 4
    with pytest.raises(EnvironmentProblem, match=r'1\.\w+ has no "text" column but body'):
        read(tmp_path)


def test_a_folder_of_save_to_disk_is_read_by_split(tmp_path: Path) -> None:
    train, test = (datasets.Dataset.from_dict({"text": texts}) for texts in (TEXTS, ["held out"]))
    datasets.DatasetDict({"train": train, "test": test}).save_to_disk(tmp_path, num_shards={"train": 2, "test": 1})

    assert read(tmp_path) == read(tmp_path / "train") == TEXTS
    assert read(tmp_path, section="validation") == ["held out"]


def test_the_keys_select_from_a_hub_dataset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for subset in ("en", "de"):
        (tmp_path / subset).mkdir()
        for split in ("train", "test"):
            saved(tmp_path / subset / f"{split}.jsonl", json.dumps({"body": f"{subset} {split}"}))
    configs = [{"config_name": subset, "data_dir": subset} for subset in ("en", "de")]
    saved(tmp_path / "README.md", f"---\nconfigs: {json.dumps(configs)}\n---\n")
    load = datasets.load_dataset
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / ".cache")
    monkeypatch.setattr("datasets.load_dataset", lambda _, **options: load(str(tmp_path), **options))

    assert read("org/name", subset="de", column="body") == ["de train"]
    assert read("org/name", subset="en", split="test", column="body") == ["en test"]
    assert read("org/name", subset="en", split="all", column="body") == ["en train", "en test"]
    for selected, complaint in [
        ({}, r"training\.dataset_subset: .*'en', 'de'"),
        ({"subset": "de", "split": "dev"}, 'no split "dev" but train, test'),
        ({"subset": "de"}, 'no "text" column but body'),
    ]:
        with pytest.raises(EnvironmentProblem, match=complaint):
            read("org/name", **selected)


def test_errors_name_the_keys_of_their_section(tmp_path: Path) -> None:
    path = str(saved(tmp_path / "a.jsonl", '{"body": "a"}'))
    training = TrainingConfig(dataset=path, dataset_column="body")

    assert check_inputs(RunConfig(training=training)) == []
    with pytest.raises(EnvironmentProblem, match=r"but body: set validation\.dataset_column"):
        check_inputs(RunConfig(training=training, validation=ValidationConfig(enable=True, dataset=path)))
    with pytest.raises(EnvironmentProblem, match=r'training\.dataset_split = "test" does not apply'):
        check_inputs(RunConfig(training=TrainingConfig(dataset_split="test")))
