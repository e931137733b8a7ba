"""The cost of the interval comes from the run's syncs and failures, and the suggestion is one that it can take."""

import os
from pathlib import Path
from typing import Any

import pytest

from elastic_train.observe.interval_cost import IntervalCost, interval_cost
from elastic_train.observe.status import read_run_state
from tests.support.views import folder_of, name_controller, on_console, on_dashboard
from tests.support.walkthrough import changed, event, sync


def run_of(
    folder: Path,
    *,
    sync_s: float = 0.5,
    slower_s: float = 0.0,
    syncs: int = 10,
    steps: int = 10_000,
    failures: int = 0,
    **diloco: Any,
) -> Path:
    """Two replicas sync every 20 steps of 0.5 s. Replica 0 waits `slower_s` for the other. A third may fail."""
    diloco = {"sync_every": 20 * diloco.get("fragments", 1), **diloco}
    (folder / "config.toml").write_text("[diloco]\n" + "".join(f"{key} = {value!r}\n" for key, value in diloco.items()))
    seconds = 10 + max(0.0, slower_s / 2 + sync_s - 0.5 * diloco.get("overlap_steps", 0))
    log = [event(0.0, "run_started", replicas=3, steps=steps)]
    for k in range(1, syncs + 1):
        log += [sync(k * seconds, r, k, [0, 1], slower_s * (r == 0)) | {"reduce_s": sync_s} for r in (0, 1)]
        if k <= failures:
            log.append(event(k * seconds, "first_step", 2, k, inner_step=20 * k + 1))
            log.append(event(k * seconds, "failure_detected", 2, k, cause="hang", step=20 * k + 7))
    name_controller(folder_of(folder, log), os.getpid())
    return folder


def cost_of(folder: Path) -> IntervalCost | None:
    return interval_cost(read_run_state(folder))


def test_status_gives_the_cost_and_the_command(tmp_path: Path) -> None:
    shown = on_console(run_of(tmp_path, slower_s=1.0))
    assert "syncs take 4.5% of the time (0.50 s each), and waits for slower replicas 4.5%\n" in shown
    assert f"may raise the loss: elastic-train set {tmp_path} --diloco.sync_every 50\n" in shown
    assert on_dashboard(tmp_path)["interval_cost"]["suggested_sync_every"] == 50

    shown = on_console(folder_of(tmp_path, [event(200.0, "run_finished", status="interrupted")]))
    assert "next time, try --diloco.sync_every 50\n" in shown


@pytest.mark.parametrize(
    ("run", "suggested"),
    [
        ({"sync_s": 2.0}, 200),
        ({"sync_s": 0.25}, 20),
        ({"sync_s": 0.01}, 10),
        ({"sync_s": 0.15, "slower_s": 5.0}, 20),
        ({"sync_s": 2.0, "steps": 600}, 50),
        ({"sync_s": 2.0, "failures": 1}, 50),
        ({"sync_s": 0.5, "fragments": 3}, 201),
        ({"sync_s": 2.0, "overlap_steps": 5}, 10),
        ({"sync_s": 2.0, "overlap_steps": 12}, 20),
        ({"sync_s": 3.0, "overlap_steps": 5}, 50),
    ],
)
def test_the_shortest_valid_interval_with_a_small_cost_is_suggested(
    tmp_path: Path, run: dict[str, Any], suggested: int
) -> None:
    cost = cost_of(run_of(tmp_path, **run))
    assert cost is not None
    assert (cost.step_s, cost.suggested_sync_every) == pytest.approx((0.5, suggested))


def test_lost_steps_count_from_the_last_sync(tmp_path: Path) -> None:
    assert "a failed replica has lost 7.0 steps on average" in on_console(run_of(tmp_path, failures=2))


@pytest.mark.parametrize("run", [{"syncs": 5}, {"averaging": "gradients"}, {"engine": "torchft"}])
def test_nothing_is_said_without_enough_syncs_of_diloco(tmp_path: Path, run: dict[str, Any]) -> None:
    assert "sync_every" not in on_console(run_of(tmp_path, **run))


def test_the_syncs_before_a_change_no_longer_count(tmp_path: Path) -> None:
    assert cost_of(run_of(tmp_path)) is not None
    assert cost_of(folder_of(tmp_path, [changed(200.0, 1, 200, 2, 10_000, settings={"diloco.sync_every": 50})])) is None
