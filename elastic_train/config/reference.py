"""Generates configs/reference.toml: every key at its default, with its meaning.

python -m elastic_train.config.reference            writes the file
python -m elastic_train.config.reference --check    exits with 1 if it is out of date

Releases have offered this command. ``python -m scripts.reference`` writes the reference pages as well.
"""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

from elastic_train.config.key_conditions import remark
from elastic_train.config.keys import Key, sections, source_section, value_text
from elastic_train.config.mixture import SOURCES

FILE = Path(__file__).parents[2] / "configs" / "reference.toml"
_WIDTH = 100

_TOML_HEAD = """\
Every key of the config with its meaning and its default, written by
"python -m elastic_train.config.reference". A key without a default is commented out.
"""


def toml_reference() -> str:
    """A config file with every key at its default and what it means above it."""
    lines = list(_commented(_TOML_HEAD))
    for section in sections().values():
        if section.keys:
            lines += ["", f"[{section.path}]", *_commented(f"{section.doc} {remark(section.path)}")]
        for key in section.keys:
            lines += ["", *_commented(f"{key.doc} ({key.wanted}) {remark(key.path)}"), _assignment(key)]
        if section.path == "training":
            lines += _source_example()
    return "\n".join(lines) + "\n"


def _source_example() -> Iterator[str]:
    """Yield a table of a mixture, all commented out."""
    section = source_section()
    yield from ("", f"#[[{section.path}]]", *_commented(section.doc))
    for key in section.keys:
        yield from ("", *_commented(f"{key.doc} ({key.wanted})"), f"#{key.field} = {default_text(key)}".rstrip())


def default_text(key: Key) -> str:
    """Return a key's default as TOML; empty if it has none."""
    if key.default is None:
        return ""
    return "{}" if key.field == "weight_from_step" else value_text(key.default)


def _assignment(key: Key) -> str:
    # TOML would refuse tables [[training.sources]] below sources = [].
    return f"#{key.field} =" if key.default is None or key.path == SOURCES else f"{key.field} = {default_text(key)}"


def _commented(text: str) -> list[str]:
    return [f"# {line}" for line in textwrap.wrap(" ".join(text.split()), _WIDTH, break_on_hyphens=False)]


def main(arguments: list[str]) -> str | None:
    """Write or check the file. Return an error message for ``sys.exit``, or None."""
    if arguments == ["--check"]:
        is_current = FILE.is_file() and FILE.read_text(encoding="utf-8") == toml_reference()
        return None if is_current else f"{FILE} is out of date: run python -m elastic_train.config.reference"
    if arguments:
        return f"unknown arguments {arguments}: there is only --check"
    FILE.parent.mkdir(exist_ok=True)
    FILE.write_text(toml_reference(), encoding="utf-8")
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
