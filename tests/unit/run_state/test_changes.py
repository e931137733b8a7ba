"""The planned tokens and the settings of a run follow its changes, also through restores and lost commits."""

from elastic_train.config import load_config
from elastic_train.events import Record
from elastic_train.run_state.state import RunState
from tests.support.paths import CONFIGS
from tests.support.walkthrough import changed, event

STARTED = event(0.0, "run_started", replicas=2, steps=100, tokens=1000, step_tokens=10)


def planned(*log: Record, started: Record = STARTED) -> list[int | None]:
    """The tokens up to steps 20, 40, 60 and 80, and of the whole run."""
    run_state = RunState.of([started, *log])
    assert run_state.tokens_planned_until(run_state.steps or 0) == run_state.tokens_planned
    return [*map(run_state.tokens_planned_until, (20, 40, 60, 80)), run_state.tokens_planned]


def of_controller(record: Record) -> Record:
    return {name: value for name, value in record.items() if name not in ("replica", "incarnation")}


def test_each_step_is_planned_with_the_replicas_that_it_had() -> None:
    assert planned(changed(1, 1, 20, 6), changed(2, 2, 60, 3, steps=200)) == [200, 800, 1400, 1700, 3500]


def test_an_older_revision_is_ignored() -> None:
    assert planned(changed(2, 2, 60, 3), changed(1, 1, 20, 6)) == planned(changed(2, 2, 60, 3))


def test_a_restore_plans_the_repeated_steps_with_the_present_replicas() -> None:
    log = [changed(1, 1, 20, 6), changed(2, 2, 60, 3), of_controller(changed(3, 2, 40, 3))]
    assert planned(*log) == [200, 800, 1100, 1400, 1700]
    assert [change.inner_step for change in RunState.of([STARTED, *log]).changes.made] == [20, 40]


def test_a_restore_to_a_step_after_a_change_keeps_that_change() -> None:
    log = [changed(1, 1, 20, 6), of_controller(changed(3, 1, 40, 6))]
    assert planned(*log) == planned(*log, changed(4, 1, 40, 6)) == planned(log[0])


def test_a_resumed_run_may_begin_with_fewer_replicas_than_its_batch_has() -> None:
    run_state = RunState.of([STARTED, of_controller(changed(0, 0, 40, 1, step_tokens=10, tokens_to_come=600))])
    assert (list(run_state.replicas), run_state.first_replicas, run_state.tokens_planned) == ([0], 1, 1000)


def test_a_change_whose_commit_was_lost_holds_from_the_commit_that_takes_it_again() -> None:
    log = [changed(1, 1, 20, 6), changed(2, 1, 40, 6)]
    assert planned(*log) == planned(log[1])
    assert [change.inner_step for change in RunState.of([STARTED, *log]).changes.made] == [40]


def test_a_resumed_run_goes_on_from_what_the_earlier_ones_planned() -> None:
    resumed = STARTED | {"tokens": 1600, "tokens_before": 900}
    assert planned(changed(1, 1, 60, 1), started=resumed)[1:] == [1000, 1200, 1300, 1400]


def test_averaged_gradients_keep_their_batch_until_diloco_follows_them() -> None:
    change = changed(1, 1, 20, 6, step_tokens=10, tokens_to_come=40 * 10 + 40 * 30)
    assert planned(change) == [200, 400, 600, 1200, 1800]


def test_a_run_without_a_plan_gets_none_from_a_change() -> None:
    assert planned(changed(1, 1, 20, 6), started=event(0.0, "run_started", replicas=2)) == [None] * 5


def test_the_config_in_force_leaves_out_the_keys_of_later_releases() -> None:
    run_state = RunState.of([STARTED, changed(1, 1, 20, 2, settings={"diloco.sync_every": 7, "later.key": 1})])
    config = load_config(CONFIGS / "llama3_tiny.toml", {}, {}).config
    assert run_state.changes.applied_to(config).diloco.sync_every == 7
