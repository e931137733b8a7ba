"""The keys that plan a run's changes, or leave room for them."""

import tomllib

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import ValidationError

from elastic_train.config import DilocoConfig, OrchestratorConfig, RunConfig, digest, to_toml
from elastic_train.config.keys import value_text
from elastic_train.event_types import REPLICA_LIMIT
from tests.support.config_texts import load, refusal
from tests.support.mutations import changed, fuzz

pytestmark = pytest.mark.usefixtures("in_tmp_path")

LATER, MOST, SUCCESSOR = "diloco.sync_every_from_step", "orchestrator.max_replicas", "orchestrator.successor_timeout_s"
TABLE = "{ 2_000 = 100, 300 = 40 }"
TORCHFT = {"diloco.engine": "torchft", "diloco.weighting": "uniform", "peer_ckpt.transport": "http"}


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        (f"[diloco]\nsync_every_from_step = {TABLE}", {}),
        ("[diloco.sync_every_from_step]\n2000 = 100\n300 = 40", {}),
        ("[diloco]\nsync_every_from_step = { 7 = 7 }", {LATER: TABLE}),
    ],
    ids=["inline", "a table of its own", "a flag replaces the file's"],
)
def test_later_intervals_load_in_the_order_of_their_steps(text, flags):
    diloco = load(text, flags | {"diloco.sync_every": "10"}).config.diloco

    assert diloco.intervals == ((0, 10), (300, 40), (2000, 100))
    assert [diloco.sync_every_at(step) for step in (0, 299, 300, 1999, 2000)] == [10, 10, 40, 40, 100]


@pytest.mark.parametrize(
    "table",
    ["{}", "5", "[5]", "{ 0 = 5 }", "{ -1 = 5 }", "{ soon = 5 }", "{ 5 = 0 }", "{ 5 = 2.5 }", "{ 10 = 1, 1_0 = 2 }"],
)
def test_a_wrong_table_of_intervals_is_refused_with_an_example(table):
    for message in (refusal(f"[diloco]\nsync_every_from_step = {table}"), refusal(flags={LATER: table})):
        assert LATER in message
        assert "such as { 2000 = 100 }" in message


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        ({LATER: "{ 50 = 9 }", "diloco.fragments": "2"}, f"{LATER}.50 = 9 is not divisible by diloco.fragments = 2"),
        ({LATER: "{ 50 = 4 }", "diloco.overlap_steps": "4"}, f"diloco.overlap_steps = 4 must be below {LATER}.50"),
        (TORCHFT | {LATER: TABLE}, LATER),
        ({MOST: "3", "orchestrator.replicas": "4"}, f"{MOST} = 3 is less than orchestrator.replicas = 4"),
        ({MOST: str(REPLICA_LIMIT + 1)}, f"{MOST} = {REPLICA_LIMIT + 1} is above the limit of {REPLICA_LIMIT}"),
        ({MOST: "0"}, f"{MOST} wants"),
        ({SUCCESSOR: "-1"}, f"{SUCCESSOR} wants"),
    ],
)
def test_values_that_the_run_cannot_follow_are_refused_in_one_line(flags, complaint):
    (line,) = refusal(flags=flags).splitlines()
    assert complaint in line


@pytest.mark.parametrize(
    ("key", "flags", "has_effect"),
    [
        (MOST, {}, True),
        (MOST, TORCHFT, False),
        (SUCCESSOR, {"scheduler.kind": "process"}, True),
        (SUCCESSOR, {}, False),
    ],
)
def test_a_note_names_a_key_that_has_no_effect(key, flags, has_effect):
    assert any(key in note for note in load(flags=flags | {key: "8"}).notes) is not has_effect


@pytest.mark.parametrize(
    ("replicas", "named", "most"), [(3, None, 12), (3, 3, 3), (3, 50, 50), (REPLICA_LIMIT // 2, None, REPLICA_LIMIT)]
)
def test_a_run_has_room_for_four_times_its_replicas_by_default(replicas, named, most):
    assert OrchestratorConfig(replicas=replicas, max_replicas=named).most_replicas == most


@pytest.mark.parametrize("flags", [{}, {LATER: TABLE, MOST: "9", SUCCESSOR: "0", "scheduler.kind": "process"}])
def test_the_keys_survive_a_stored_config(flags):
    config = load(flags=flags).config
    assert load(to_toml(config)).config == config


def test_only_the_intervals_count_in_the_digest():
    later = (RunConfig(diloco=DilocoConfig(sync_every_from_step=table)) for table in (None, {5: 5}, {5: 6}, {6: 5}))
    assert len(set(map(digest, later))) == 4
    assert digest(RunConfig(orchestrator=OrchestratorConfig(max_replicas=9, successor_timeout_s=1.0))) == digest(
        RunConfig()
    )


def test_the_outer_settings_are_chosen_for_the_syncs_of_all_intervals():
    def outer_lr(steps, **flags):
        return load(flags={"training.steps": str(steps), "diloco.sync_every": "10", **flags}).config.diloco.outer_lr

    assert outer_lr(3300, **{LATER: "{ 300 = 100, 5000 = 1 }"}) == outer_lr(600) != outer_lr(3300)


@fuzz()
@given(changed({"2000": 100, "3_000": 7}) | st.dictionaries(st.text("0129_-+ ٣", max_size=4), st.integers(0, 3)))
@example({"9" * 5000: 1})
@example({"1": True})
@example({"1": 1, "2": "1"})
@example({"1": [], "01": {}})
def test_any_table_of_intervals_is_refused_or_ascends_and_reads_back(table):
    try:
        diloco = DilocoConfig(sync_every_from_step=table)
    except ValidationError:
        return
    steps = [step for step, _ in diloco.intervals]
    assert steps == sorted(set(steps))
    assert all(type(every) is int and every >= 1 for _, every in diloco.intervals)
    if table is not None:
        assert dict(diloco.sync_every_from_step) == {int(step): every for step, every in table.items()}
        assert (
            DilocoConfig(**tomllib.loads(f"sync_every_from_step = {value_text(diloco.sync_every_from_step)}")) == diloco
        )
