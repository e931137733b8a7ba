"""Git repositories for tests, whatever the user's own settings of git are."""

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.paths import ROOT

_SOURCE = ("elastic_train", "configs", "pyproject.toml", "hatch_build.py", "constraints.txt", "README.md", "LICENSE")


def git(folder: Path, *words: str, date: str = "2026-01-02T03:04:05Z") -> str:
    variables = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    variables |= {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_COMMITTER_DATE": date}
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *words]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=True).stdout.strip()


def commit_all(folder: Path, **options: str) -> str:
    """Commit all that is in a folder, which need not be a repository yet, and return the commit's hash."""
    folder.mkdir(exist_ok=True)
    git(folder, "init")
    git(folder, "add", "--all")
    git(folder, "commit", "--allow-empty", "--message=test", **options)
    return git(folder, "rev-parse", "HEAD")


def copy_source(folder: Path) -> Path:
    """Copy what a build of the package needs, with any uncommitted changes, into ``folder``."""
    folder.mkdir(exist_ok=True)
    for name in (*_SOURCE, ".gitignore", ".gitattributes", ".git_archival.txt"):
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, folder)
    return folder
