import json
import re
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.records import RecordReader
from elastic_train.data.files.text_json_and_csv import cut, read_text
from elastic_train.data.selection import Selection

LINES = st.lists(st.text(alphabet="ab \n", max_size=12), max_size=20)


def read_json(path):
    return RecordReader("json", Selection()).documents(path)


@given(lines=LINES, limit=st.integers(1, 15))
def test_cut_loses_nothing_and_keeps_the_limit(lines: list[str], limit: int) -> None:
    documents = list(cut(lines, limit))

    assert "".join(documents) == "".join(lines)
    assert all(0 < len(document) <= limit for document in documents)


def test_cut_prefers_the_end_of_a_line() -> None:
    assert list(cut(["aaa\n", "bb\n", "cccc\n"], limit=7)) == ["aaa\nbb\n", "cccc\n"]


def test_text_file_is_one_document_until_it_is_long(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_text("first\nsecond\n")

    assert list(read_text(path)) == [(1, "first\nsecond\n")]
    assert list(read_text(path, limit=7)) == [(1, "first\n"), (2, "second\n")]


@given(lines=LINES, limit=st.integers(1, 15))
def test_long_lines_are_cut_as_if_they_were_read_at_once(lines: list[str], limit: int) -> None:
    text = "".join(line * 40 for line in lines)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "a.txt")
        path.write_text(text)

        assert [document for _, document in read_text(path, limit)] == list(cut(text.splitlines(keepends=True), limit))


@pytest.mark.parametrize("layout", ["lines", "array"])
def test_json_gives_the_texts_and_ignores_other_fields(tmp_path: Path, layout: str) -> None:
    records = [{"text": "one", "meta": {"a": 1}}, {"text": None}, {"id": 7, "text": "[two"}]
    path = tmp_path / "a.json"
    path.write_text(
        json.dumps(records, indent=2) if layout == "array" else "\n\n".join(map(json.dumps, records)) + "\n"
    )

    numbers = (1, 2, 3) if layout == "array" else (1, 3, 5)
    assert list(read_json(path)) == list(zip(numbers, ["one", "", "[two"], strict=True))


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_json_lines_may_end_as_on_any_system(tmp_path: Path, ending: str) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(ending.join(['{"text": "one"}', "", '{"text": "two"}']).encode())

    assert [text for _, text in read_json(path)] == ["one", "two"]


@given(texts=st.lists(st.text(max_size=60), max_size=8), indent=st.sampled_from([None, 1]))
def test_array_is_read_a_little_at_a_time(texts: list[str], indent: int | None) -> None:
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr("elastic_train.data.files.text_json_and_csv._ARRAY_CHARS", 5)
        path = Path(folder, "a.json")
        path.write_text(
            json.dumps([{"text": text, "n": [1.5, True]} for text in texts], indent=indent), encoding="utf-8"
        )

        assert list(read_json(path)) == list(enumerate(texts, start=1))


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        ('[{"text": "a"}, {"text": "b"', "record 2: not JSON"),
        ('[{"text": "a"}', "record 1: not JSON (neither a comma nor"),
        ('[{"text": "a"} {"text": "b"}]', "record 1: not JSON (neither a comma nor"),
        ('[{"text": "a"},]', "record 2: not JSON"),
        ('[{"text": "a"}]\n{"text": "b"}', "there is more after the array"),
        ('[{"text": "a"}, 7]', 'record 2: no "text" field'),
    ],
)
def test_bad_array_is_named_with_its_record(tmp_path: Path, content: str, complaint: str) -> None:
    path = tmp_path / "a.json"
    path.write_text(content)

    with pytest.raises(EnvironmentProblem, match=re.escape(complaint)):
        list(read_json(path))


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("{oops", "line 2: not JSON"),
        ('["text"]', 'line 2: no "text" field'),
        ('{"txt": "a"}', 'line 2: no "text" field'),
        ('{"text": 3}', 'line 2: "text" is not a string but int'),
    ],
)
def test_bad_json_record_is_named_with_its_line(tmp_path: Path, line: str, complaint: str) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text(f'{{"text": "fine"}}\n{line}\n')

    records = read_json(path)
    assert next(records) == (1, "fine")
    with pytest.raises(EnvironmentProblem, match=complaint):
        next(records)


@pytest.mark.parametrize("read", [read_text, read_json])
def test_file_in_another_encoding_is_named(tmp_path: Path, read) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes('{"text": "gr\xfcn"}'.encode("latin-1"))

    with pytest.raises(EnvironmentProblem, match=r"a\.txt(, line 1)? is not UTF-8"):
        list(read(path))
