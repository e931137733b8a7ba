"""`watch` follows a run that another terminal drives, to its end."""

import errno
import io
import json
import os
import re
import threading
from pathlib import Path

from rich.console import Console

from elastic_train.observe.live import watch
from elastic_train.storage.line_file import LineFile
from tests.support import walkthrough
from tests.support.clocks import ManualClock
from tests.support.programs import dead_pid
from tests.support.views import name_controller, written_to
from tests.support.walkthrough import START


def watched(run_dir: Path) -> tuple[bool, str]:
    console = Console(file=io.StringIO(), width=100)
    ended = watch(run_dir, console=console, clock=ManualClock(START + 12.0))
    return ended, written_to(console)


def test_watch_prints_events_and_summary_of_a_finished_run(run_dir: Path) -> None:
    ended, text = watched(walkthrough.write(run_dir))
    assert ended
    assert "replica 0 trains again at step 41, 3.80 s after its failure" in text
    assert "run tiny succeeded: 60 of 60 steps" in text


def test_watch_ends_when_the_run_ends(run_dir: Path) -> None:
    walkthrough.write(run_dir, upto=12.0)
    name_controller(run_dir, os.getpid())
    seen: list[tuple[bool, str]] = []
    looking = threading.Thread(target=lambda: seen.append(watched(run_dir)))
    looking.start()
    log = LineFile(run_dir / "events.jsonl")
    for event in walkthrough.events():
        if event["t"] > START + 12.0:
            log.append(event)
    log.close()
    looking.join(60)
    assert not looking.is_alive()
    ((ended, text),) = seen
    assert ended
    assert text.count("succeeded") == 1


def test_watch_reports_a_killed_controller(run_dir: Path) -> None:
    walkthrough.write(run_dir, upto=12.0)
    pid = dead_pid()
    name_controller(run_dir, pid)
    ended, text = watched(run_dir)
    assert not ended
    assert f"the controller (process {pid}) is gone" in text


def test_a_controller_on_another_machine_is_not_looked_for_here(run_dir: Path) -> None:
    walkthrough.write(run_dir)
    (run_dir / "controller.json").write_text(json.dumps({"pid": dead_pid(), "host": "elsewhere", "socket": ""}))
    assert watched(run_dir)[0]


class Deaf(io.StringIO):
    """Its reader is gone."""

    def write(self, _: str) -> int:
        raise OSError(errno.EPIPE, "Broken pipe")


def test_watch_ends_when_its_output_has_no_reader(run_dir: Path) -> None:
    """As in `watch | head`, of a run that goes on."""
    walkthrough.write(run_dir, upto=12.0)
    name_controller(run_dir, os.getpid())
    assert watch(run_dir, console=Console(file=Deaf()), clock=ManualClock(START + 12.0))


def test_a_pipe_gets_the_past_in_the_order_of_time(run_dir: Path) -> None:
    _, text = watched(walkthrough.write(run_dir))

    times = [float(time) for time in re.findall(r"^\S+ +([\d.]+) s  ", text, re.MULTILINE)]
    assert " s  step " in text
    assert times == sorted(times)
