import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.data.sources import (
    TITAN_DATASETS,
    Source,
    check_dataset,
    find_source,
    first_texts,
)

HEAVY = ("torch", "torchtitan", "datasets", "tokenizers", "pyarrow", "numpy")


def write_parquet(path: Path, columns: dict[str, Any]) -> Path:
    pq.write_table(pa.table(columns), path)
    return path


def problem_of(dataset: str, dataset_path: str = "") -> str:
    with pytest.raises(EnvironmentProblem) as caught:
        check_dataset(dataset, dataset_path)
    message = str(caught.value)
    assert "\n" not in message
    return message


def test_checks_import_nothing_heavy() -> None:
    code = (
        "import sys\n"
        "from elastic_train.data.input_checks import check_tokenizer\n"
        "from elastic_train.data.sources import check_dataset\n"
        "check_dataset('stdlib', ''); check_tokenizer('')\n"
        f"print([name for name in {HEAVY!r} if name in sys.modules])\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert done.stdout.strip() == "[]"


def test_the_built_in_dataset_names_match_torchtitans() -> None:
    from elastic_train import titan_fixes  # noqa: F401  # isort: skip
    from torchtitan.hf_datasets.text_datasets import DATASETS

    assert TITAN_DATASETS.keys() == DATASETS.keys()
    assert all(not path or DATASETS[name].path == path for name, path in TITAN_DATASETS.items())


@pytest.mark.parametrize("name", ["stdlib", "c4", "c4_validation", "org/name"])
def test_datasets_without_local_files_pass_the_check(name: str) -> None:
    check_dataset(name, "")


def test_names_of_torchtitan_take_another_path(tmp_path: Path) -> None:
    assert find_source("C4_Test", str(tmp_path)) == Source(kind="torchtitan", name="c4_test", path=str(tmp_path))
    assert find_source("c4", "org/copy-of-c4").path == "org/copy-of-c4"


@pytest.mark.parametrize(
    ("dataset", "dataset_path", "complaint"),
    [
        ("c4_test", "", "set training.dataset_path"),
        ("c4", "/nowhere/c4", '"/nowhere/c4", which does not exist'),
        ("stdlib", "some/where", "write the path into training.dataset"),
        ("", "", "use stdlib, c4"),
        ("stdlb", "", 'did you mean "stdlib"'),
        ("./nowhere", "", "does not exist"),
        ("data/train.jsonl", "", "does not exist"),
        ("a/b/c", "", "does not exist"),
        ("data/train.bin", "", "does not exist"),
        ("s3://bucket/data/*", "", "set it to the folder, and dataset_files to the pattern"),
        ("ftp://host/data", "", "only s3:// and gs:// are supported: mount"),
        ("s3://key:secret@bucket/data", "", '"s3://...@bucket/data" has credentials'),
        ("c4", "gs://bucket/c4?token=secret", 'dataset_path "gs://bucket/c4?..." has credentials'),
        ("hf://datasets/org/name", "", 'its name on the hub, like "org/name"'),
    ],
)
def test_unknown_names_and_missing_paths_are_refused_with_a_remedy(
    dataset: str, dataset_path: str, complaint: str
) -> None:
    assert complaint in problem_of(dataset, dataset_path)


def test_a_folder_is_read_in_order_without_hidden_and_foreign_files(tmp_path: Path) -> None:
    for name in ["b/2.md", "a.txt", "b/1.py", "README.md", ".git/x.txt", "_old/x.txt", "picture.png"]:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("text")

    source = find_source(str(tmp_path), "")

    assert source.kind == "text"
    assert [file.name for file in source.files] == ["a.txt", "b/1.py", "b/2.md"]
    assert source.left_out == "1 file of another format (picture.png)"
    check_dataset(str(tmp_path), "")


def test_a_folder_without_documents_is_refused(tmp_path: Path) -> None:
    assert "folder without documents" in problem_of(str(tmp_path))


def test_a_folder_with_two_formats_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("some text")
    (tmp_path / "b.jsonl").write_text('{"text": "a"}')

    assert "holds text, json files" in problem_of(str(tmp_path))


@pytest.mark.parametrize(("name", "content"), [("a.xlsx", b"PK\3\4\x14\0"), ("a.pdf", b"%PDF-1.4\n"), ("a", b"a\0")])
def test_a_binary_file_is_refused(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)

    assert "is binary, and has no suffix that is read: save it as UTF-8 text" in problem_of(str(tmp_path / name))


@pytest.mark.parametrize(("name", "encoding"), [("GPL-3", "utf-8"), ("perlfaq.pod", "utf-16")])
def test_a_named_file_of_another_suffix_is_text(tmp_path: Path, name: str, encoding: str) -> None:
    (tmp_path / name).write_text("grün", encoding=encoding)

    assert first_texts(find_source(str(tmp_path / name), ""), tmp_path / name, 2) == ["grün"]


def test_a_pipe_is_not_opened(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")

    assert "is no regular file" in problem_of(str(tmp_path / "pipe"))


def test_a_folder_of_empty_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.txt").touch()

    assert "holds nothing" in problem_of(str(tmp_path))


def test_only_the_first_json_record_is_checked(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"content": "a"}\n')
    assert 'line 1: no "text" field' in problem_of(str(path))

    path.write_text(json.dumps([{"content": "a"}]))
    assert 'record 1: no "text" field' in problem_of(str(path))

    path.write_text('{"text": "a"}\n{oops\n')
    check_dataset(str(path), "")


def test_a_parquet_file_needs_a_column_of_texts(tmp_path: Path) -> None:
    check_dataset(str(write_parquet(tmp_path / "good.parquet", {"text": ["a"], "id": [1]})), "")

    other = write_parquet(tmp_path / "other.parquet", {"content": ["a"], "id": [1]})
    assert 'no "text" column but content, id' in problem_of(str(other))
    number = write_parquet(tmp_path / "number.parquet", {"text": [1]})
    assert "is not a string but int64" in problem_of(str(number))
    empty = write_parquet(tmp_path / "empty.parquet", {"text": pa.array([], pa.string())})
    assert "holds nothing" in problem_of(str(empty))
    broken = tmp_path / "broken.parquet"
    broken.write_bytes(b"PAR1 but not really")
    assert "cannot be read as Parquet" in problem_of(str(broken))
