"""Reads TOML as editors save it, within limits. If the text is not TOML, the error names the likely cause."""

from __future__ import annotations

import codecs
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any

from elastic_train.config.errors import ConfigError
from elastic_train.storage.store_path import Location

MAX_BYTES = 1 << 20
MAX_DEPTH = 16
"""Arrays and tables inside each other, and parts of a dotted name."""
MAX_WORD = 100
"""Characters of a number, or of a name without quotes."""

CURLY_QUOTES = "\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb"
NOT_UTF8 = re.compile("[\ud800-\udfff]")
"""Python's stand-ins for bytes of a flag or a file name that are not UTF-8. TOML cannot store them."""

# UTF-32's little-endian mark begins with UTF-16's, so it comes first.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_DOCUMENTS = (b"PK\x03\x04", b"{\\rtf", b"\xd0\xcf\x11\xe0", b"%PDF-")
_INIT = "`elastic-train init` writes one to begin from"
_PYTHON = (
    "this is a Python file, such as a config of torchtitan 0.3: write its settings into a TOML file. "
    f'"Configs of torchtitan 0.3" in docs/configuration.md has the keys, and {_INIT}'
)

# Possessive, and content without a closing quote still matches: the scan is linear for any text.
_STRING_OR_COMMENT = re.compile(
    r'"""(?:\\.|[^"\\]|"(?!""))*+"{0,5}'
    r"|'''(?:[^']|'(?!''))*+'{0,5}"
    r'|"(?:\\.|[^"\\\n])*+"?'
    r"|'[^'\n]*+'?|#[^\n]*+",
    re.DOTALL,
)
_NAME = r'(?:[\w-]++|"++)'
_DOT = r"[ \t]*+\.[ \t]*+"
_DOTTED = rf"{_NAME}(?:{_DOT}{_NAME})*+"
_TABLE = re.compile(rf"\s*+\[\[?\s*+({_DOTTED})\s*+\]")
_KEY = re.compile(rf"\s*+({_DOTTED})\s*+=")
_LONG_WORD = re.compile(rf"[\w-]{{{MAX_WORD + 1}}}")
_LONG_NAME = re.compile(rf"(?:\.[ \t]*+{_NAME}[ \t]*+){{{MAX_DEPTH}}}")
_BRACKET = re.compile(r"[][{}]")
_AT = re.compile(r" \(at line (\d+), column (\d+)\)$")
_WORD = re.compile(r"[^\s,\]#]*")
_BOOLEANS = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}


def boolean(text: str) -> bool | None:
    """Return the boolean that a typed word means, such as True, yes or off; None for any other text."""
    return _BOOLEANS.get(text.strip().lower())


def marked_encoding(head: bytes, default: str) -> str:
    """Return UTF-16 or UTF-32 if a file begins with the byte-order mark of one, else the default."""
    return next((name for mark, name in _MARKS.items() if head.startswith(mark)), default)


def read_toml(path: Location) -> tuple[dict[str, Any], dict[str, int]]:
    """Return the tables of a file, and the line of each name. Raise ConfigError if it is unreadable or not TOML."""
    text = _decoded(path, _content(path))
    try:
        return parse(text), lines_of_keys(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(_not_toml(path, text, str(error))) from None
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def parse(text: str) -> dict[str, Any]:
    """Parse TOML. The limits come first: tomllib recurses into arrays, and is quadratic in the parts of a name.

    Raises:
        ConfigError: the text is beyond a limit.
        TOMLDecodeError: it is not TOML.
    """
    bare, depth = _skeleton(text), 0
    if match := _LONG_WORD.search(bare):
        raise ConfigError(f"{match[0][:20]}... has more than {MAX_WORD} characters: shorten it, or put it in quotes")
    if match := _LONG_NAME.search(bare):
        raise ConfigError(f"the name with {match[0][:20]}... has more than {MAX_DEPTH} parts: write section.key")
    for bracket in _BRACKET.findall(bare):
        depth += 1 if bracket in "[{" else -1
        if depth > MAX_DEPTH:
            raise ConfigError(f"brackets are nested more than {MAX_DEPTH} deep: close those that are left open")
    return tomllib.loads(text)


def lines_of_keys(text: str) -> dict[str, int]:
    """Return the first line number of each key and table, by dotted name.

    tomllib gives no line numbers, and an error that names the line saves a search. This parses only as much TOML as it
    needs. A key that it misses is reported without a line. The tables of an array are numbered: ``a.b[0].key``.
    """
    lines: dict[str, int] = {}
    table, brackets, start, number = "", 0, 0, 1
    last_of_array: dict[str, int] = {}
    for bare in _skeleton(text).split("\n"):
        written = text[start : start + len(bare)]
        if not brackets and (match := _TABLE.match(bare)):
            name = _plain(written[match.start(1) : match.end(1)])
            lines.setdefault(name, number)
            outer, _, inner = name.rpartition(".")
            if bare.lstrip().startswith("[["):
                last_of_array[name] = last_of_array.get(name, -1) + 1
                name = f"{name}[{last_of_array[name]}]"
            elif outer in last_of_array:
                name = f"{outer}[{last_of_array[outer]}].{inner}"
            lines.setdefault(name, number)
            table = f"{name}."
        elif not brackets and (match := _KEY.match(bare)):
            path = table + _plain(written[match.start(1) : match.end(1)])
            while path:
                lines.setdefault(path, number)
                path = path.rpartition(".")[0]
        brackets += bare.count("[") - bare.count("]")
        start += len(bare) + 1
        number += written.count("\n") + 1
    return lines


def _skeleton(text: str) -> str:
    """Return the text at the same length, with each string all quotes and each comment all spaces."""
    return _STRING_OR_COMMENT.sub(lambda match: (" " if match[0][0] == "#" else '"') * len(match[0]), text)


def _plain(dotted: str) -> str:
    return ".".join(part.strip().strip("\"'") for part in dotted[:MAX_WORD].split(".")[:MAX_DEPTH])


def _content(path: Location) -> bytes:
    if path.suffix == ".py":
        raise ConfigError(f"{path}: {_PYTHON}")
    try:
        with path.open("rb") as file:
            content = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"{path}: there is no such file; name a TOML config, or {_INIT}") from None
    except IsADirectoryError:
        inside = next(iter(sorted(Path(str(path)).glob("*.toml"))), None)
        raise ConfigError(
            f"{path}: this is a folder; name a TOML config{f', such as {inside}' if inside else ''}"
        ) from None
    except OSError as error:
        raise ConfigError(f"{path}: it cannot be read: {error.strerror}") from None
    if len(content) > MAX_BYTES:
        raise ConfigError(
            f"{path}: this is larger than {MAX_BYTES >> 20} MiB, the limit of a config; name a TOML config, and data "
            "with --training.dataset"
        )
    if content.startswith(_DOCUMENTS):
        raise ConfigError(f"{path}: this is an archive or a word processor's document; save the config as plain text")
    return content


def _decoded(path: Location, content: bytes) -> str:
    encoding = marked_encoding(content, "utf-8")
    if encoding == "utf-8" and content[:2].count(0) == 1:
        # UTF-16 without a mark: a TOML file begins with an ASCII character, so one of its two bytes is zero.
        encoding = "utf-16-le" if content[0] else "utf-16-be"
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path}:{line}: this is not UTF-8 text (byte 0x{content[error.start]:02x}); if it is a config in another "
            "encoding, such as Latin-1, save it as UTF-8"
        ) from None
    if "\0" in text:
        raise ConfigError(f"{path}: this is not text, as it has NUL bytes; name a TOML config")
    # Ctrl-Z ends a file that Windows' `copy` has joined.
    return text.lstrip("\ufeff").removesuffix("\x1a").replace("\r\n", "\n").replace("\r", "\n")


def _not_toml(path: Location, text: str, complaint: str) -> str:
    if other := _other_format(path, text):
        return f"{path}: {other}"
    position = _AT.search(complaint)
    if position is None:
        return f"{path}: this is not valid TOML: {complaint}"
    cause = _cause(text.split("\n")[int(position[1]) - 1], int(position[2]) - 1, complaint)
    return f"{path}:{position[1]}:{position[2]}: this is not valid TOML: {cause or _AT.sub('', complaint)}"


def _other_format(path: Location, text: str) -> str:
    """Return what to do with a file that is in another language; empty if it seems to be meant as TOML."""
    first = next((line for line in map(str.strip, text.split("\n")) if line and not line.startswith("#")), "")
    if first.startswith(("import ", "from ", "def ")):
        return _PYTHON
    if path.suffix.lower() in (".json", ".jsonl") or first.startswith("{"):
        name = "JSON"
    elif path.suffix.lower() in (".yaml", ".yml") or re.match(r"---|[\w.-]+:(?:\s|$)", first):
        name = "YAML"
    else:
        return ""
    return f"this is {name}, but a config is TOML: write [section], and key = value below it; {_INIT}"


def _cause(line: str, column: int, complaint: str) -> str:
    """Return the usual reason why a line fails at that column, with the remedy; empty if it is none of them."""
    before, rest = line[:column], line[column:]
    if "\\" in before and ("Unescaped" in complaint or "hex value" in complaint):
        return "a backslash in double quotes starts an escape: write / in a path, or use 'single quotes'"
    if rest and not rest[0].isascii() and not rest[0].isprintable():
        name = unicodedata.name(rest[0], "control character").lower()
        return f"there is an invisible character, U+{ord(rest[0]):04X} ({name}): delete it, or type a plain space"
    if curly := next((character for character in line if character in CURLY_QUOTES), ""):
        return f'{curly} is a curly quote, as word processors write it: type a straight one, "'
    if rest.startswith(("\u2013", "\u2014", "\u2212")):
        return f"{rest[0]} is a typographic dash: type a plain one, -"
    if re.match(r"\s*\[+\s*training\.sources\s*\]+\s*(?:#|$)", line):
        return "write [[training.sources]] above each source, with double brackets, and no key sources in [training]"
    if rest.startswith(":"):
        return "write key = value, with = in place of the colon"
    if rest.startswith("```"):
        return "``` is a Markdown fence, copied with the config: delete these lines"
    if rest.startswith((";", "//")):
        return "a comment begins with #"
    if before[-1:].isdigit() and re.match(r",\d", rest):
        return "a number has a decimal point, and no commas: write 0.5 or 10_000"
    word = _WORD.findall(rest[:MAX_WORD])[0]
    if not (word and complaint.startswith("Invalid value")):
        return ""
    if (meant := boolean(word)) is not None:
        return f"write {str(meant).lower()} in place of {word}"
    if word.lower() in ("none", "null"):
        return f'TOML has no {word}: leave the key out, or write "{word}" in quotes if it is a string'
    if re.match(r"\.\d", word):
        return f"a number begins with a digit: write 0{word}"
    # What follows may be the secret value of a variable, or the URL of a webhook.
    word = re.sub(r"(=|https?://).+", r"\1...", word)
    return f'a string needs quotes: write "{word}"' if re.match(r"[\w./~$]", word) else ""
