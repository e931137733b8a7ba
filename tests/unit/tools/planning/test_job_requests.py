"""What a scheduler would be asked: the same words as in a run."""

import shlex

import pytest

from elastic_train.config import EnvironmentProblem, RunConfig, load_config
from elastic_train.orchestrator.monarch_env import SETTINGS
from elastic_train.orchestrator.scheduler.queue import BatchQueue, JobLook, JobRequest
from elastic_train.tools.planning import job_requests
from elastic_train.tools.planning.job_requests import requests_of

pytestmark = pytest.mark.usefixtures("clean_monarch_environment")


@pytest.fixture
def make(tmp_path):
    def make(**overrides: str) -> RunConfig:
        file = tmp_path / "run.toml"
        file.write_text('[model]\nflavor = "tiny"\n')
        return load_config(file, overrides, {}).config

    return make


def test_local_scheduler_has_no_requests(make):
    assert requests_of(make()) == ()


def test_a_remote_shell_gets_monarchs_settings_and_the_program(make):
    overrides = {"scheduler.kind": "ssh", "scheduler.hosts": '["me@10.0.0.7", "10.0.0.8"]'}
    (request,) = requests_of(make(**overrides, **{"scheduler.python": "/opt/python"}))

    *shell, host, command = shlex.split(request.text)
    assert (shell[0], shell[-2:], host) == ("ssh", ["-o", "BatchMode=yes"], "me@10.0.0.7")
    words = shlex.split(command)
    assert words[:2] == ["exec", "env"]
    assert {word.partition("=")[0] for word in words[2 : 2 + len(SETTINGS)]} == SETTINGS.keys()
    assert words[2 + len(SETTINGS)] == "/opt/python"
    assert words[words.index("--address") + 1] == "10.0.0.7"


def test_a_host_of_unknown_address_is_named(make, monkeypatch):
    def unknown(shell, host: str) -> str:
        raise OSError(-2, "Name or service not known")

    monkeypatch.setattr(job_requests, "host_address", unknown)
    overrides = {"scheduler.kind": "ssh", "scheduler.hosts": '["me@nowhere"]', "orchestrator.replicas": "1"}
    (request,) = requests_of(make(**overrides))
    assert "--address nowhere " in request.text


class Sheet(BatchQueue):
    """A batch system that only writes down what it is asked."""

    part_variable = "PART"
    host_variable = "NODE"

    def submit(self, request: JobRequest) -> str:
        raise AssertionError("nothing may be asked")

    def look(self, job: str) -> JobLook:
        raise AssertionError("nothing may be asked")

    def cancel(self, job: str) -> None:
        raise AssertionError("nothing may be asked")

    def describe(self, request: JobRequest) -> str:
        return f"{request.hosts} x {shlex.join(request.command)}\n"


@pytest.fixture
def sheet(monkeypatch):
    monkeypatch.setattr(job_requests, "make_queue", lambda config, logs: Sheet())


def test_a_batch_system_describes_the_job_of_the_first_replica(make, sheet):
    overrides = {"scheduler.kind": "slurm", "orchestrator.advertise_host": "10.1.2.3", "scheduler.port": "7000"}
    (request,) = requests_of(make(**overrides))

    hosts, _, command = request.text.partition(" x ")
    words = shlex.split(command)
    assert hosts == "1"
    assert words[words.index("--call") + 1] == "10.1.2.3:7000"
    assert words[words.index("--part_variable") + 1] == "PART"
    assert words[words.index("--host_variable") + 1] == "NODE"
    assert not request.text.endswith("\n")


def test_unknown_address_and_port_get_placeholders(make, sheet, monkeypatch):
    def unknown(config: RunConfig) -> RunConfig:
        raise EnvironmentProblem("no address but loopback")

    monkeypatch.setattr(job_requests, "with_addresses", unknown)
    (request,) = requests_of(make(**{"scheduler.kind": "slurm"}))
    assert "--call CONTROLLER:PORT" in request.text
    assert "PORT for a free port of the controller" in request.title
    assert "CONTROLLER for its address" in request.title
