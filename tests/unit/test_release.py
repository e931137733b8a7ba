import runpy
import shutil

import pytest
from packaging.version import Version

from elastic_train import release
from elastic_train.release import BUILD_FILE, RELEASE
from tests.support.paths import ROOT
from tests.support.repositories import commit_all, git


@pytest.fixture
def package(tmp_path):
    """A package of two modules, one of which is the real ``release``."""
    (folder := tmp_path / "clone" / "elastic_train").mkdir(parents=True)
    shutil.copy(release.__file__, folder)
    (folder / "module.py").write_bytes(b"a = 1\nb = 2\n")
    shutil.copy(ROOT / ".gitattributes", folder.parent)
    (folder.parent / ".git_archival.txt").write_text("$Format:%ct %H$\n")
    return folder


def ask(package, function):
    return runpy.run_path(str(package / "release.py"))[function]()


def test_a_checkout_names_its_commit_and_later_commits_have_higher_versions(package):
    first = commit_all(package.parent, date="2026-09-30T23:59:59+02:00")
    earlier = ask(package, "full_version")
    commit_all(package.parent, date="2026-10-01T00:00:00Z")

    assert earlier == f"{RELEASE}+20260930215959.g{first[:8]}" == str(Version(earlier))
    assert Version(RELEASE) < Version(earlier) < Version(ask(package, "full_version"))


def test_only_changes_to_the_package_count_as_modified(package):
    commit_all(package.parent)
    clean = ask(package, "full_version")

    (package.parent / "my_run.toml").touch()
    assert ask(package, "full_version") == clean
    (package / "module.py").write_text("a = 2")
    assert ask(package, "full_version") == f"{clean}.modified"


def test_a_download_without_the_repository_has_the_version_of_its_commit(package, tmp_path):
    commit_all(package.parent)
    git(package.parent, "archive", f"--output={tmp_path / 'main.zip'}", "HEAD")
    shutil.unpack_archive(tmp_path / "main.zip", tmp_path / "download")

    assert ask(tmp_path / "download" / package.name, "full_version") == ask(package, "full_version") != RELEASE


def test_a_copy_does_not_take_the_commit_of_a_repository_around_it(package, tmp_path):
    commit_all(tmp_path)

    assert ask(package, "full_version") == RELEASE


def test_without_git_a_checkout_has_only_the_release_and_a_build_its_own_version(package, monkeypatch):
    commit_all(package.parent)
    monkeypatch.setenv("PATH", "")

    assert ask(package, "full_version") == RELEASE
    (package / BUILD_FILE).write_text("0.4.0+1.gabc\n")
    assert ask(package, "full_version") == "0.4.0+1.gabc"


def test_the_digest_follows_the_modules_and_nothing_else(package):
    digest = ask(package, "code_digest")

    (package / "module.py").write_bytes(b"a = 1\r\nb = 2\r\n")
    (package / BUILD_FILE).write_text("0.4.0")
    (package / ".#module.py").symlink_to("an editor's lock")
    (package / ".ipynb_checkpoints").mkdir()
    (package / ".ipynb_checkpoints" / "module.py").touch()
    assert ask(package, "code_digest") == digest

    (package / "module.py").rename(package / "other.py")
    renamed = ask(package, "code_digest")
    (package / "other.py").write_text("a = 1\nb = 3\n")
    assert len({digest, renamed, ask(package, "code_digest")}) == 3
