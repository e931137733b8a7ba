"""What the fork server imports."""

import subprocess
import sys

import pytest

from elastic_train.replica.startup.fork_supervisor import RANK_MODULES, SCRIPT_MODULES


@pytest.mark.slow
def test_the_preloaded_modules_do_not_import_monarch() -> None:
    program = f"import sys, {', '.join(RANK_MODULES)}; assert 'monarch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_a_script_finds_no_library_imported_that_has_read_its_variables() -> None:
    unwanted = {"monarch", "datasets", "huggingface_hub", "transformers", "torchtitan"}
    program = f"import sys, {', '.join(SCRIPT_MODULES)}; assert not (found := {unwanted} & set(sys.modules)), found"
    subprocess.run([sys.executable, "-c", program], check=True)
