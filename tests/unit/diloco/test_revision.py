"""What a commit makes of the run's changes, and that a joiner gets the same from the revision alone."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import DilocoConfig, OrchestratorConfig, RunConfig, TrainingConfig
from elastic_train.config.derived import global_step_tokens
from elastic_train.config.length import STEPS
from elastic_train.config.live import LATER_INTERVALS, REPLICAS, SYNC_EVERY
from elastic_train.diloco.revision import LiveConfig, Revision
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.lighthouse.members import Member, RunChange

WRITER = Member(1, 4)


def make_live(**diloco):
    """Of a run of 3 replicas and 100 steps."""
    config = RunConfig(
        diloco=DilocoConfig(**{"sync_every": 10, **diloco}),
        training=TrainingConfig(steps=100),
        orchestrator=OrchestratorConfig(replicas=3),
    )
    return LiveConfig(config, OuterSchedule.of(config))


def take(live, outer_step, *changes):
    first = live.revision.number + 1
    live.take([RunChange(number=n, **fields) for n, fields in enumerate(changes, first)], outer_step, WRITER)


def starts(live):
    return [live.schedule.start(k) for k in range(live.schedule.first, live.schedule.outer_steps + 1)]


def through_json(revision):
    return Revision.from_fields(json.loads(json.dumps(revision.to_fields())))


@pytest.mark.parametrize(
    ("changes", "replicas", "leaving"),
    [
        ([{"added": (5, 3)}], (0, 1, 2, 3, 5), ()),
        ([{"removed": (1,)}], (0, 2), (1,)),
        ([{"vacated": (1,)}], (0, 2), ()),
        ([{"removed": (1, 2)}, {"vacated": (1,)}], (0,), (2,)),
        ([{"removed": (1,)}, {"added": (1,)}], (0, 1, 2), ()),
        ([{"vacated": (1,)}, {"removed": (1,)}], (0, 2), ()),
        ([{"added": (3,)}, {"removed": (3,)}], (0, 1, 2), (3,)),
    ],
)
def test_replicas_change_alike_in_one_commit_and_in_several(changes, replicas, leaving):
    at_once, in_turn = make_live(), make_live()

    take(at_once, 2, *changes)
    for outer_step, change in enumerate(changes, 1):
        take(in_turn, outer_step, change)

    for revision in (at_once.revision, in_turn.revision):
        assert (revision.number, revision.replicas, revision.leaving) == (len(changes), replicas, leaving)


def test_the_last_value_of_a_key_holds_and_other_keys_keep_theirs():
    live = make_live()
    take(live, 1, {"settings": {"optimizer.lr": 0.1, "diloco.grace_s": 5.0}})
    take(live, 2, {"settings": {"optimizer.lr": 0.2}}, {"settings": {"optimizer.lr": 0.3}})

    assert (live.config.optimizer.lr, live.config.diloco.grace_s) == (0.3, 5.0)
    assert (live.first_config, live.schedule) == (make_live().config, make_live().schedule)


@pytest.mark.parametrize(
    ("planned", "settings", "expected"),
    [
        (None, {SYNC_EVERY: 35}, [55, 90, 100]),
        (None, {LATER_INTERVALS: {"35": 30}}, [30, 40, 70, 100]),
        ({50: 25}, {SYNC_EVERY: 20}, [40, 60, 85, 100]),
        ({50: 25}, {SYNC_EVERY: 40, LATER_INTERVALS: None}, [60, 100]),
        (None, {STEPS: 45}, [30, 40, 45]),
        (None, {STEPS: 130, SYNC_EVERY: 50}, [70, 120, 130]),
    ],
)
def test_another_interval_or_length_holds_from_its_commit(planned, settings, expected):
    live = make_live(sync_every_from_step=planned)
    take(live, 2, {"settings": settings})
    assert starts(live) == [0, 10, 20, *expected]


def test_a_run_that_has_passed_its_new_end_trains_one_more_step_and_syncs_every_fragment():
    live = make_live(fragments=2)
    take(live, 3, {"settings": {STEPS: 12}})
    assert (starts(live), live.config.training.steps) == ([0, 5, 10, 15, 16, 16], 16)


def test_a_longer_run_goes_on_averaging_gradients():
    live = make_live(averaging="gradients")
    take(live, 99, {"settings": {STEPS: 120}})
    assert starts(live) == list(range(121))


def test_changes_that_a_restore_takes_again_hold_from_a_checkpoint_beyond_the_first_end():
    config = make_live().config
    live = LiveConfig(config, OuterSchedule.of(config).resumed_at(12, 120))
    take(live, 12, {"settings": {STEPS: 150}}, {"settings": {SYNC_EVERY: 20}})
    assert starts(live) == [120, 140, 150]


INTERVALS = st.integers(1, 15).map(lambda half: 2 * half)
SETTINGS = st.fixed_dictionaries(
    {},
    optional={
        SYNC_EVERY: INTERVALS,
        LATER_INTERVALS: st.none() | st.dictionaries(st.integers(1, 150).map(str), INTERVALS, min_size=1, max_size=2),
        STEPS: st.integers(1, 150),
    },
)
WAYS = [{}, {"fragments": 2}, {"averaging": "gradients"}, {"averaging": "gradients", "gradient_steps": 13}]


@given(st.sampled_from(WAYS), st.lists(st.tuples(st.integers(1, 9), SETTINGS), max_size=5))
def test_no_change_moves_an_earlier_sync_and_a_joiner_gets_the_same_plan(way, changes):
    live, outer_step = make_live(**way), 0
    for later, settings in changes:
        outer_step += later
        if live.schedule.start(outer_step) == live.schedule.steps:
            break
        before = starts(live)[: outer_step + 1]

        take(live, outer_step, {"settings": settings, "saves": bool(later % 2)})

        assert starts(live)[: outer_step + 1] == before
        assert starts(live)[-1] == live.config.training.steps > before[-1]
        joiner = make_live(**way)
        joiner.load(through_json(live.revision))
        assert (joiner.revision, joiner.config, joiner.schedule) == (live.revision, live.config, live.schedule)


def test_listeners_see_each_other_revision_once_also_an_earlier_one():
    live, seen = make_live(), []
    first = live.revision
    live.listeners.append(lambda: seen.append((live.config.training.steps, live.schedule.steps)))

    take(live, 1, {"settings": {STEPS: 50, SYNC_EVERY: 5}})
    live.load(through_json(live.revision))
    live.load(first)

    assert (seen, starts(live)) == ([(50, 50), (100, 100)], starts(make_live()))


def test_only_the_commit_that_takes_a_request_for_a_checkpoint_has_a_writer():
    live = make_live()
    take(live, 1, {"saves": True}, {})
    assert (live.revision.writer, live.revision.outer_step) == (WRITER, 1)
    take(live, 2, {})
    assert live.revision.writer is None


@pytest.mark.parametrize(
    ("way", "slots", "sizes"),
    [
        ({}, [(0, 1, 2, 4), (0, 1, 2, 4)], [(10, 100, 4)]),
        ({"averaging": "gradients"}, [(0, 1, 2), (0, 1, 2)], [(1, 100, 3)]),
        ({"averaging": "gradients", "constant_batch": False}, [(0, 1, 2, 4), (0, 1, 2, 4)], [(1, 100, 4)]),
        ({"averaging": "gradients", "gradient_steps": 30}, [(0, 1, 2), (0, 1, 2, 4)], [(1, 30, 3), (30, 100, 4)]),
    ],
)
def test_a_step_grows_with_the_replicas_unless_the_batch_is_constant(way, slots, sizes):
    live = make_live(**way)
    tokens, step = global_step_tokens(live.config) // 3, live.schedule.start(1)

    take(live, 1, {"added": (4,), "settings": {REPLICAS: 4}})

    assert [tuple(live.data_slots(step)) for step in (29, 30)] == slots
    assert live.batches_after(step) == [(first, last, replicas * tokens) for first, last, replicas in sizes]
    fields = live.event_fields()
    assert (fields["inner_step"], fields["steps"], fields["step_tokens"]) == (step, 100, sizes[0][2] * tokens)
    assert fields["tokens_to_come"] == tokens * sum((last - first) * replicas for first, last, replicas in sizes)


def test_a_resumed_run_may_begin_with_other_replicas_than_its_batch_has():
    config = make_live(averaging="gradients").config
    live = LiveConfig(config, OuterSchedule.of(config), Revision.first(config, 5))
    assert (live.revision.replicas, live.config.orchestrator.replicas) == (tuple(range(5)), 5)
    assert live.data_slots(0) == range(3)
