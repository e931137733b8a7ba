"""The typed events agree with the declared ones, and take from a record only what they list."""

from dataclasses import fields

import pytest

from elastic_train.event_types import EVENTS
from elastic_train.orchestrator.control_events import CONTROL_EVENTS, FailureDetected, control_event

SUBJECT = {"replica", "incarnation", "rank"}
FAILURE = {"t": 1.0, "event": "failure_detected", "replica": 2, "incarnation": 1, "error": "stuck"}


@pytest.mark.parametrize("name", CONTROL_EVENTS)
def test_each_class_has_the_name_and_only_the_fields_of_a_declared_event(name: str) -> None:
    kind = CONTROL_EVENTS[name]

    assert kind.__name__ == name.title().replace("_", "")
    assert {field.name for field in fields(kind)} <= EVENTS[name].fields.keys() | SUBJECT


def test_a_record_may_have_further_fields_and_omit_optional_ones() -> None:
    event = control_event(FAILURE | {"cause": "hang"})

    assert event == FailureDetected(replica=2, incarnation=1, cause="hang", signal=None)


def test_a_record_without_a_required_field_is_refused() -> None:
    with pytest.raises(TypeError, match=r"FailureDetected.*'cause'"):
        control_event(FAILURE)


@pytest.mark.parametrize("name", ["note", "of_a_later_version"])
def test_other_events_have_no_typed_form(name: str) -> None:
    assert control_event({"t": 1.0, "event": name}) is None
