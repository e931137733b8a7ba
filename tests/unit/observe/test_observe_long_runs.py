"""A long log takes bounded memory, keeps its totals and spikes, and reads the same with and without a saved state.

The limits are scaled down, so that some hundred outer steps are a long run.
"""

import gzip
import io
import json
import os
import random
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import pytest
from prometheus_client import generate_latest
from rich.console import Console

from elastic_train.events import Record, read_all
from elastic_train.observe import cache_keeper, commits, history, status
from elastic_train.observe.dashboard.page_state import PageState
from elastic_train.observe.dashboard.prometheus import RunCollector
from elastic_train.observe.history import RunHistory, active
from elastic_train.observe.live import watch
from elastic_train.observe.report import page
from elastic_train.observe.report.figures import figures_of
from elastic_train.run_state import learning, log_cache, outer_steps, run_log
from elastic_train.run_state.log_cache import to_json
from elastic_train.run_state.run_log import RunLog, read_events_state
from elastic_train.run_state.state import RunState
from elastic_train.run_state.timeline import bucket_of
from tests.support import walkthrough
from tests.support.clocks import ManualClock
from tests.support.event_logs import named
from tests.support.long_log import INTERVAL_S, SYNC_EVERY, LongLog
from tests.support.waiting import wait_until

START = 1.7e9
CLOCK = ManualClock(START)
SYNCS = 400


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (outer_steps, learning, history):
        monkeypatch.setattr(module, "MAX_POINTS", 48)
        monkeypatch.setattr(module, "RECENT", 12)
    monkeypatch.setattr(outer_steps, "_CELLS", 8)
    monkeypatch.setattr(learning, "CURVE_CELLS", 4)
    monkeypatch.setattr(commits, "_CELLS", 8)
    monkeypatch.setattr(history, "MAX_STEPS", 256)
    monkeypatch.setattr(history, "_MIN_STEPS_PER_REPLICA", 64)
    monkeypatch.setattr(history, "KEPT", 20)
    monkeypatch.setattr(run_log, "TAIL_BYTES", 20_000)


def write_long_log(run_dir: Path, syncs: int = SYNCS, *, seed: int = 0, fails: float = 0.01) -> LongLog:
    log = LongLog(replicas=4, intervals=10_000, start=START, fails=fails, seed=seed)
    log.extend(run_dir, range(1, syncs + 1))
    return log


def append(run_dir: Path, name: str, outer_step: int, **fields: Any) -> None:
    event = {"t": START + INTERVAL_S * (outer_step + 0.5), "event": name, "outer_step": outer_step}
    with (run_dir / "events.jsonl").open("a") as file:
        print(json.dumps(event | fields), file=file)


def shown(run_dir: Path) -> list[str]:
    """Return all that status, dashboard, report and a resume take from the log."""
    page_state = PageState(run_dir, CLOCK)
    page_state.read()
    page_state.take_changes()
    resumed = read_events_state(run_dir, RunState)
    views = (
        status.as_dict(status.read_run_state(run_dir), None),
        page_state.full_state(),
        page_state.window(1000, 3000),
        generate_latest(RunCollector(page_state)),
        figures_of(page_state.history),
        resumed.learning.history_of_log(0),
        resumed.tokens_until(50),
        # What later records would show.
        to_json(run_log.load_state_before_tail(run_dir, RunHistory), log_cache._classes()),
    )
    return repr(views).split(", ")


def records_read(monkeypatch: pytest.MonkeyPatch, read: Callable[[], object]) -> int:
    passed, pass_on = list[object](), RunLog._dispatch
    with monkeypatch.context() as patch:
        patch.setattr(RunLog, "_dispatch", lambda *arguments: passed.append(pass_on(*arguments)))
        read()
    return len(passed)


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 2, 3))])
def test_a_saved_state_changes_no_result(tmp_path: Path, seed: int) -> None:
    """The log grows by pieces that end anywhere, with a restore, damaged lines and a clock that is set back."""
    rng, complete, live = random.Random(seed), tmp_path / "whole", tmp_path / "live"
    log = write_long_log(complete, 110, seed=seed)
    append(complete, "run_restored", 110, inner_step=100 * SYNC_EVERY, replicas=[0, 1, 2, 3])
    append(complete, "loss_spiked", 110, inner_step=110 * SYNC_EVERY, loss=None)
    append(complete, "sync_retried", 110, replica=1, duration_s=3.0)
    append(complete, "wait_started", 110, replica=2, what="the hub")
    append(complete, "sync_committed", 110, replica="damaged")
    append(complete, "sync_committed", 110, replica=0)
    log.start -= 200 * (seed % 2)
    log.extend(complete, range(111, 200))
    live.mkdir()
    for share in (*sorted(rng.random() for _ in range(5)), 1.0):
        for path in complete.iterdir():
            content = path.read_bytes()
            lag = rng.randrange(2000) if share < 1 else 0
            (live / path.name).write_bytes(content[: max(0, int(share * len(content)) - lag)])
        cache_keeper.renew(live)
    assert len(list(live.glob("cache/*"))) == 2
    with_cache = shown(live)
    shutil.rmtree(live / "cache")
    (live / "cache").touch()
    assert next((pair for pair in zip(shown(live), with_cache, strict=True) if pair[0] != pair[1]), None) is None


def test_the_state_after_every_kind_of_event_can_be_saved(tmp_path: Path) -> None:
    full_history = RunHistory()
    for event in walkthrough.mixed_events():
        full_history.apply(event)
        log_cache.save(tmp_path, full_history, log_cache.Bookmark())
        loaded, _ = log_cache.load(tmp_path, RunHistory) or (None, None)
        assert to_json(loaded, log_cache._classes()) == to_json(full_history, log_cache._classes())


def finish_and_watch(run_dir: Path) -> None:
    append(run_dir, "run_finished", SYNCS, status="succeeded")
    assert watch(run_dir, console=Console(file=io.StringIO()), clock=CLOCK)


@pytest.mark.parametrize(
    "read",
    [status.read_run_state, RunHistory.of, lambda run_dir: read_events_state(run_dir, RunState), finish_and_watch],
)
@pytest.mark.slow
def test_a_reader_reads_only_the_tail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read: Any) -> None:
    write_long_log(tmp_path / "run")
    cache_keeper.renew(tmp_path / "run")
    copy = shutil.copytree(tmp_path / "run", tmp_path / "copy")
    assert 0 < records_read(monkeypatch, lambda: read(copy)) < 200


def change_content(path: Path, change: Callable[[bytes], bytes]) -> None:
    path.write_bytes(gzip.compress(change(gzip.decompress(path.read_bytes()))))


def replace_log(path: Path, syncs: int) -> None:
    for file in path.parent.parent.glob("*.jsonl"):
        file.unlink()
    write_long_log(path.parent.parent, syncs, seed=1)


DAMAGES: dict[str, Callable[[Path], object]] = {
    "missing": Path.unlink,
    "empty": lambda path: path.write_bytes(b""),
    "cut": lambda path: path.write_bytes(path.read_bytes()[:-5]),
    "a changed byte": lambda path: path.write_bytes(path.read_bytes()[:500] + b"?" + path.read_bytes()[501:]),
    "other JSON": lambda path: change_content(path, lambda _: b'["tuple",1,2,3,4]'),
    "another version": lambda path: change_content(path, lambda old: old.replace(log_cache._version().encode(), b"0")),
    "another log": lambda path: replace_log(path, 120),
    "a shorter log": lambda path: replace_log(path, 60),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.slow
def test_a_saved_state_that_does_not_fit_is_made_again(tmp_path: Path, damage: str) -> None:
    write_long_log(tmp_path, 100)
    status.read_run_state(tmp_path)
    DAMAGES[damage](*tmp_path.glob("cache/*"))
    assert log_cache.load(tmp_path, RunState) is None
    commit = named(tmp_path, "data_read")[-1]
    assert status.read_run_state(tmp_path).tokens_committed == commit["sources"][0]["tokens"]
    assert log_cache.load(tmp_path, RunState) is not None


def test_the_saved_messages_of_a_moved_run_name_its_present_folder(tmp_path: Path) -> None:
    log = LongLog(replicas=4, intervals=100, start=START, fails=0)
    log.interval(1)
    log.events[0]["run_dir"] = "/old/run"
    log.extend(tmp_path, range(2, 20))
    spike = {"outer_step": 19, "inner_step": 380, "loss": 9.0, "usual_loss": 3.0, "checkpoint": "/old/run/step-100"}
    with (tmp_path / "events.jsonl").open("a") as file:
        print(json.dumps({"t": START + 19 * INTERVAL_S, "event": "loss_spiked", "replica": 0, **spike}), file=file)
    log.extend(tmp_path, range(20, 100))

    (text,) = [message.text for message in RunHistory.of(tmp_path).event_messages if message.event == "loss_spiked"]

    assert f"{tmp_path}/step-100" in text


def test_a_slow_read_says_why_and_a_short_run_saves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(run_log, "_SLOW_BYTES", 50_000)
    log = write_long_log(tmp_path, 5)
    status.read_run_state(tmp_path)
    assert not (tmp_path / "cache").exists()
    log.extend(tmp_path, range(6, 100))
    for _ in range(2):
        status.read_run_state(tmp_path)
    (message,) = caplog.messages
    assert "takes a while: its folder cache/ has no state" in message


def unthinned(run_dir: Path, monkeypatch: pytest.MonkeyPatch) -> RunHistory:
    full_history = RunHistory(thins=False)
    with monkeypatch.context() as patch:
        for module in (outer_steps, learning):
            patch.setattr(module, "MAX_POINTS", 10**9)
        RunLog(run_dir, on_event=full_history.apply, on_metrics=full_history.apply_metrics).read()
    return full_history


def numbers(value: Any) -> list[Any]:
    values = value.values() if isinstance(value, dict) else value
    return (
        [number for part in values for number in numbers(part)] if isinstance(value, dict | list | tuple) else [value]
    )


@pytest.mark.parametrize("back_to", [None, 100])
def test_thinning_keeps_totals_and_extremes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, back_to: int | None
) -> None:
    write_long_log(tmp_path)
    if back_to:
        append(tmp_path, "run_restored", back_to, inner_step=back_to * SYNC_EVERY, replicas=[0, 1, 2, 3])
    thinned, full_history = RunHistory.of(tmp_path), unthinned(tmp_path, monkeypatch)
    thinned_state, exact = thinned.run_state, full_history.run_state
    assert len(thinned.commits) < len(full_history.commits) / 2
    assert list(map(thinned_state.tokens_until, range(SYNCS + 2))) == list(map(exact.tokens_until, range(SYNCS + 2)))
    assert numbers(thinned.outer_steps.totals()) == pytest.approx(numbers(full_history.outer_steps.totals()))
    assert active(thinned) == active(full_history)
    if not back_to:
        assert numbers(asdict(figures_of(thinned))) == pytest.approx(
            numbers(asdict(figures_of(full_history))), abs=1e-3
        )
        assert thinned_state.learning.full_history(0) == exact.learning.full_history(0)
    for end in (min, max):
        for name in ("loss", "wait_s", "bytes"):
            assert len({end(getattr(commit, name) for commit in kept.commits) for kept in (thinned, full_history)}) == 1
        for slot in range(4):
            assert len({end(step.grad_norm or 0 for step in kept.steps[slot]) for kept in (thinned, full_history)}) == 1
    for slot in range(4):
        stretches = thinned_state.lane(slot)
        assert all(before.end == after.start for before, after in pairwise(stretches))
        for bucket, seconds in exact.buckets(slot).items():
            drawn_s = sum(stretch.seconds for stretch in stretches if bucket_of(stretch.bucket) == bucket)
            assert drawn_s == pytest.approx(seconds, abs=1e-3)


@pytest.mark.slow
def test_the_state_does_not_grow_with_the_run(tmp_path: Path) -> None:
    sizes = []
    for syncs in (SYNCS, 4 * SYNCS):
        write_long_log(tmp_path / str(syncs), syncs, fails=0)
        sizes.append(len(json.dumps(to_json(RunHistory.of(tmp_path / str(syncs)), log_cache._classes()))))
    # The tokens of each outer step are 22 bytes of JSON. Without thinning, one adds 2,000.
    assert sizes[1] - sizes[0] < 3 * SYNCS * 40


@pytest.mark.parametrize("every", [1, 150])
def test_page_gets_the_extremes_however_rarely_it_is_updated(tmp_path: Path, every: int) -> None:
    log = write_long_log(tmp_path, 1)
    page_state, messages = PageState(tmp_path, CLOCK), list[Record]()
    for first in range(2, 152, every):
        log.extend(tmp_path, range(first, first + every))
        page_state.read()
        messages += page_state.take_changes().get("happenings", [])
    logged = [record["grad_norm"] for record in read_all(tmp_path / "metrics.jsonl")]
    drawn = [value for row in page_state.full_state()["grad_norm"]["rows"] for value in row[1:] if value is not None]
    assert (min(drawn), max(drawn)) == (min(logged), max(logged))
    assert messages[-20:] == page_state.full_state()["happenings"]


@pytest.mark.slow
def test_a_report_is_drawn_of_a_thinned_run(tmp_path: Path) -> None:
    write_long_log(tmp_path, 200)
    assert page.write([tmp_path], CLOCK).runs[0].figures.syncs_committed == 200


def test_a_run_has_its_states_saved_and_never_waits_for_that(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The process that saves has the real limits.
    write_long_log(tmp_path, 2000)
    disk_answers, popen, started = threading.Event(), subprocess.Popen, list[object]()

    def stalled(*arguments: Any, **options: Any) -> Any:
        started.append(arguments)
        disk_answers.wait()
        return popen(*arguments, **options)

    monkeypatch.setattr(subprocess, "Popen", stalled)
    monkeypatch.setattr(cache_keeper, "RECORDS", 3)
    view = cache_keeper.CacheKeepingView()
    view.on_event({"t": START, "event": "run_started", "replicas": 4, "run_dir": str(tmp_path)})
    for step in range(20):
        view.on_metrics({"t": START, "replica": 0, "step": step})
    disk_answers.set()
    assert view._renewal is not None
    view._renewal.join()
    assert len(started) == 1
    assert all(log_cache.load(tmp_path, kind) for kind in (RunState, RunHistory))


def test_the_process_that_saves_ends_with_the_controller(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "events.jsonl")
    (tmp_path / "metrics.jsonl").write_bytes(bytes(8 << 20))
    program = f"import sys, {cache_keeper.__name__} as keeper; keeper._renew_in_subprocess(sys.argv[1])"
    command = [sys.executable, "-c", program, tmp_path]
    with psutil.Popen(command, stderr=subprocess.PIPE) as controller:
        # The helper lowers its priority as it begins. Then it waits for ever for a writer of the log.
        wait_until(lambda: any(helper.nice() > controller.nice() for helper in controller.children()))
        controller.kill()
        # The output ends when the helper does.
        assert controller.communicate(timeout=100)[1] == b""
