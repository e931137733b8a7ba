"""Finds and reads the conversations in JSON, CSV, Parquet and Arrow files.

Each becomes one JSON text that is the same whatever format it came from. A hash of that text decides what is held out,
so the form must not change.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Literal, NamedTuple

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.formats import TABLES
from elastic_train.data.files.text_json_and_csv import Cell, Record, json_cells, read_csv
from elastic_train.data.selection import TEXT_COLUMN, Selection
from elastic_train.storage.store_path import Location

CHAT_COLUMN = "messages"

_FORM = 'write a list of objects with "role" and "content"'
ROLES = frozenset({"system", "developer", "user", "assistant", "tool"})
_ROLES = {role: role for role in ROLES}
_ROLES |= {"human": "user", "gpt": "assistant", "observation": "tool"}
"""With ShareGPT's names. An answer under another spelling would silently not count in the loss."""
_BEGINS = re.compile(r"""\s*\[\s*\{.*?["'](?:role|from)["']\s*:""", re.DOTALL)
"""Also matches what Python prints for such a list, so that its refusal names the cause."""

_ROWS = 256
"""Of a table, at a time."""
_PEEKED_RECORDS = 16
_NOTHING: tuple[object, ...] = (None, "", [], "[]")


class Column(NamedTuple):
    """What the first records of a dataset have in the selected column."""

    form: Literal["unreadable", "text", "lists", "strings"]
    """The last two are conversations: lists of messages, or the JSON of such lists."""
    fault: str = ""
    """Of strings that only look like conversations: why the first is none. Empty if any of them is one."""


def messages_of(value: Any) -> list[dict[str, Any]]:
    """Return the messages of a conversation: a list of them, or the JSON of one.

    A message begins with ``role`` and ``content``, which is a text. Its other fields follow by name. Within them the
    order of keys stays, as chat templates print it. Fields that are null are dropped at any depth, because a table
    gives each object the fields of all others.

    Raises:
        ValueError: it is no conversation; the message says why, and what to do.
    """
    try:
        messages = _parsed(value) if isinstance(value, str) else value
        if not isinstance(messages, list):
            raise ValueError(f"the conversation is not a list but {_type_of(messages)}: {_FORM}")
        if not messages:
            raise ValueError("the conversation has no messages: remove it")
        return [_message(message, f"message {number}") for number, message in enumerate(messages, start=1)]
    except RecursionError as error:
        raise ValueError("the conversation is nested too deeply: remove it") from error


def stored_form(value: Any) -> str:
    """Return the JSON of ``messages_of``. A string that is no conversation stays as it is, and trains as plain text."""
    try:
        return json.dumps(messages_of(value), ensure_ascii=False, separators=(",", ":"))
    except ValueError:
        if isinstance(value, str):
            return value
        raise


def _parsed(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        reason = re.sub("( starting)? at$", "", getattr(error, "msg", "a number is too long"))
        raise ValueError(f"the conversation is a text, but not JSON ({reason}): write it with json.dumps") from error


def _message(value: Any, name: str) -> dict[str, Any]:
    # datasets stores messages with fields of varying types as JSON.
    fields = _plain(_parsed(value) if isinstance(value, str) and value.startswith("{") else value)
    if not isinstance(fields, dict):
        raise ValueError(f"{name} is not an object but {_type_of(fields)}: {_FORM}")
    if "role" not in fields and isinstance(fields.get("from"), str):
        fields["role"] = fields.pop("from")
        if "value" in fields:
            fields["content"] = fields.pop("value")
    role = fields.pop("role", None)
    if not isinstance(role, str) or not role:
        raise ValueError(f'{name} has no "role": give it one, such as "user" or "assistant"')
    role = _ROLES.get(role.strip().lower(), role)
    # A call of a tool needs no words, and most templates fail on a message without any content.
    content = fields.pop("content", "" if fields.get("tool_calls") else None)
    if content is None:
        raise ValueError(f'{name} has no "content": put its text there')
    return {"role": role, "content": _text(content, name), **dict(sorted(fields.items()))}


def _text(content: Any, name: str) -> str:
    """Return a content as one text. OpenAI's format may divide it into parts."""
    if isinstance(content, str):
        return content
    if not isinstance(content, list):
        raise ValueError(f'the "content" of {name} is not text but {_type_of(content)}: write it as a string')
    texts = [part.get("text") if isinstance(part, dict) else part for part in content]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError(f'the "content" of {name} has a part that is not text, such as an image: remove that part')
    return "".join(map(str, texts))


def _plain(value: Any) -> Any:
    """Return a value in JSON's types, without fields that are null."""
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, dict):
        return {str(key): _plain(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        # pyarrow returns a map as a list of pairs.
        is_map = bool(value) and isinstance(value[0], tuple)
        return _plain(dict(value)) if is_map else [_plain(item) for item in value]
    # Tables also have bytes, dates and decimals.
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _type_of(value: Any) -> str:
    return "null" if value is None else type(value).__name__


def peek_column(paths: Sequence[Location], kind: str, selection: Selection) -> Column:
    """Return what the selected column holds, by its first records."""
    cells = (cell for path in paths for cell in islice(_cells(path, kind, selection), _PEEKED_RECORDS))
    values = (value for _, _, value in cells if value not in _NOTHING)
    try:
        first = next(values, None)
        if isinstance(first, list) and (selection.column == CHAT_COLUMN or any(isinstance(one, dict) for one in first)):
            return Column("lists")
        # A string in the column "text" is a text, whatever it quotes.
        if not isinstance(first, str) or selection.column == TEXT_COLUMN:
            return Column("text")
        peeked: list[Any] = [first]
        with suppress(EnvironmentProblem, OSError):
            peeked += islice(values, _PEEKED_RECORDS - 1)
        # The majority decides. One bad record must not turn conversations into text, on which the loss has no mask.
        # And prose may quote a conversation.
        if 2 * sum(map(_looks_like_conversation, peeked)) <= len(peeked):
            return Column("text")
        return Column("strings", fault_of(first) if all(map(fault_of, chain(peeked, values))) else "")
    except (EnvironmentProblem, OSError):
        # Reading the records reports the cause.
        return Column("unreadable")


def _looks_like_conversation(value: Any) -> bool:
    return (isinstance(value, str) and bool(_BEGINS.match(value))) or not fault_of(value)


def fault_of(value: Any) -> str:
    """Return why a value is no conversation; empty if it is one."""
    try:
        messages_of(value)
    except ValueError as error:
        return str(error)
    return ""


def read_conversations(path: Location, kind: str, selection: Selection) -> Iterator[Record]:
    """Yield the conversations of a file in their stored form. Raises as ``conversations_in`` does."""
    return conversations_in(path, _cells(path, kind, selection))


def conversations_in(path: Location, cells: Iterable[Cell]) -> Iterator[Record]:
    """Yield the conversations in some records of a file. Records without messages are skipped.

    Raises:
        EnvironmentProblem: ``stored_form`` refuses a record; the message names it.
    """
    for unit, number, value in cells:
        if value not in _NOTHING:
            try:
                yield number, stored_form(value)
            except ValueError as error:
                raise EnvironmentProblem(f"{path}, {unit} {number}: {error}") from error


def _cells(path: Location, kind: str, selection: Selection) -> Iterator[Cell]:
    if kind in TABLES:
        # The import takes a quarter of a second, so do it only for tables.
        from elastic_train.data.files.parquet_and_arrow import table_values

        values = table_values(path, kind, selection, _ROWS)
        return (("record", number, value) for number, value in enumerate(values, start=1))
    if kind == "csv":
        return (("line", number, text) for number, text in read_csv(path, selection))
    return json_cells(path, selection)
