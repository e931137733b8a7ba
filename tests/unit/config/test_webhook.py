"""The URL of alerts.webhook is in no config, message or file."""

import json
import os
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train import cli
from elastic_train.config import ConfigError, RunConfig, load_config, to_toml
from elastic_train.config.schema import AlertsConfig
from elastic_train.config.webhook import VARIABLE, webhook_problems, without_url
from elastic_train.orchestrator.scheduler.slurm import commands, controller_job

URL = "https://hooks.example.org/services/T0/B0/s3cr3t"


def load(tmp_path, line, environ=None):
    (tmp_path / "run.toml").write_text(f"[alerts]\n{line}\n")
    return load_config(tmp_path / "run.toml", {}, environ or {})


@pytest.mark.parametrize("value", [URL, f" {URL}\n"])
def test_a_stored_config_names_a_variable_which_a_resume_reads(tmp_path, value):
    loaded = load(tmp_path, f"webhook = {json.dumps(value)}")
    assert loaded.webhook == URL
    assert "s3cr3t" not in repr(loaded)
    (stored := tmp_path / "config.toml").write_text(to_toml(loaded.config))
    assert [load_config(stored, {}, environ).webhook for environ in ({}, {VARIABLE: URL})] == ["", URL]


@pytest.mark.parametrize("name", ["$HOOK", "${HOOK}"])
def test_it_may_name_a_variable(tmp_path, name):
    assert load(tmp_path, f'webhook = "{name}"', {"HOOK": f"{URL}\n"}).webhook == URL


@pytest.mark.parametrize(
    "line",
    [
        'webhook = "hooks.example.org/s3cr3t"',
        'webhook = "file:///s3cr3t"',
        'webhook = "https://me:s3cr3t@example.org"',
        'webhook = "https://example.org:s3cr3t"',
        f'webhook = ["{URL}"]',
        f"webhook = {URL}",
        f"webhook = “{URL}”",
        f'webhok = "{URL}"',
    ],
)
def test_a_mistake_is_refused_without_the_url(tmp_path, line):
    with pytest.raises(ConfigError, match=r"run\.toml:2") as raised:
        load(tmp_path, line)
    assert "s3cr3t" not in str(raised.value)


@pytest.mark.parametrize(
    "words",
    [
        ["run", "llama3_tiny", "--dry_run", "--alerts.webhook", f"{URL}0"],
        ["submit", "llama3_tiny", "--scheduler.kind", "slurm", "--run_dir", "job"],
        [
            "manifests",
            "llama3_tiny",
            "--scheduler.kind",
            "kubernetes",
            "--scheduler.kubernetes.image",
            "x",
            "--out",
            "k",
        ],
    ],
)
def test_no_command_prints_or_writes_it_and_a_job_of_slurm_inherits_it(tmp_path, monkeypatch, capsys, words):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(controller_job, "check_scheduler", lambda config: None)
    monkeypatch.setattr(commands, "sbatch", sbatch := mock.Mock(return_value="7"))
    with mock.patch.dict(os.environ), pytest.raises(SystemExit, match="0"):
        cli.main([*words, "--alerts.webhook", URL])
    texts = [*capsys.readouterr(), *(path.read_text() for path in tmp_path.rglob("*") if path.is_file())]
    assert "s3cr3t" not in "".join(texts)
    assert [call.args[1][VARIABLE] for call in sbatch.call_args_list] == [URL] * (words[0] == "submit")


@given(st.sampled_from(["", "$", "http://", "https://["]), st.text())
def test_fuzz_any_value_is_refused_or_leaves_only_a_variable(start, rest):
    config = RunConfig(alerts=AlertsConfig(webhook=start + rest))
    if not list(webhook_problems(config)):
        assert without_url(config, {})[0].alerts.webhook.strip()[:1] in ("", "$")
