"""What the fork server imports."""

import subprocess
import sys

import pytest

from elastic_train.replica.startup.fork_supervisor import RANK_MODULES


@pytest.mark.slow
def test_the_preloaded_modules_do_not_import_monarch() -> None:
    program = f"import sys, {', '.join(RANK_MODULES)}; assert 'monarch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)
