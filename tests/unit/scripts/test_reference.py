"""The generated references have all that the code has, in Markdown that renders as it is meant."""

import re

import click
import pytest
from click.testing import CliRunner

from elastic_train.cli import cli
from elastic_train.clock import SystemClock
from elastic_train.config.fault_spec import KINDS, POINTS
from elastic_train.config.keys import keys
from elastic_train.event_types import CAUSES, EVENTS
from elastic_train.observe.dashboard.access import Access
from elastic_train.observe.dashboard.app import make_app
from elastic_train.observe.dashboard.page_state import PageState
from scripts.reference import __main__ as program
from scripts.reference import commands, configuration, events, limits, markdown, metrics


def section(page, heading):
    return page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def row_names(text):
    return re.findall(r"^\| `([^`]+)` \|", text, re.MULTILINE)


def test_the_check_names_stale_files_and_writing_mends_them(tmp_path, monkeypatch):
    def call(*arguments):
        result = CliRunner().invoke(program.reference, arguments, standalone_mode=False, catch_exceptions=False)
        return result.return_value, result.stderr

    monkeypatch.setattr(program, "ROOT", tmp_path)
    for folder in ("configs", "docs"):
        (tmp_path / folder).mkdir()
    assert call() == call("--check") == (0, "")

    (tmp_path / "configs" / "reference.toml").unlink()
    (tmp_path / "docs" / "limits.md").write_text("old")
    problem = "out of date: configs/reference.toml, docs/limits.md; run python -m scripts.reference\n"
    assert call("--check") == (1, problem)
    assert (tmp_path / "docs" / "limits.md").read_text() == "old"
    assert call() == call("--check") == (0, "")


def test_each_key_has_a_row_or_is_listed_as_unsupported():
    page = configuration.page()
    listed = re.findall(r"`([\w.]+?)(?:\.\*)?`", section(page, "Unsupported keys"))
    unsupported = {path for path in keys() for name in listed if f"{path}.".startswith(f"{name}.")}
    with_row = {path for path, key in keys().items() if key.field in row_names(section(page, f"[{key.section}]"))}

    assert with_row == keys().keys() - unsupported
    assert {"comm.mode", "checkpoint.async_mode", "quantize.linear.mx.recipe_name"} <= unsupported
    # With fault_tolerance.enable it must be set, so a user needs its row.
    assert "fault_tolerance.semi_sync_method" in with_row
    assert "## [memory_estimation" not in page


@pytest.mark.parametrize(
    ("key", "words"),
    [
        ("checkpoint.enable", "boolean"),
        ("job.dump_folder", "string"),
        ("training.steps", "integer ≥ 1"),
        ("training.max_norm", "number > 0"),
        ("diloco.interval", '`"steps"`, `"time"`'),
        ("faults.at", "array of strings"),
    ],
)
def test_types_are_short(key, words):
    assert configuration.short_type(keys()[key]) == words


def test_each_visible_command_has_a_section():
    visible = [name for name, command in cli.commands.items() if not command.hidden]
    headings = re.findall(r"^## (.*)$", commands.page(), re.MULTILINE)
    assert sorted(headings) == sorted([*visible, "Exit codes"])


def test_a_section_has_the_usage_help_and_flags_of_its_command():
    @click.command()
    @click.argument("file")
    @click.option("--kind", type=click.Choice(["a", "b"]), required=True, help="Which.")
    @click.option("--count", type=click.IntRange(min=0), default=0, show_default=True, help="How many.")
    @click.option("--only", metavar="NAME", multiple=True, help="These. [default: all]")
    @click.option("--internal", is_flag=True, hidden=True)
    def copy():
        """Copy *.txt
        files.

        \b
        a  this
        b  that
        """

    assert list(commands.command_blocks("copy", copy)) == [
        "## copy",
        "    elastic-train copy [OPTIONS] FILE",
        r"Copy \*.txt files.",
        "    a  this\n    b  that",
        "| flag | meaning |\n|---|---|\n"
        "| `--kind CHOICE` | Which. Choices: `a`, `b`. Required. |\n"
        "| `--count INTEGER` | How many. Default: 0. |\n"
        "| `--only NAME` | These. Repeatable. Default: all. |",
    ]


@pytest.mark.parametrize(("heading", "names"), [("Causes", CAUSES), ("Events", EVENTS), ("Faults", KINDS + POINTS)])
def test_each_cause_event_and_fault_stands_once(heading, names):
    assert sorted(row_names(section(events.page(), heading))) == sorted(names)


def test_the_listed_routes_are_the_json_routes_of_the_dashboard(tmp_path):
    app = make_app(tmp_path, Access("", frozenset()), lambda run_dir, request: {}, SystemClock())
    served = {f"{route.method} {route.resource.canonical}" for route in app.router.routes() if route.method != "HEAD"}
    others = {f"GET {path}" for path in ("/", "/static", "/palette.css", "/vocabulary.js", "/metrics")}
    assert metrics.ROUTES.keys() == served - others


def test_the_status_has_the_fields_that_are_explained(tmp_path):
    assert metrics.STATUS_FIELDS.keys() <= PageState(tmp_path, SystemClock()).status().keys()


@pytest.mark.parametrize(
    ("count", "text"), [(48, "48 bytes"), (1536, "1,536 bytes"), (3 << 19, "1,536 KiB"), (1 << 44, "16 TiB")]
)
def test_sizes_are_exact(count, text):
    assert limits.size(count) == text


def test_markup_is_escaped_outside_code():
    assert markdown.escaped("step-<n> in en/*, `<a>*` and ``<b>``") == r"step-&lt;n> in en/\*, `<a>*` and ``<b>``"


def test_a_cell_cannot_shift_the_columns():
    assert markdown.table(("a", "b"), [("x|y", "z")]).endswith(r"| x\|y | z |")
    with pytest.raises(ValueError, match="does not fit"):
        markdown.table(("a", "b"), [("x",)])
