"""The stored form of earlier releases is the same for every file; anything else is refused with its place and cause."""

import contextlib
import csv
import datetime
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.json
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.conversations import messages_of, stored_form
from elastic_train.data.host_cache.conversion_worker import ConversionPart, convert
from elastic_train.data.selection import Selection
from elastic_train.data.sources import find_source
from tests.support.mutations import fuzz, values

CALL = {"type": "function", "function": {"name": "look", "arguments": {"zone": "b", "area": 1}}}
PLAIN = [{"content": 'grün, "so"', "role": "user"}, {"role": "assistant", "content": "two\nlines"}]
TOOLS = [{"role": "assistant", "content": None, "tool_calls": [CALL]}, {"name": "look", "role": "tool", "content": ""}]
STORED = [
    r'[{"role":"user","content":"grün, \"so\""},{"role":"assistant","content":"two\nlines"}]',
    '[{"role":"assistant","content":"","tool_calls":[{"type":"function","function":{"name":"look","arguments":'
    '{"zone":"b","area":1}}}]},{"role":"tool","content":"","name":"look"}]',
]
FORMATS = ["a.jsonl", "a.json", "a.csv", "a.parquet", "a.arrow"]


def table_of(records: list[dict[str, Any]]) -> pa.Table:
    """Older releases of pyarrow sort the fields of Python's objects, but not those of JSON."""
    return pyarrow.json.read_json(pa.BufferReader("\n".join(map(json.dumps, records)).encode()))


def write(path: Path, rows: list[Any], column: str = "messages") -> Path:
    records = [{"id": 1, column: row} for row in rows]
    if path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
    elif path.suffix == ".json":
        path.write_text(json.dumps(records, indent=1))
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([("id", column), *((1, json.dumps(row) if row else "") for row in rows)])
    elif path.suffix == ".parquet":
        pq.write_table(table_of(records), path)
    else:
        table = table_of(records)
        with pa.ipc.new_stream(path, table.schema) as stream:
            stream.write_table(table)
    return path


def converted(path: Path, column: str = "text", **lines: int) -> list[str]:
    source, target = find_source(str(path), "", Selection(column=column)), path.with_name("converted")
    convert(
        replace(source, as_earlier_release=True), ConversionPart(first=0, paths=(str(path),), size=0, **lines), target
    )
    return pa.ipc.open_stream(target.read_bytes()).read_all()["text"].to_pylist()


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_gives_the_same_text(tmp_path: Path, name: str) -> None:
    rows = [None, [], PLAIN, TOOLS]

    assert converted(write(tmp_path / name, rows)) == STORED
    assert converted(write(tmp_path / name, rows, "dialogue"), "dialogue") == STORED


def test_ranges_of_lines_together_give_all_conversations(tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [PLAIN, TOOLS])
    border = path.read_bytes().index(b"\n") + 1

    assert converted(path, stop=border) + converted(path, start=border, lines_before=1) == STORED


@pytest.mark.parametrize(
    ("record", "column", "read", "is_chat"),
    [
        ({"text": "a", "messages": PLAIN}, "text", "text", False),
        ({"text": "a", "messages": PLAIN}, "messages", "messages", True),
        ({"messages": json.dumps(PLAIN)}, "text", "messages", True),
        ({"messages": "hello"}, "text", "text", False),
        ({"messages": "hello"}, "messages", "messages", False),
        ({"text": json.dumps(PLAIN)}, "text", "text", False),
        ({"ids": [1, 2]}, "ids", "ids", False),
    ],
)
def test_the_first_record_decides_the_column_and_whether_it_holds_conversations(
    tmp_path: Path, record: dict[str, Any], column: str, read: str, is_chat: bool
) -> None:
    (tmp_path / "0 empty.jsonl").write_text("\n")
    (tmp_path / "a.jsonl").write_text(json.dumps(record))

    source = find_source(str(tmp_path), "", Selection(column=column))

    assert (source.selection.column, source.is_chat) == (read, is_chat)


def test_a_broken_line_does_not_hide_the_conversations_in_strings_before_it(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(json.dumps({"messages": json.dumps(PLAIN)}) + "\n{broken\n")

    source = find_source(str(tmp_path), "", Selection())

    assert (source.selection.column, source.is_chat) == ("messages", True)


@pytest.mark.parametrize(
    ("name", "record"),
    [("a.jsonl", "line 2"), ("a.json", "record 2"), ("a.parquet", "record 2"), ("a.arrow", "record 2")],
)
def test_a_fault_names_file_and_record(tmp_path: Path, name: str, record: str) -> None:
    with pytest.raises(EnvironmentProblem, match=f'{name}, {record}: message 2 has no "role"'):
        converted(write(tmp_path / name, [PLAIN, [PLAIN[0], {"content": "b"}]]))


@pytest.mark.parametrize(
    "value",
    [
        [{"from": "human", "value": PLAIN[0]["content"]}, {"from": "gpt", "value": "two\nlines", "weight": None}],
        [PLAIN[0], {"role": "assistant", "content": [{"type": "text", "text": part} for part in ("two", "\nlines")]}],
        [{**message, "role": f" {message['role'].title()}"} for message in PLAIN],
        [json.dumps(message) for message in PLAIN],
        [list(message.items()) for message in PLAIN],
        [PLAIN[0], {"role": b"assistant", "content": b"two\nlines"}],
    ],
    ids=["ShareGPT", "parts", "roles as typed", "messages as JSON", "maps", "bytes"],
)
def test_other_spellings_of_messages_give_the_same_stored_form(value: Any) -> None:
    assert stored_form(value) == STORED[0]


def test_a_date_of_a_table_becomes_text() -> None:
    assert '"sent":"2024-01-02"' in stored_form([{**PLAIN[0], "sent": datetime.date(2024, 1, 2)}])


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (None, "not a list but null"),
        (PLAIN[0], "not a list but dict"),
        ([], "no messages"),
        (["hello"], "message 1 is not an object but str"),
        ([{"role": "user", "text": "a"}], 'message 1 has no "content"'),
        ([{"role": "user", "content": 4}], "not text but int"),
        ([{"role": "user", "content": [{"type": "image"}]}], "a part that is not text"),
        ("[" * 100_000, "nested too deeply"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_malformed_conversation_is_refused_with_the_cause(value: Any, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        messages_of(value)


FIELDS = st.dictionaries(st.sampled_from(["role", "content", "from", "value", "tool_calls"]), values | st.just("a"))


@fuzz(200)
@given(value=values | st.lists(FIELDS | st.sampled_from(PLAIN + TOOLS), max_size=3))
def test_fuzz_any_value_gives_a_stable_text_or_a_cause(value: Any) -> None:
    messages = []
    with contextlib.suppress(ValueError):
        messages = messages_of(value)

    if messages:
        stored = stored_form(value)
        assert stored_form(stored) == stored == json.dumps(messages, ensure_ascii=False, separators=(",", ":"))
        assert all(isinstance(message["role"], str) and isinstance(message["content"], str) for message in messages)


MESSAGES = st.fixed_dictionaries(
    {"role": st.sampled_from(["user", "assistant"]), "content": st.text(max_size=5)},
    optional={"name": st.text(max_size=2), "weight": st.integers(0, 1), "tool_calls": st.just([CALL])},
)


@fuzz(50)
@given(rows=st.lists(st.lists(MESSAGES, min_size=1, max_size=3), min_size=1, max_size=3))
def test_fuzz_a_table_changes_no_conversation(rows: list[list[dict[str, Any]]]) -> None:
    stored = [stored_form(row) for row in table_of([{"row": row} for row in rows])["row"].to_pylist()]

    assert stored == [stored_form(row) for row in rows]
    assert [json.loads(text) for text in stored] == rows
