"""How the runs of a sweep are started, ended and found again, with small commands in their place."""

import asyncio
import io
import os
import signal
import sys
import types

import pytest
from rich.console import Console

from elastic_train.cli import main
from elastic_train.config import EnvironmentProblem
from elastic_train.events import read_all
from elastic_train.orchestrator.run_end import RunResult
from elastic_train.orchestrator.visible_devices import Accelerators
from elastic_train.tools.sweep import runner as conducting
from elastic_train.tools.sweep.grid import make_grid
from elastic_train.tools.sweep.results import SweepFolder
from elastic_train.tools.sweep.runner import Launch, Launcher, places, runs_that_fit
from tests.support import walkthrough

ONE: list[dict[str, str]] = [{}]
"""Place for one run at a time."""

WAITS = """
import signal, sys
signal.signal(signal.SIGINT, lambda *_: sys.exit(130))
print("up", flush=True)
signal.pause()
"""


@pytest.fixture
def grid(tmp_path):
    config = tmp_path / "small.toml"
    config.write_text('[model]\nflavor = "tiny"\n')
    return make_grid(config, {"diloco.sync_every": "5,10,20"}, {})


@pytest.fixture
def folder(tmp_path, grid):
    return SweepFolder(tmp_path / "sweep", grid)


@pytest.fixture
def console():
    return Console(file=io.StringIO())


class StandIn:
    """Leaves the folder of a run that succeeded, or ends with an exit code, for each point in turn."""

    def __init__(self, monkeypatch, codes):
        self.started = []
        self._codes = codes
        monkeypatch.setattr(conducting, "command", self.command)

    def command(self, config, run_dir):
        self.started.append(config.stem)
        code = self._codes.get(config.stem[:2], 0)
        if code:
            return (sys.executable, "-c", f"import sys; print('elastic-train: no'); sys.exit({code})")
        walkthrough.write(run_dir)
        return (sys.executable, "-c", "")


def test_a_point_is_run_by_the_real_command_line_with_its_own_config(grid, folder, monkeypatch, capsys):
    taken = []

    def run(config, notes, **given):
        taken.append((config, given))
        return RunResult(status="succeeded")

    orchestrator = types.ModuleType("elastic_train.orchestrator.run")
    orchestrator.__dict__["run"] = run
    monkeypatch.setitem(sys.modules, orchestrator.__name__, orchestrator)
    point = grid.points[1]
    interpreter, *words = conducting.command(folder.config(point), folder.next_run(point))
    assert (interpreter, words[:3]) == (sys.executable, ["-P", "-m", "elastic_train"])
    with pytest.raises(SystemExit) as ended:
        main(words[3:])
    assert ended.value.code == 0
    ((config, given),) = taken
    assert config == point.config
    assert (given["run_dir"], given["resume"]) == (folder.next_run(point), None)


def test_what_failed_runs_again_and_what_succeeded_does_not(grid, folder, console, monkeypatch):
    first = StandIn(monkeypatch, {"02": 1})
    done = conducting.run_missing(grid, folder, ONE, console)
    assert [name[:2] for name in first.started] == ["01", "02", "03"]
    assert [name[:2] for name in done.runs] == ["01", "03"]
    folder.next_run(grid.points[1]).mkdir()  # what the run that failed has left

    again = StandIn(monkeypatch, {})
    done = conducting.run_missing(grid, SweepFolder(folder.path, grid), ONE * 2, console)
    assert [name[:2] for name in again.started] == ["02"]
    assert [run.name for run in done.runs.values()] == ["run-1", "run-2", "run-1"]
    assert not done.interrupted
    assert all(read_all(run / "events.jsonl") for run in done.runs.values())

    idle = StandIn(monkeypatch, {})
    assert conducting.run_missing(grid, folder, ONE, console).runs == done.runs
    assert idle.started == []


def test_latest_and_status_follow_the_runs_that_began(grid, folder, console, monkeypatch, capsys):
    StandIn(monkeypatch, {"03": 1})
    done = conducting.run_missing(grid, folder, ONE, console)
    newest = done.runs[grid.points[1].name]
    assert (folder.path / "latest").resolve() == (folder.path.parent / "latest").resolve() == newest

    with pytest.raises(SystemExit) as ended:
        main(["status", str(folder.path)])
    assert ended.value.code == 0
    assert f"{grid.points[0].name}/run-1" in capsys.readouterr().out


def test_progress_is_told_in_lines_where_there_is_no_terminal(console, tmp_path):
    progress = conducting.SweepProgress(1, 0, console, lambda run_dir: None)
    progress.began("point", tmp_path / "run", 4)
    walkthrough.write(tmp_path / "run")
    progress.ended("point", "")
    assert "point: step " in console.file.getvalue()


def test_what_is_wrong_for_one_point_is_not_tried_for_all(grid, folder, console, monkeypatch):
    StandIn(monkeypatch, {"01": 2, "02": 2, "03": 2})
    with pytest.raises(EnvironmentProblem, match=r"^no$"):
        conducting.run_missing(grid, folder, ONE, console)
    assert len(list(folder.path.glob("*/run-1.log"))) == 1


def test_a_folder_takes_no_other_sweep(tmp_path, grid, folder):
    other = make_grid(tmp_path / "small.toml", {"diloco.sync_every": "5,50"}, {})
    with pytest.raises(EnvironmentProblem, match="holds another sweep"):
        SweepFolder(folder.path, other)
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "thing").touch()
    with pytest.raises(EnvironmentProblem, match="is not empty and holds no sweep"):
        SweepFolder(tmp_path / "full", grid)


def test_one_sweep_at_a_time_works_in_a_folder(grid, folder, console):
    with folder.held(), pytest.raises(EnvironmentProblem, match="another elastic-train sweep is at work"):
        conducting.run_missing(grid, folder, ONE, console)


def test_an_interrupt_ends_what_runs_and_starts_nothing_more(tmp_path):
    class Impatient:
        """Presses Ctrl-C as soon as something runs."""

        def __init__(self):
            self.heard = []

        def began(self, launch):
            self.pressing = asyncio.get_running_loop().create_task(self.press(launch))

        async def press(self, launch):
            while "up" not in launch.console.read_text():
                await asyncio.sleep(0)
            os.kill(os.getpid(), signal.SIGINT)

        def interrupted(self, living):
            self.heard.append(living)

        def ended(self, launch, code):
            self.heard.append((launch.name, code))

    person = Impatient()
    launches = [
        Launch(name=name, command=(sys.executable, "-c", WAITS), console=tmp_path / name) for name in ("a", "b")
    ]
    launcher = Launcher(ONE, person)
    assert asyncio.run(launcher.run(launches)) == {"a": 130}
    assert person.heard == [1, ("a", 130)]
    assert launcher.interrupted


def machine(accelerators: int) -> Accelerators:
    return Accelerators("CUDA_VISIBLE_DEVICES", tuple(map(str, range(accelerators))))


def test_so_many_run_as_have_cores_memory_and_accelerators(grid):
    configs, plenty = [point.config for point in grid.points], 1 << 40
    assert {config.orchestrator.replicas for config in configs} == {2}
    assert runs_that_fit(configs, machine(0), cores=1, memory=plenty) == 1
    assert runs_that_fit(configs, machine(0), cores=9, memory=plenty) == 4
    assert runs_that_fit(configs, machine(0), cores=9, memory=10 << 30) == 2
    assert runs_that_fit(configs, machine(6), cores=99, memory=plenty) == 3


def test_runs_at_a_time_get_accelerators_of_their_own(grid):
    configs = [point.config for point in grid.points]
    shares = places(configs, machine(5), 2)
    assert shares == [{"CUDA_VISIBLE_DEVICES": "0,1"}, {"CUDA_VISIBLE_DEVICES": "2,3"}]
    assert places(configs, machine(0), 2) == places(configs, machine(5), 1) * 2 == [{}, {}]
    with pytest.raises(EnvironmentProblem, match="--jobs 3 needs 6 accelerators, 2 for each run, and there are 5"):
        places(configs, machine(5), 3)


def test_a_command_gets_the_variables_of_its_place(tmp_path):
    class Silent:
        def began(self, launch): ...
        def ended(self, launch, code): ...
        def interrupted(self, living): ...

    shows = (sys.executable, "-c", "import os; print(os.environ['PLACE'], os.environ['PATH'])")
    launch = Launch(name="a", command=shows, console=tmp_path / "a")
    assert asyncio.run(Launcher([{"PLACE": "here"}], Silent()).run([launch])) == {"a": 0}
    assert launch.last_line() == f"here {os.environ['PATH']}"
