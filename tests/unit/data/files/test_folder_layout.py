"""A folder gives one split of one subset in one format, and names every other file."""

import json
from pathlib import Path

import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.data.selection import Selection
from elastic_train.data.sources import Source, check_source, find_source, listed_files
from tests.support.data_files import write_named_files
from tests.support.token_files import write_datatrove, write_flat, write_megatron, write_numpy


def source_in(folder: Path, **selected: str) -> Source:
    return find_source(str(folder), "", Selection(**selected))


def names(folder: Path, **selected: str) -> list[str]:
    return [file.name for file in source_in(folder, **selected).files]


@pytest.mark.parametrize(
    ("train", "validation", "test"),
    [
        tuple(f"data/{split}-00000-of-00001.parquet" for split in ("train", "validation", "test")),
        ("data/train/test-results.jsonl", "data/val/a.jsonl", "data/test/a.jsonl"),
        ("en/c4-train.00000-of-01024.json.gz", "en/c4-validation.00000-of-00008.json.gz", "en/c4-test.json.gz"),
        ("wiki.train.txt", "wiki.valid.txt", "wiki.test.txt"),
        ("training_data/latest.csv", "training_data/Dev.csv", "training_data/test1.csv"),
        ("corpus.jsonl", "validation.jsonl", "eval.jsonl"),
        ("corpus.txt", "ptb.valid.txt", "test-00000-of-00002.txt"),
        ("TinyStories-train.txt", "TinyStories-valid.txt", "TinyStories-Test.txt.gz"),
        ("pubmed_training.txt", "pubmed_dev.txt", "pubmed_testing.txt"),
        ("news_train/a.txt", "news_val/a.txt", "test_data/a.txt"),
        ("corpus.jsonl", "corpus_val.jsonl", "news_test_01.jsonl"),
        ("train_sft.parquet", "validation_matched.parquet", "test_gen.parquet"),
        ("fineweb_train_000001.bin", "fineweb_val_000000.bin", "test.bin"),
    ],
)
def test_held_out_files_are_not_trained_on(tmp_path: Path, train: str, validation: str, test: str) -> None:
    write_named_files(tmp_path, train, validation, test)

    assert names(tmp_path) == [train]
    assert source_in(tmp_path).left_out == (
        f"1 file of the split test ({test}); 1 file of the split validation ({validation}); "
        'training.dataset_split = "all" reads every split'
    )
    assert names(tmp_path, section="validation") == names(tmp_path, split="valid") == [validation]
    assert names(tmp_path, split="test") == [test]
    assert len(names(tmp_path, split="all")) == 3


@pytest.mark.parametrize("suffix", [".txt", ".csv", ".jsonl.gz"])
def test_a_split_word_inside_a_title_excludes_no_file(tmp_path: Path, suffix: str) -> None:
    stems = ["intro", "dev-guide", "blood-test-results", "Test-Tutorial", "Test2-Transition", "performance-evaluation"]
    write_named_files(tmp_path, *(stem + suffix for stem in [*stems, "staff-training", "dev-notes/a"]))

    assert source_in(tmp_path).left_out == ""


def test_texts_with_a_split_word_in_their_name_are_trained_on(tmp_path: Path) -> None:
    ordinary = ["blood-test.txt", "dev-guide.txt", "train.txt", "training-guide.txt"]
    write_named_files(tmp_path, *ordinary, "test.txt")

    assert names(tmp_path) == ordinary
    assert names(tmp_path, section="validation") == ["test.txt"]


def test_files_that_are_not_chosen_can_still_be_found(tmp_path: Path) -> None:
    source = source_in(write_named_files(tmp_path, "blood-test.txt", "test.txt"))

    assert [file.name for file in source.files] == ["blood-test.txt"]
    assert list(listed_files(source)) == ["blood-test.txt", "test.txt"]
    assert list(listed_files(source_in(tmp_path / "test.txt"))) == [""]


def test_splits_with_unusual_names_can_be_selected(tmp_path: Path) -> None:
    train, other = (f"{split}-00000-of-00001.parquet" for split in ("train", "unsupervised"))
    write_named_files(tmp_path, train, other, "train_sft.parquet")

    assert names(tmp_path) == [train, "train_sft.parquet"]
    assert names(tmp_path, split="unsupervised") == [other]
    assert names(tmp_path, split="train_sft") == ["train_sft.parquet"]


def test_source_code_has_no_splits(tmp_path: Path) -> None:
    assert names(write_named_files(tmp_path, "train.py", "tests/test_a.py")) == ["train.py", "tests/test_a.py"]


def test_subsets_are_selected_by_folder_or_by_dataset_card(tmp_path: Path) -> None:
    write_named_files(tmp_path, "de/a.jsonl", "en/a.jsonl", "en/b.jsonl")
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


def test_a_metadata_file_does_not_count_as_a_second_format(tmp_path: Path) -> None:
    source = source_in(write_named_files(tmp_path, "a.txt", "metadata.json"))

    assert (source.kind, source.left_out) == ("text", "1 file of metadata (metadata.json)")


@pytest.mark.parametrize(
    ("files", "selected", "complaint"),
    [
        (["a.txt", "large.pdf"], {}, r'5 B that can be read, and 9 B in 1 file .*large\.pdf.*_files .* "\*\.txt"'),
        (["a.txt", "b.json.gz"], {}, r'holds text, json files: set training\.dataset_files .* "\*\.json\.gz"'),
        (["GPL-3", "a.pod"], {}, r'without documents .*GPL-3.* set training\.dataset_files = "\*" to read those as'),
        (["a.txt", "large.pod"], {}, r'or to "\*" to read those as plain text too'),
        (["a.bin"], {"column": "body"}, "which is token ids"),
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
        source_in(write_named_files(tmp_path, *files), **selected)


def test_a_pattern_chooses_among_several_formats(tmp_path: Path) -> None:
    write_named_files(tmp_path, "a.txt", "b/c.txt", "d.jsonl", "a very large file.pdf")

    assert names(tmp_path, files="*.txt") == names(tmp_path, files="**/*.txt") == ["a.txt", "b/c.txt"]


def test_a_pattern_names_text_of_any_suffix(tmp_path: Path) -> None:
    write_named_files(tmp_path, "GPL-3", "a.pod", "b.txt", "metadata.json", "wiki.test.raw", "wiki.train.raw")
    (tmp_path / "c.png").write_bytes(b"\x89PNG\0" * 100)

    assert (source_in(tmp_path, files="*.pod").kind, names(tmp_path, files="*.pod")) == ("text", ["a.pod"])
    assert names(tmp_path, files="*") == ["GPL-3", "a.pod", "b.txt", "wiki.train.raw"]
    assert names(tmp_path, files="*.raw", section="validation") == ["wiki.test.raw"]
    assert "1 file of another format (c.png)" in source_in(tmp_path, files="*").left_out
    with pytest.raises(EnvironmentProblem, match=r"matches only files that are binary .*c\.png"):
        names(tmp_path, files="*.png")


def test_a_pattern_over_records_names_no_text(tmp_path: Path) -> None:
    assert names(write_named_files(tmp_path, "en/a.jsonl", "en/a long list.sha256"), files="en/*") == ["en/a.jsonl"]


@pytest.mark.parametrize(
    ("sizes", "files", "read"),
    [
        ({"train.bin": 900, "val.bin": 99, "prepare.py": 9, "meta.pkl": 9}, "", ["train.bin"]),
        ({"a.ds": 900, "a.ds.index": 9, "a.ds.metadata": 9, "metadata.json": 9, "log": 9}, "*", ["a.ds"]),
        ({"a.npy": 900, "a.csv.gz": 9}, "*", ["a.npy"]),
        ({"a.txt": 900, "a.bin": 99}, "*.bin", ["a.bin"]),
        ({"a.txt": 900, "model.bin": 99, "b.npy": 99}, "", ["a.txt"]),
        ({"a.txt": 9, "test_embeddings.npy": 900}, "", ["a.txt"]),
        ({"a.txt": 9, "model.bin": 900}, "*", ["a.txt"]),
        ({"a.pod": 900, "model.bin": 99}, "*", ["a.pod"]),
    ],
)
def test_sizes_and_pattern_choose_between_token_files_and_text(
    tmp_path: Path, sizes: dict[str, int], files: str, read: list[str]
) -> None:
    for name, size in sizes.items():
        (tmp_path / name).write_bytes((b"\0" if name.endswith((".bin", ".npy", ".ds")) else b"a") * size)

    source = source_in(tmp_path, files=files)

    assert [file.name for file in source.files] == read
    assert source.kind == ("text" if read[0].endswith((".txt", ".pod")) else "tokens")
    assert source.is_local


def test_megatrons_pair_is_found_by_any_of_its_names(tmp_path: Path) -> None:
    file = write_megatron(tmp_path / "web_text_document", [[1, 2, 3]])

    for path in (tmp_path, file, file.with_suffix(""), file.with_suffix(".idx")):
        source = source_in(path)
        assert (source.kind, source.paths, source.left_out) == ("tokens", [file], "")
    assert source_in(tmp_path, files="*.bin").left_out == ""


def test_a_broken_link_to_a_token_file_is_an_error(tmp_path: Path) -> None:
    write_megatron(tmp_path / "a", [[1, 2, 3]])
    (tmp_path / "b.bin").symlink_to("gone")

    with pytest.raises(EnvironmentProblem, match=r"b\.bin"):
        check_source(source_in(tmp_path))


def test_token_files_beside_the_text_are_offered(tmp_path: Path) -> None:
    (tmp_path / "input.txt").write_text("Some words. " * 500)
    for split in ("train", "val"):
        write_flat(tmp_path / split, [range(300)])

    assert names(tmp_path) == ["input.txt"]
    assert source_in(tmp_path).left_out.endswith('; training.dataset_files = "*.bin" reads the token files instead')
    assert (source_in(tmp_path, files="*.bin").kind, names(tmp_path, files="*.bin")) == ("tokens", ["train.bin"])
    assert "token files" not in source_in(tmp_path, files="*.txt").left_out


def test_other_arrays_are_not_offered_as_tokens(tmp_path: Path) -> None:
    (tmp_path / "input.txt").write_text("Some words. " * 500)
    write_numpy(tmp_path / "embeddings", [range(30)], "float32")

    assert source_in(tmp_path).left_out == "1 file of another format (embeddings.npy)"


def test_an_index_names_its_missing_token_file(tmp_path: Path) -> None:
    write_megatron(tmp_path / "a", [[1, 2, 3]]).unlink()

    for path, files in ((tmp_path, ""), (tmp_path, "*.bin"), (tmp_path / "a", ""), (tmp_path / "a.idx", "")):
        with pytest.raises(EnvironmentProblem, match=r"a\.bin is missing"):
            source_in(path, files=files)
    write_megatron(tmp_path / "b", [[1, 2, 3]])
    with pytest.raises(EnvironmentProblem, match=r"a\.bin is missing"):
        source_in(tmp_path)
    assert names(tmp_path, files="b*") == ["b.bin"]
    write_datatrove(tmp_path / "c", [[1, 2, 3]]).unlink()
    with pytest.raises(EnvironmentProblem, match=r"c\.ds is missing"):
        source_in(tmp_path, files="c*")


def test_an_index_of_another_program_needs_no_token_file(tmp_path: Path) -> None:
    (tmp_path / "book.idx").write_text("an entry")
    write_megatron(tmp_path / "a", [[1, 2, 3]])

    assert (source_in(tmp_path / "book.idx").kind, names(tmp_path)) == ("text", ["a.bin"])


@pytest.mark.parametrize(("name", "complaint"), [("train.bin", "train.bin has no tokens"), ("train.raw", "train.raw")])
def test_the_refusal_of_a_folder_names_its_only_file(tmp_path: Path, name: str, complaint: str) -> None:
    (tmp_path / name).touch()

    with pytest.raises(EnvironmentProblem, match=complaint):
        check_source(source_in(tmp_path))
