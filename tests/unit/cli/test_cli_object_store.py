"""What the commands that prepare a run say and write if its checkpoints lie on an object store."""

import json
from pathlib import Path

import pytest

from elastic_train.config import load_config
from elastic_train.storage import store_client, store_path
from elastic_train.tools.doctor.diagnosis import checks_of, run_checks

URL = "s3://bucket/run"
KEYS = {"AWS_ACCESS_KEY_ID": "the-hunter", "AWS_SECRET_ACCESS_KEY": "hunter2"}
NAMES = (*KEYS, "AWS_ENDPOINT_URL")
KUBERNETES = "kubernetes --image r/i:1"


@pytest.fixture(autouse=True)
def without_the_extra(tmp_path, monkeypatch):
    def no_client(*_, **__):
        raise ImportError

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fsspec.filesystem", no_client)
    store_client.renew_clients()
    for name in store_path.CLIENT_VARIABLES["s3"]:
        monkeypatch.delenv(name, raising=False)
    for name, value in (KEYS | {"AWS_ENDPOINT_URL": "http://127.0.0.1:9"}).items():
        monkeypatch.setenv(name, value)


def init(call, scheduler):
    code, out, err = call("init", "--store", URL, "--scheduler", *scheduler.split())
    assert code == 0, err
    return out


def config(**flags):
    return load_config(Path("my_run.toml"), flags, {}).config


def doctor(config, name):
    findings = run_checks([check for check in checks_of(config) if check.name == name])
    return [(checked.finding.level, checked.finding.text) for checked in findings]


@pytest.mark.parametrize(
    ("scheduler", "passed"),
    [("local", ()), ("slurm", ()), ("ssh --hosts a,b", NAMES), (KUBERNETES, NAMES), ("skypilot", NAMES)],
)
def test_init_passes_the_variables_on_by_name_and_asks_for_no_shared_folder(call, scheduler, passed):
    text = init(call, scheduler) + Path("my_run.toml").read_text(encoding="utf-8")

    assert (config().checkpoint.folder, config().scheduler.environment) == (URL, passed)
    assert not [word for word in ("hunter", "shared volume", "must see") if word in text]


@pytest.mark.parametrize(("scheduler", "level"), [("ssh --hosts a,b", "error"), (KUBERNETES, "warning")])
def test_the_doctor_names_a_missing_extra_and_variables_that_stay_here(call, scheduler, level):
    init(call, scheduler)

    (refusal,) = doctor(config(), "store")
    _, note = doctor(config(**{"scheduler.environment": json.dumps(list(KEYS))}), "store")
    (weights,) = doctor(config(**{"checkpoint.initial_load_path": f"{URL}/step-1"}), "weights")

    assert (refusal[0], weights[1]) == (level, refusal[1])
    assert refusal[1].startswith("s3:// needs s3fs")
    assert note == ("warning", "the hosts do not get this machine's AWS_ENDPOINT_URL")
    assert [level for level, _ in doctor(config(), "run folder")] == ["ok"]


def test_a_dry_run_needs_no_store(call):
    init(call, "ssh --hosts 127.0.0.2,127.0.0.3")

    code, out, _ = call("run", "my_run.toml", "--dry_run", "--scheduler.environment", json.dumps(list(KEYS)))

    assert code == 0
    assert f"from one replica to {URL};" in out
    assert "note: a run would not start on this machine: s3:// needs s3fs" in out
    assert "note: the hosts do not get this machine's AWS_ENDPOINT_URL:" in out
    assert "hunter" not in out


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ((), "does not get this machine's values of AWS_ACCESS_KEY_ID, "),
        (("--scheduler.environment", "[]"), "the pods need credentials"),
        (("--scheduler.kubernetes.environment_from", '["keys"]'), ""),
    ],
)
def test_manifests_hold_no_credentials_and_say_where_to_put_them(call, flags, expected):
    init(call, KUBERNETES)

    code, out, err = call("manifests", "my_run.toml", *flags)

    assert (code, expected in err, "into a Secret" in err) == (0, True, bool(expected))
    assert "hunter" not in out + err
