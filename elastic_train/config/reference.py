"""Generates the reference of the config's keys and the log's events.

python -m elastic_train.config.reference            writes configs/reference.toml, docs/configuration.md and the
                                                    tables of docs/events.md
python -m elastic_train.config.reference --check    exits with 1 if they are out of date
"""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

from elastic_train.config.key_conditions import remark
from elastic_train.config.keys import Key, Section, sections, value_text
from elastic_train.config.load import VARIABLES
from elastic_train.config.torchtitan_names import REMOVED, RENAMED
from elastic_train.event_types import GROUPS, table

ROOT = Path(__file__).parents[2]
_WIDTH = 100

_TOML_HEAD = """\
Every key of the config with its meaning and its default, written by
"python -m elastic_train.config.reference". A key without a default is commented out.
"""

_PAGE_HEAD = """\
# Configuration

Written by `python -m elastic_train.config.reference`; do not edit.

One TOML file configures a run: `elastic-train run CONFIG`. Each key below is also a flag,
`--section.key VALUE`, which overrides the file; a value is a TOML value, a bare word is a string, and `-` is
the same as `_` in a flag's name. An unknown key, a value of the wrong type, or keys that contradict each other
end `elastic-train` with exit code 2 and one line that says what to do.

The first sections are torchtitan's, with the names of its last TOML release (v0.2.2), so that its Llama files
load unchanged; [names of other releases](#names-of-other-torchtitan-releases) are accepted too. A key marked *must
stay* is known, but unsupported: any other value is an error while it is in force. A key marked *only with*
has no effect without that setting. A run begins with a note that lists the keys that are set and not in force.

Some timeouts must be shorter than others. If you set one that conflicts with another's default, that default
is adjusted, with a note. If you set both, the config is refused.

torchft's environment variables override file and flags:

"""


def toml_reference() -> str:
    """A config file with every key at its default and what it means above it."""
    lines = list(_commented(_TOML_HEAD))
    for section in sections().values():
        if section.keys:
            lines += ["", f"[{section.path}]", *_commented(f"{section.doc} {remark(section.path)}")]
        for key in section.keys:
            lines += ["", *_commented(f"{key.doc} {_remark(key)}"), _assignment(key)]
    return "\n".join(lines) + "\n"


def page() -> str:
    """The documentation of all sections and keys, in Markdown."""
    variables = [f"| `{variable}` | `{key}` |" for variable, key in VARIABLES.items()]
    parts = ["\n".join(["| variable | key |", "|---|---|", *variables])]
    parts += ["\n".join(_table(section)) for section in sections().values() if section.keys]
    return _PAGE_HEAD + "\n\n".join([*parts, "\n".join(_other_names())]) + "\n"


def with_event_tables(text: str) -> str:
    """Return a page with the current event tables between their marks. Raise ValueError if a mark is missing."""
    for group in GROUPS:
        start, end = f"<!-- events: {group} -->\n", "<!-- end -->"
        before, mark, rest = text.partition(start)
        if not mark or end not in rest:
            raise ValueError(f"there is no place for the events {group!r}")
        text = f"{before}{start}\n{table(group)}\n\n{end}{rest.partition(end)[2]}"
    return text


def _table(section: Section) -> Iterator[str]:
    about = f" **{text}**" if (text := remark(section.path)) else ""
    yield f"## [{section.path}]\n\n{section.doc}{about}\n"
    yield "| key | default | meaning |"
    yield "|---|---|---|"
    for key in section.keys:
        default = "not set" if key.default is None else f"`{value_text(key.default)}`"
        meaning = f"{key.doc} *{_sentence(key.wanted)}*" + (f" **{text}**" if (text := remark(key.path)) else "")
        yield f"| `{key.field}` | {default} | {meaning.replace('|', chr(92) + '|')} |"


def _other_names() -> Iterator[str]:
    yield "## Names of other torchtitan releases\n"
    yield "A file may have these names, and a note says what they are taken as. Flags take today's names only.\n"
    yield "| name | key |"
    yield "|---|---|"
    yield from (f"| `{name}` | `{renamed.key}` |" for name, renamed in RENAMED.items())
    yield "\nThese are gone. A file that has them loads if they changed nothing there.\n"
    yield "| name | what to do |"
    yield "|---|---|"
    yield from (f"| `{name}` | {_sentence(removed.remedy)} |" for name, removed in REMOVED.items())


def _assignment(key: Key) -> str:
    return f"#{key.field} =" if key.default is None else f"{key.field} = {value_text(key.default)}"


def _remark(key: Key) -> str:
    return " ".join(part for part in (f"({key.wanted})", remark(key.path)) if part)


def _sentence(text: str) -> str:
    return text[0].upper() + text[1:] + "."


def _commented(text: str) -> list[str]:
    return [f"# {line}" for line in textwrap.wrap(" ".join(text.split()), _WIDTH, break_on_hyphens=False)]


def main(arguments: list[str]) -> str | None:
    """Write or check the files. Return an error message for ``sys.exit``, or None."""
    events = ROOT / "docs" / "events.md"
    written = {
        ROOT / "configs" / "reference.toml": toml_reference(),
        ROOT / "docs" / "configuration.md": page(),
        events: with_event_tables(events.read_text()),
    }
    if arguments == ["--check"]:
        stale = [
            str(path.relative_to(ROOT))
            for path, text in written.items()
            if not path.is_file() or path.read_text() != text
        ]
        remedy = "run python -m elastic_train.config.reference"
        return f"out of date: {', '.join(stale)}; {remedy}" if stale else None
    if arguments:
        return f"unknown arguments {arguments}: there is only --check"
    for path, text in written.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
