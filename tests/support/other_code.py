"""Installations of the package that a host may have, as folders for its PYTHONPATH."""

import shutil
from pathlib import Path

from elastic_train.release import BUILD_FILE, code_digest
from tests.support.paths import ROOT

GREETING = f"code_digest {code_digest()}"
"""The first line of a worker that has this code."""
WITHOUT_TLS = "host_worker.py: error: unrecognized arguments: --tls"
"""The last line of a worker of release 0.1, in a run with TLS."""


def copy_package(folder: Path, *, version: str, changed: bool = False) -> None:
    """Copy the package as a wheel installs it. Its bytecode is copied too, so that it starts as fast."""
    package = Path(shutil.copytree(ROOT / "elastic_train", folder / "elastic_train"))
    (package / BUILD_FILE).write_text(version)
    if changed:
        with (package / "clock.py").open("a") as module:
            module.write("CHANGED = True\n")


def write_old_release(folder: Path) -> None:
    """Write what releases 0.1 to 0.3 have of a version."""
    (folder / "elastic_train").mkdir(parents=True)
    (folder / "elastic_train" / "__init__.py").write_text('__version__ = "0.1.0"\n')
