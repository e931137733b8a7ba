"""A run that the first release stored goes on under the present one."""

from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from elastic_train.events import Record, read_all
from elastic_train.observe.invariants import violations
from elastic_train.run_state import RunState
from tests.process.conftest import Launch

END_S = 200
STORED_AT, SYNC_EVERY = 340, 20


def always_there(records: Iterable[Record]) -> dict[str, set[str]]:
    """By name of the event, the fields that each such record has; records of metrics have no name."""
    found: dict[str, set[str]] = defaultdict(set)
    for record in records:
        name = record.get("event", "")
        found[name] = found[name] & set(record) if name in found else set(record)
    return found


def test_it_is_resumed_with_its_own_config(launch: Launch, stored_run: Path) -> None:
    end = STORED_AT + SYNC_EVERY
    run = launch(
        str(stored_run / "config.toml"), "--resume", str(stored_run), "--training.steps", str(end),
        "--orchestrator.replicas", "1", "--faults.at", "[]", "--debug.min_step_s", "0", name="resumed",
    )  # fmt: skip
    assert run.wait(END_S) == 0, run.tail()

    events, metrics = run.events(), run.metrics()
    (restored,) = [event for event in events if event["event"] == "run_restored"]
    assert (restored["inner_step"], restored["outer_step"]) == (STORED_AT, STORED_AT // SYNC_EVERY)
    assert [record["step"] for record in metrics] == list(range(STORED_AT + 1, end + 1))
    # It goes on from what was learned, not from the beginning.
    before = [record["loss"] for record in read_all(stored_run / "metrics.jsonl")]
    assert metrics[0]["loss"] < (before[0] + before[-1]) / 2
    assert all(found == [] for found in violations(events).values())

    # 63,488 tokens were trained before, by two replicas; now one trains 128 in each step.
    run_state = RunState.of(events)
    assert run_state.tokens_in_model == run_state.tokens_planned == 63_488 + 128 * SYNC_EVERY

    for then, now in [
        (read_all(stored_run / "events.jsonl"), events),
        (read_all(stored_run / "metrics.jsonl"), metrics),
    ]:
        written = always_there(now)
        gone = {name: fields - written[name] for name, fields in always_there(then).items() if name in written}
        assert not any(gone.values()), gone
