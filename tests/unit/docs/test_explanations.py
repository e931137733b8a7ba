"""An operator who searches docs/events.md for the words of a console line finds its event or cause explained."""

import ast
import inspect

from elastic_train.event_types import CAUSE_TYPES, EVENTS
from elastic_train.observe import messages

COMPOSED = {"run_started", "run_finished"}
"""Their lines are put together from single words."""


def test_every_cause_has_words_in_the_console_and_a_remedy():
    assert [name for name in CAUSE_TYPES if messages.cause(name) == name] == []
    unexplained = [name for name, cause in CAUSE_TYPES.items() if not (cause.response and cause.remedy)]
    assert unexplained == ["heartbeat_lost"], "only the reserved cause needs no remedy"


def test_exactly_the_events_of_the_console_name_words_of_their_lines():
    own_text = {"note", "request_ended"}
    assert {name for name, event in EVENTS.items() if event.console} == messages.FORMATTERS.keys() - own_text


def test_those_words_are_in_the_messages():
    nodes = ast.walk(ast.parse(inspect.getsource(messages)))
    literals = "\n".join(str(node.value) for node in nodes if isinstance(node, ast.Constant))
    words = [words for name, event in EVENTS.items() if name not in COMPOSED for words in event.console]
    assert [missing for missing in words if missing not in literals] == []
