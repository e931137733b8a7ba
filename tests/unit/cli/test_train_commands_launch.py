"""``launch`` and the commands that plan, without a run."""

import pytest

from elastic_train.cli import train_commands

pytestmark = pytest.mark.usefixtures("in_tmp_path")


@pytest.fixture(autouse=True)
def script(tmp_path):
    (tmp_path / "train.py").write_text("import model")
    (tmp_path / "model.py").write_text("")


def test_all_words_after_the_script_are_its_own(call, monkeypatch):
    configs = []
    monkeypatch.setattr(train_commands, "_train", lambda loaded, *_, **__: configs.append(loaded.config) or 0)
    words = ("--compile.enable", "--job.config_file", "a b.toml", "--help", "--training.steps", "1", '"\\é')

    assert call("launch", "--training.steps", "7", "--checkpoint.enable", "train.py", *words)[0] == 0

    (config,) = configs
    assert (config.job.script[1:], config.training.steps, config.checkpoint.enable) == (words, 7, True)


def test_the_dry_run_names_the_files_and_makes_up_no_model(call):
    flags = ("--dry_run", "--training.steps", "7", "--scheduler.kind", "slurm")

    code, out, err = call("launch", *flags, "train.py")

    assert code == 0, err
    assert "the hosts are sent the Python code in model.py, train.py" in out + err
    assert "#SBATCH" in out
    assert not [word for word in ("parameters", "FSDP", "tokens") if word in out + err]
