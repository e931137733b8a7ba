"""A folder gives one split of one subset in one format, and names every other file."""

import json
from pathlib import Path

import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.data.selection import Selection
from elastic_train.data.sources import Source, find_source
from tests.unit.data.test_data_folders import make


def found(folder: Path, **selected: str) -> Source:
    return find_source(str(folder), "", Selection(**selected))


def names(folder: Path, **selected: str) -> list[str]:
    return [file.name for file in found(folder, **selected).files]


@pytest.mark.parametrize(
    ("train", "validation", "test"),
    [
        tuple(f"data/{split}-00000-of-00001.parquet" for split in ("train", "validation", "test")),
        ("data/train/test-results.jsonl", "data/val/a.jsonl", "data/test/a.jsonl"),
        ("en/c4-train.00000-of-01024.json.gz", "en/c4-validation.00000-of-00008.json.gz", "en/c4-test.json.gz"),
        ("wiki.train.txt", "wiki.valid.txt", "wiki.test.txt"),
        ("training_data/latest.csv", "training_data/Dev.csv", "training_data/test1.csv"),
        ("corpus.jsonl", "validation.jsonl", "eval.jsonl"),
    ],
)
def test_held_out_files_are_not_trained_on(tmp_path: Path, train: str, validation: str, test: str) -> None:
    make(tmp_path, train, validation, test)

    assert names(tmp_path) == [train]
    assert found(tmp_path).left_out == (
        f"1 file of the split test ({test}); 1 file of the split validation ({validation})"
    )
    assert names(tmp_path, section="validation") == names(tmp_path, split="valid") == [validation]
    assert names(tmp_path, split="test") == [test]
    assert len(names(tmp_path, split="all")) == 3


def test_splits_of_other_names(tmp_path: Path) -> None:
    train, other = (f"{split}-00000-of-00001.parquet" for split in ("train", "unsupervised"))
    make(tmp_path, train, other, "train_sft.parquet")

    assert names(tmp_path) == [train, "train_sft.parquet"]
    assert names(tmp_path, split="unsupervised") == [other]
    assert names(tmp_path, split="train_sft") == ["train_sft.parquet"]


def test_source_code_has_no_splits(tmp_path: Path) -> None:
    assert names(make(tmp_path, "train.py", "tests/test_a.py")) == ["train.py", "tests/test_a.py"]


def test_subsets_by_folder_and_by_card(tmp_path: Path) -> None:
    make(tmp_path, "de/a.jsonl", "en/a.jsonl", "en/b.jsonl")
    assert len(names(tmp_path)) == 3
    assert names(tmp_path, subset="de") == ["de/a.jsonl"]

    splits = [{"split": "train", "path": "en/a*"}, {"split": "test", "path": ["en/b*"]}]
    configs = [{"config_name": "german", "data_files": "de/*"}, {"config_name": "english", "data_files": splits}]
    (tmp_path / "README.md").write_text(f"---\nconfigs: {json.dumps(configs)}\n---\n")
    assert names(tmp_path, subset="english") == ["en/a.jsonl"]
    with pytest.raises(EnvironmentProblem, match=r"subsets german, english: set training\.dataset_subset"):
        names(tmp_path)

    (tmp_path / "de" / "a.jsonl").unlink()
    assert names(tmp_path) == ["en/a.jsonl"]


def test_metadata_is_no_second_kind(tmp_path: Path) -> None:
    source = found(make(tmp_path, "a.txt", "metadata.json"))

    assert (source.kind, source.left_out) == ("text", "1 file of metadata (metadata.json)")


@pytest.mark.parametrize(
    ("files", "selected", "complaint"),
    [
        (["a.txt", "large.pdf"], {}, r'5 B that can be read, and 9 B in 1 file .*large\.pdf.*_files .* "\*\.txt"'),
        (["a.txt", "b.json.gz"], {}, r'holds text, json files: set training\.dataset_files .* "\*\.json\.gz"'),
        (["a.txt"], {"files": "*.md"}, r"no file that matches .* it has a\.txt"),
        (["train.txt"], {"split": "test"}, 'no split "test" but train'),
        (["test.txt", "dev.txt"], {}, "has the splits test, validation"),
        (["data/en/a.txt"], {"subset": "de"}, 'no subset "de" but en'),
        (["a.txt"], {"column": "body"}, "which is plain text"),
    ],
)
def test_a_doubtful_choice_is_refused(
    tmp_path: Path, files: list[str], selected: dict[str, str], complaint: str
) -> None:
    with pytest.raises(EnvironmentProblem, match=complaint):
        found(make(tmp_path, *files), **selected)


def test_a_pattern_settles_it(tmp_path: Path) -> None:
    make(tmp_path, "a.txt", "b/c.txt", "d.jsonl", "a very large file.pdf")

    assert names(tmp_path, files="*.txt") == names(tmp_path, files="**/*.txt") == ["a.txt", "b/c.txt"]
