import subprocess
import sys

import pytest

from elastic_train.config import RunConfig, load_config, reference
from elastic_train.config.keys import keys
from tests.support.paths import CONFIGS, ROOT


def test_the_reference_is_what_the_schema_says():
    done = subprocess.run(
        [sys.executable, "-m", "elastic_train.config.reference", "--check"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_the_reference_file_is_the_default_config():
    loaded = load_config(CONFIGS / "reference.toml", {}, {})
    assert loaded.config == RunConfig()
    assert loaded.notes == ()


def test_the_reference_file_shows_every_key():
    text = reference.toml_reference()
    for key in keys().values():
        assert f"\n{key.field} = " in text or f"\n#{key.field} =" in text


def test_a_key_that_turns_itself_on_has_no_empty_condition():
    assert "Only with ." not in " ".join(reference.toml_reference().replace("#", "").split())


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(reference, "FILE", tmp_path / "configs" / "reference.toml")
    return reference.FILE


def test_the_check_passes_only_for_the_written_file(file):
    assert reference.main(["--check"]) is not None
    assert reference.main([]) is None
    assert reference.main(["--check"]) is None
    file.write_text("old")
    assert f"{file} is out of date" in reference.main(["--check"])


def test_other_arguments_are_refused(file):
    assert reference.main(["--chekc"]) is not None
    assert not file.exists()
