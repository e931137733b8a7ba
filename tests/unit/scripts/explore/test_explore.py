import json
import os
import signal
import subprocess
import sys
from unittest.mock import patch

import pytest

from scripts.explore.__main__ import main
from scripts.explore.schedule import Kind
from scripts.explore.search import search
from scripts.explore.world import World
from scripts.testbed.launched_run import ROOT
from tests.support.explorer import SEEDS_OF_CI

SLOW = [pytest.mark.slow, pytest.mark.timeout(3600)]


def explore(*flags, **environment):
    command = [sys.executable, "-m", "scripts.explore", "--json", *map(str, flags)]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def interrupted_search():
    def step_s(world, usual_step_s=World.step_s):
        signal.raise_signal(signal.SIGINT)
        return usual_step_s(world)

    with patch.object(World, "step_s", step_s):
        return search(0, schedules=100, seconds=None, jobs=1, failures=1)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(SEEDS_OF_CI[:250], marks=pytest.mark.timeout(900)),
        # CI plays these at the lowest priority, beside its other tests.
        pytest.param(SEEDS_OF_CI[250:1000], marks=SLOW),
        pytest.param(SEEDS_OF_CI[1000:1500], marks=[*SLOW, pytest.mark.extended]),
        pytest.param(SEEDS_OF_CI[1500:], marks=[*SLOW, pytest.mark.extended]),
    ],
    ids=str,
)
def test_no_schedule_breaks_a_promise(seeds):
    code, result = explore("--first_seed", seeds.start, "--schedules", len(seeds))

    assert result["failures"] == []
    assert (code, result["schedules"], result["violations"], result["next_seed"]) == (0, len(seeds), 0, seeds.stop)
    assert set(result["faults"]) == set(Kind)
    reached = {"doubt_settled", "caught_up", "fenced", "run_restored", "run_resumed", "replica_left", "lighthouse_lost"}
    assert {*reached, "link_broken"} <= set(result["events"])


@pytest.mark.slow
@pytest.mark.extended
def test_a_failure_is_shrunk_and_replays_from_its_seed_in_any_process():
    bug = ("--bug", "heal_keeps_the_read_position")
    code, found = explore(*bug, "--seconds", 60, "--failures", 1, "--jobs", 2)
    first = found["failures"][0]
    replays = [explore(*bug, "--replay", first["seed"], PYTHONHASHSEED=str(number)) for number in (1, 2)]

    assert (code, first["promise"]) == (1, "each_sample_once")
    assert replays[0] == replays[1]
    code, replay = replays[0]
    assert (code, replay["schedule"]) == (1, first["shrunk"])
    assert "VIOLATION of each_sample_once" in replay["trace"][-1]


@pytest.mark.slow
def test_an_interrupt_ends_a_search_with_its_result_and_is_no_fault(in_own_process):
    findings = in_own_process(interrupted_search)

    assert (findings.is_interrupted, findings.schedules, findings.failures) == (True, 20, [])


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--schedules 0", "'0' is no whole number of at least 1"),
        ("--jobs x", "'x' is no whole number"),
        ("--first_seed -1", "'-1' is no whole number"),
        ("--seconds nan", "'nan' is no time"),
        ("--bug none_such", "there is no bug 'none_such'"),
        ("--whole", "--whole needs --replay"),
        ("--replay 3 --seconds 5", "--replay plays one seed"),
    ],
)
def test_a_wrong_flag_is_refused(flags, said, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(flags.split())

    assert said in capsys.readouterr().err
