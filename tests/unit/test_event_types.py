import ast
from collections.abc import Iterator

from elastic_train.event_types import EVENTS
from scripts.docs_site import ROOT
from tests.support import walkthrough

EVERYWHERE = {"t", "seq", "event", "replica", "incarnation", "rank", "once"}


def emitted() -> Iterator[tuple[str, set[str]]]:
    """Each event that the package writes by name, with the fields that stand there."""
    for path in (ROOT / "elastic_train").rglob("*.py"):
        if ".emit(" not in (source := path.read_text()):
            continue
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(func=ast.Attribute(attr="emit"), args=[ast.Constant(value=str(name))], keywords=fields):
                    yield name, {field.arg for field in fields if field.arg is not None}


def test_emitted_events_use_only_declared_fields():
    written = list(emitted())
    assert len(written) > 30
    unknown = {name: extra for name, fields in written if (extra := fields - EVENTS[name].fields.keys() - EVERYWHERE)}
    assert unknown == {}


def test_walkthrough_events_use_only_declared_fields():
    for event in walkthrough.mixed_events():
        assert event.keys() <= EVENTS[event["event"]].fields.keys() | EVERYWHERE
