"""What the fork server imports."""

import os
import subprocess
import sys

import pytest

from elastic_train.replica.startup.fork_supervisor import RANK_MODULES, SCRIPT_MODULES, ForkSupervisor


@pytest.mark.slow
def test_the_preloaded_modules_do_not_import_monarch() -> None:
    program = f"import sys, {', '.join(RANK_MODULES)}; assert 'monarch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_a_script_finds_no_library_imported_that_has_read_its_variables() -> None:
    unwanted = {"monarch", "datasets", "huggingface_hub", "transformers", "torchtitan"}
    program = f"import sys, {', '.join(SCRIPT_MODULES)}; assert not (found := {unwanted} & set(sys.modules)), found"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(("given", "seed"), [("7", "7"), ("random", "0")])
def test_the_ranks_of_a_script_get_a_fixed_hash_seed(monkeypatch: pytest.MonkeyPatch, given: str, seed: str) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", given)
    monkeypatch.setattr(ForkSupervisor, "_start", lambda _: False)
    with ForkSupervisor({}, accelerators=False, modules=SCRIPT_MODULES):
        assert os.environ["PYTHONHASHSEED"] == seed
    assert os.environ["PYTHONHASHSEED"] == given
