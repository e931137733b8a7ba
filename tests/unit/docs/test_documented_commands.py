"""Commands that the documentation shows have the names and flags that the program knows."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click

from elastic_train.cli import cli
from scripts.docs_site import ROOT

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]


def shown(program: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the page and the words of each command in an indented block."""
    for page in PAGES:
        text = re.sub(r"\\\n\s+", " ", page.read_text())
        for line in re.findall(rf"^ {{4,}}(?:\$ |\S*/)?{program} (.*)$", text, re.MULTILINE):
            # A description may follow the command, after two or more spaces.
            yield page.name, shlex.split(re.split(r"\s{2,}", line)[0], comments=True)


def test_documented_commands_and_flags_exist():
    assert isinstance(cli, click.Group)
    flags = {
        name: {flag for parameter in command.params for flag in parameter.opts}
        for name, command in cli.commands.items()
    }
    any_flag = {"--help", "--section.key"}
    commands = [(page, words) for page, words in shown("elastic-train") if words[0] != "--help"]
    assert len(commands) > 30
    assert [command for command in commands if command[1][0] not in flags] == []
    unknown = [
        (page, name, word)
        for page, (name, *words) in commands
        for word in words
        if word.startswith("--") and word not in flags[name] | any_flag
    ]
    assert unknown == []


def test_documented_scripts_exist():
    names = {words[0] for _, words in shown("python -m")}
    names |= set(re.findall(r"`python -m (scripts(?:\.\w+)+)", "".join(page.read_text() for page in PAGES)))
    assert len(names) >= 8
    missing = [
        name
        for name in names
        if not any(Path(ROOT, name.replace(".", "/") + end).exists() for end in (".py", "/__main__.py"))
    ]
    assert missing == []


def test_no_page_installs_the_package_by_its_bare_name():
    """It is on no index, so the name could fetch a stranger's package."""
    bare = re.compile(r"pip install\s+['\"]?elastic[-_]train(?!\S*\s+@)")
    assert [page.name for page in PAGES if bare.search(page.read_text(encoding="utf-8"))] == []
