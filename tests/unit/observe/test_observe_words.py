"""What a run prints can be read without the glossary."""

import ast
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from elastic_train.event_types import CAUSES
from elastic_train.events import Record
from elastic_train.observe import messages
from elastic_train.run_state.state import RunState
from scripts.docs_site import ROOT
from tests.support import walkthrough
from tests.support.programs import dead_pid
from tests.support.views import folder_of, name_controller, on_console, on_live_view, on_report
from tests.support.walkthrough import SHOWN_FIELDS, event

OF_THE_FIELD = {
    *("replica", "rank", "step", "sync", "checkpoint", "gpu", "all-reduce", "diloco", "host", "interval", "recovery"),
    *("held-out loss", "micro-batch", "outer optimizer", "update", "state", "peer", "controller", "restore", "drain"),
    *("catch up", "note"),
}
"""Terms that mean here what they mean anywhere."""
TYPED = re.compile(r"\S*\w[./_]\w\S*|--\S+")
"""Config keys, flags and paths, which the user types as they are."""


def glossary() -> set[str]:
    section = (ROOT / "docs/README.md").read_text().partition("## Glossary")[2].partition("\n## ")[0]
    cells = re.findall(r"^\|([^|]+)\|", section, re.MULTILINE)[2:]
    return {term.strip(" *`").lower() for cell in cells for term in re.sub(r"\(.*?\)", "", cell).split(",")}


def house_words(lines: Iterable[str]) -> dict[str, list[str]]:
    """The lines that have terms of the project, in any of their forms, with these terms."""
    stems = (re.escape(term.removesuffix("e")) for term in glossary() - OF_THE_FIELD)
    term = re.compile(rf"\b(?:{'|'.join(stems)})(?:e|e?s|t?ed|t?ing)?\b", re.IGNORECASE)
    return {line: found for line in lines if (found := term.findall(TYPED.sub("", line)))}


def every_shown_event() -> list[Record]:
    log = [event(1.0, name, 0, **SHOWN_FIELDS.get(name, {})) for name in sorted(messages.FORMATTERS)]
    log += [event(2.0, "failure_detected", 1, number, cause=cause) for number, cause in enumerate(sorted(CAUSES))]
    log += [event(2.0, "fenced", 2, cause=cause, outer_step=1) for cause in ("behind", "split", "outlier")]
    log += [event(2.0, "restart_scheduled", 2, level=level) for level in ("restart_in_place", "reallocate", "restore")]
    for awaited in ("the quorum", "the Lighthouse"):
        log += [event(3.0, name, 2, what=awaited) for name in ("wait_started", "wait_ended", "wait_started")]
    # These two are the tests' own words.
    return [record | {"what": "a dataset"} if record.get("what") == "the data hub" else record for record in log]


def test_terms_are_found_in_all_their_forms_but_not_in_keys() -> None:
    lines = ["2 outer steps", "it was fenced", "nothing is committed", "set diloco.anchor_device", "the gateway"]
    assert list(house_words(lines)) == lines[:3]


def test_no_line_of_an_event_or_cause_needs_the_glossary() -> None:
    run_state, lines = RunState(), [messages.cause(name) for name in CAUSES]
    for record in (*walkthrough.events()[:-1], *every_shown_event()):
        run_state.apply(record)
        lines.append(messages.event_message(record, run_state) or "")
    assert house_words(lines) == {}


@pytest.mark.parametrize("is_over", [False, True])
@pytest.mark.parametrize("is_eventful", [False, True])
def test_no_view_needs_the_glossary(tmp_path: Path, is_over: bool, is_eventful: bool) -> None:
    *log, end = walkthrough.mixed_events()
    log += [record for record in every_shown_event() if is_eventful and record["event"] != "run_finished"]
    log += [end] * is_over
    folder = folder_of(tmp_path, log, walkthrough.metrics_records())
    texts = [*on_live_view(log), on_console(folder), re.sub(r"(?s)<style>.*</style>|<.*?>", " ", on_report(folder))]
    name_controller(folder, dead_pid())
    assert house_words("\n".join([*texts, on_console(folder)]).splitlines()) == {}


def sentences(node: ast.AST) -> Iterator[str]:
    """The strings of several words below a node, but for docstrings, errors and lines of the debug log."""
    match node:
        case ast.Expr(value=ast.Constant()) | ast.Raise() | ast.Assert():
            return
        case ast.Call(func=ast.Attribute(value=ast.Name(id="logger"))):
            return
        case ast.Constant(value=str(text)) if " " in text:
            yield text
    for child in ast.iter_child_nodes(node):
        yield from sentences(child)


def test_no_note_needs_the_glossary() -> None:
    """A note is made in a function that has the word in its name, or in that of something which it uses."""
    of_notes = re.compile(r"(?<![a-z])(notes?|remarks)(?![a-z])")
    lines = []
    for path in (ROOT / "elastic_train").rglob("*.py"):
        if not of_notes.search(source := path.read_text()) or "tools" in path.parts:
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and of_notes.search(ast.unparse(node)):
                lines += sentences(node)
    assert len(lines) > 200
    assert house_words(lines) == {}


def test_no_error_of_a_sync_needs_the_glossary() -> None:
    """Its text ends the line of a failure. Errors that only a bug can raise are for developers."""
    of_bugs, lines = ("ValueError", "AssertionError", "IllegalAttemptState"), list[str]()
    for folder in ("diloco", "exchange", "replica/engines"):
        for path in (ROOT / "elastic_train" / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                match node:
                    case ast.Raise(exc=ast.Call(func=ast.Name(id=kind)) as error) if kind not in of_bugs:
                        lines += sentences(error)
                    case ast.Call(func=ast.Attribute(attr="__init__")):
                        lines += sentences(node)
    assert len(lines) > 50
    assert house_words(lines) == {}


def test_doctor_says_gpu_and_needs_no_glossary() -> None:
    modules = [ast.parse(path.read_text()) for path in (ROOT / "elastic_train/tools/doctor").rglob("*.py")]
    lines = [line for module in modules for line in sentences(module)]
    assert len(lines) > 200
    assert house_words(lines) == {}
    assert [line for line in lines if "accelerator" in TYPED.sub("", line)] == []


def test_grafana_does_not_call_a_count_with_drains_failures() -> None:
    board = json.loads((ROOT / "configs/grafana.json").read_text())
    parts = [part for part in (*board["panels"], *board["annotations"]["list"]) if "failures_total" in str(part)]
    assert parts
    assert all("drains" in part.get("title", part.get("name")) for part in parts)
