"""Spin checks the model of the commit protocol."""

import re
import shutil
import subprocess

import pytest

from tests.support.paths import ROOT
from tests.support.skipping import skip_outside_ci

pytestmark = pytest.mark.slow


def check(folder, *flags):
    """Return the output of a search through all states."""
    if not (shutil.which("spin") and shutil.which("gcc")):
        skip_outside_ci("needs spin and gcc")
    for command in (
        ["spin", *flags, "-a", ROOT / "scripts/commit_model.pml"],
        ["gcc", "-O0" if flags else "-O2", "-DSAFETY", "-DBFS", "-o", "pan", "pan.c"],
    ):
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return subprocess.run(["./pan", "-E"], cwd=folder, check=False, capture_output=True, text=True).stdout


def test_every_living_replica_holds_a_commit_of_the_log_in_all_states(tmp_path):
    output = check(tmp_path)

    assert "errors: 0" in output
    assert not re.search("Search not completed|too small|out of memory", output)
    assert int(re.search(r"(\d+) states, stored", output)[1]) > 100_000


@pytest.mark.parametrize("flag", ["ANY_PARENT", "ANY_COPY", "SKIPS_SILENT", "OLDEST_WINS", "OLD_ANSWERS"])
def test_the_model_fails_without_any_one_rule(tmp_path, flag):
    assert "assertion violated" in check(tmp_path, f"-D{flag}")
