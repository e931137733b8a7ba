"""Why the next quorum is there, or what it waits for, at moments of one small run."""

import dataclasses
from pathlib import Path

import pytest

from elastic_train.config import RunConfig
from elastic_train.event_types import LINK_WAIT
from elastic_train.observe import messages
from elastic_train.observe.dashboard.next_quorum import NextQuorum, next_quorum
from elastic_train.observe.history import RunHistory
from tests.support import walkthrough
from tests.support.walkthrough import START, metrics

CONFIG = dataclasses.replace(RunConfig(), training=dataclasses.replace(RunConfig().training, steps=60))


def at(run_dir: Path, seconds: float, *, at_the_end: tuple[int, ...] = (), least: int = 1) -> NextQuorum:
    """After so many seconds, when those replicas have done the last step of their interval."""
    history = RunHistory.of(walkthrough.write(run_dir, upto=seconds))
    for replica in at_the_end:
        history.apply_metrics(metrics(seconds, replica, 20 * (1 + history.run_state.outer_step), 6.0))
    lighthouse = dataclasses.replace(CONFIG.lighthouse, min_replicas=least)
    return next_quorum(history, dataclasses.replace(CONFIG, lighthouse=lighthouse), START + seconds)


@pytest.mark.parametrize(
    ("seconds", "at_the_end", "text"),
    [
        (1.0, (), "Training has not begun."),
        (7.5, (), "Not yet: it comes at step 40, and replicas 0, 1 and 2 train towards it, the last at step 20."),
        (
            7.5,
            (1,),
            "Not yet: it comes at step 40, and replicas 0 and 2 train towards it, the last at step 20. "
            "Replica 1 waits.",
        ),
        (7.5, (0, 1, 2), "Ready: replicas 0, 1 and 2 are there."),
        (
            8.25,
            (1, 2),
            "Not yet: replica 0 has failed, but the sync may not know that yet. Replicas 1 and 2 wait.",
        ),
        (
            11.2,
            (1,),
            "Not yet: it comes at step 60, and replica 2 trains towards it, the last at step 40. Replica 1 waits. "
            "The sync does not wait for replica 0.",
        ),
        (9.0, (1, 2), "Ready: replicas 1 and 2 are there. The sync does not wait for replica 0."),
        (12.0, (1, 2), "Ready: replicas 1 and 2 are there."),
        (20.0, (), "No sync follows: the run has succeeded."),
    ],
)
def test_next_quorum_names_the_replicas_that_it_waits_for(
    run_dir: Path, seconds: float, at_the_end: tuple[int, ...], text: str
) -> None:
    quorum = at(run_dir, seconds, at_the_end=at_the_end)
    assert quorum.text == text
    assert quorum.ready is text.startswith("Ready")


@pytest.mark.parametrize(("last_step", "at_step"), [(40, 40), (35, 35), (100, 40)])
def test_the_next_sync_of_a_later_stage_is_bounded_by_the_end_of_that_stage(
    run_dir: Path, last_step: int, at_step: int
) -> None:
    config = dataclasses.replace(CONFIG, training=dataclasses.replace(CONFIG.training, steps=20))
    history = RunHistory.of(walkthrough.write(run_dir, upto=7.5))
    began = walkthrough.event(7.5, "stage_began", stage=2, inner_step=20, steps=last_step, tokens_before=320)
    history.run_state.apply(began)
    assert next_quorum(history, config, START + 7.5).at_step == at_step


def test_quorum_is_not_ready_below_min_replicas(run_dir: Path) -> None:
    quorum = at(run_dir, 11.2, at_the_end=(1, 2), least=3)
    assert quorum.text.startswith("Not ready: 2 replicas are there, and lighthouse.min_replicas requires 3.")
    assert not quorum.ready


def test_replica_status_has_its_activity_and_start_time(run_dir: Path) -> None:
    away, waits, _ = at(run_dir, 11.2, at_the_end=(1,)).replicas
    assert (away.part, away.text) == ("away", "is fetching state")
    assert (waits.part, waits.since) == ("there", START + 11.2)


def test_no_quorum_waits_for_a_replica_with_a_broken_link(run_dir: Path) -> None:
    reason = "it has no link with replicas 0, 1"
    history = RunHistory.of(walkthrough.write(run_dir, upto=7.5))
    history.run_state.apply(walkthrough.event(7.5, "wait_started", 2, what=LINK_WAIT, reason=reason))
    quorum = next_quorum(history, CONFIG, START + 7.5)
    assert (quorum.replicas[2].part, quorum.replicas[2].text) == ("away", f"sits out: {reason}")
    assert quorum.text.endswith("The sync does not wait for replica 2.")
    assert messages.waits(history.run_state, None) == [f"replica 2 waits for a link to return: {reason}"]


@pytest.mark.parametrize(
    ("gradient_steps", "text"), [(None, "None is needed: replicas 0, 1 and 2 average"), (20, "Not yet")]
)
def test_no_quorum_is_awaited_while_gradients_are_averaged(
    run_dir: Path, gradient_steps: int | None, text: str
) -> None:
    diloco = dataclasses.replace(CONFIG.diloco, averaging="gradients", gradient_steps=gradient_steps)
    history = RunHistory.of(walkthrough.write(run_dir, upto=7.5))
    assert next_quorum(history, dataclasses.replace(CONFIG, diloco=diloco), START + 7.5).text.startswith(text)
