"""Jobs of SkyPilot: what it is asked, by the program that asks it, and what is made of its answers."""

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import ConfigError, EnvironmentProblem, load_config
from elastic_train.config.skypilot_schema import SkypilotConfig
from elastic_train.orchestrator.scheduler import skypilot
from elastic_train.orchestrator.scheduler.queue import JobPhase, JobRefused, JobRequest, QueueUnreachable
from elastic_train.orchestrator.scheduler.skypilot import SkypilotQueue

FAKE = Path(__file__).parents[3] / "fake_sky"
JOB = "replica-0-abc123-1"


class Cloud:
    """What the fake SkyPilot goes by, and was asked."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "sky.json"
        self.file.write_text("{}")
        self.python = folder / "python"
        self.python.write_text(f'#!/bin/sh\nPYTHONPATH="{FAKE}" FAKE_SKY="{self.file}" exec "{sys.executable}" "$@"\n')
        self.python.chmod(0o755)

    def set(self, **state: Any) -> None:
        self.file.write_text(json.dumps(json.loads(self.file.read_text()) | state))

    def cluster(self, launch: str = "SUCCEEDED", **cluster: Any) -> None:
        self.set(clusters={JOB: cluster}, requests={"launch-1": {"status": launch, "status_msg": None}})

    def calls(self, name: str) -> list[dict[str, Any]]:
        return [given for called, given in json.loads(self.file.read_text()).get("calls", []) if called == name]


@pytest.fixture
def cloud(tmp_path: Path) -> Cloud:
    return Cloud(tmp_path)


@pytest.fixture
def make(cloud: Cloud) -> Callable[..., SkypilotQueue]:
    return lambda **settings: SkypilotQueue(SkypilotConfig(**({"sdk_python": str(cloud.python)} | settings)))


def asked() -> JobRequest:
    return JobRequest(name=JOB, hosts=2, command=("python3", "-c", "print('a b')"), environment={"TOKEN": "s3cret"})


def test_what_is_asked_for_is_what_the_config_says(cloud, make):
    queue = make(
        infra="aws/us-east-1",
        accelerators="H100:8",
        cpus="16+",
        use_spot=True,
        disk_size=500,
        setup=("cd /opt", "pip install x"),
        idle_minutes=3,
    )
    assert queue.submit(asked()) == JOB
    (launched,) = cloud.calls("launch")
    assert launched == {
        "task": {
            "name": JOB,
            "setup": "cd /opt\npip install x",
            "run": """python3 -c 'print('"'"'a b'"'"')'""",
            "secrets": {"TOKEN": "s3cret"},
            "num_nodes": 2,
            "resources": {
                "infra": "aws/us-east-1",
                "accelerators": "H100:8",
                "cpus": "16+",
                "use_spot": True,
                "disk_size": 500,
            },
        },
        "cluster_name": JOB,
        "idle": 3,
        "down": True,
    }
    described = json.loads(queue.describe(asked()))
    assert described["secrets"] == {"TOKEN": "(secret)"}
    assert described["resources"] == launched["task"]["resources"]


def test_a_job_from_its_request_to_its_end(cloud, make):
    queue = make()
    job = queue.submit(asked())
    assert queue.look(job).reason == "looking for machines"
    assert queue.look(job).phase is JobPhase.PENDING
    cloud.cluster(launch="RUNNING", status="INIT", reason="waiting for ssh")
    assert (queue.look(job).phase, queue.look(job).reason) == (JobPhase.PENDING, "waiting for ssh")
    cloud.cluster(status="UP", nodes="m1, m2", job="SETTING_UP")
    assert queue.look(job).phase is JobPhase.PENDING
    cloud.cluster(status="UP", nodes="m1, m2", job="RUNNING")
    look = queue.look(job)
    assert (look.phase, look.reason, look.hosts) == (JobPhase.RUNNING, "", ("m1", "m2"))
    assert {"refresh": "AUTO"} in cloud.calls("status")
    queue.cancel(job)
    assert cloud.calls("down") == [{"cluster_name": JOB}]
    assert cloud.calls("api_cancel") == [{"request_ids": ["launch-1"]}]
    assert queue.look(job).phase is JobPhase.ENDED
    queue.cancel(job)
    assert len(cloud.calls("down")) == 1


def test_a_launch_that_is_cancelled_before_there_are_machines_takes_nothing_down(cloud, make):
    queue = make()
    queue.cancel(queue.submit(asked()))
    assert len(cloud.calls("api_cancel")) == 1
    assert not cloud.calls("down")


ENDS: dict[str, tuple[dict[str, Any], str]] = {
    "spot machines taken away": ({"status": "INIT", "reason": "node terminated"}, "node terminated"),
    "stopped": ({"status": "STOPPED"}, "the cluster is STOPPED"),
    "takes itself down": ({"status": "AUTOSTOPPING"}, "the cluster is AUTOSTOPPING"),
    "setup failed": ({"status": "UP", "job": "FAILED_SETUP"}, "the command is FAILED_SETUP: see `sky logs`"),
    "gone": ({"status": None}, "its machines are gone"),
}


@pytest.mark.parametrize("name", ENDS)
def test_a_job_that_has_ended(cloud, make, name):
    queue = make()
    job = queue.submit(asked())
    cluster, reason = ENDS[name]
    cloud.cluster(**cluster)
    look = queue.look(job)
    assert (look.phase, look.reason) == (JobPhase.ENDED, reason)


def test_a_launch_that_finds_no_machines_says_so(cloud, make):
    queue = make()
    job = queue.submit(asked())
    failed = {"status": "FAILED", "status_msg": None, "error": "no H100:8\n in any zone"}
    cloud.set(requests={"launch-1": failed}, clusters={})
    look = queue.look(job)
    assert (look.phase, look.reason) == (JobPhase.ENDED, "ResourcesUnavailableError: no H100:8 in any zone")


@pytest.mark.parametrize("kind", ["NoCloudAccessError", "ResourcesMismatchError", "ValueError", "NotSupportedError"])
def test_a_refusal(cloud, make, kind):
    cloud.set(raises={"launch": [kind, "not like this"]})
    with pytest.raises(JobRefused, match="not like this"):
        make().submit(asked())


@pytest.mark.parametrize("question", ["launch", "api_status", "status", "get"])
def test_a_server_that_does_not_answer_is_unreachable(cloud, make, question):
    queue = make()
    if question != "launch":
        job = queue.submit(asked())
    cloud.set(raises={question: ["ApiServerConnectionError", "refused"]})
    with pytest.raises(QueueUnreachable, match="ApiServerConnectionError: refused"):
        queue.submit(asked()) if question == "launch" else queue.look(job)


def test_a_refusal_of_a_look_says_nothing_of_the_job(cloud, make):
    queue = make()
    job = queue.submit(asked())
    cloud.set(raises={"status": ["PermissionDeniedError", "no"]})
    with pytest.raises(QueueUnreachable):
        queue.look(job)


def test_a_program_that_hangs_or_breaks_is_unreachable(cloud, make, monkeypatch):
    queue = make()
    cloud.python.write_text("#!/bin/sh\necho broken >&2; exit 3\n")
    with pytest.raises(QueueUnreachable, match="ended with 3: broken"):
        queue.look(JOB)
    monkeypatch.setattr(SkypilotQueue._ask, "__kwdefaults__", {"timeout_s": 0.1})
    cloud.python.write_text(f'#!/bin/sh\nexec "{shutil.which("sleep")}" 60\n')
    with pytest.raises(QueueUnreachable, match="did not answer within"):
        queue.look(JOB)


def test_the_check_says_what_to_install(cloud, make, monkeypatch):
    make().check()
    monkeypatch.setattr(skypilot, "_CHECK_TIMEOUT_S", 60.0)
    with pytest.raises(EnvironmentProblem, match=r"pip install skypilot .*scheduler\.skypilot\.sdk_python"):
        make(sdk_python="/nowhere/python").check()
    cloud.python.write_text(f'#!/bin/sh\nexec "{sys.executable}" -S "$@"\n')
    with pytest.raises(EnvironmentProblem, match="has no skypilot"):
        make().check()
    assert make(sdk_python="").describe(asked())


@pytest.mark.parametrize(
    ("key", "text", "said"),
    [
        ("cpus", "many", 'scheduler.skypilot.cpus = "many" is not an amount'),
        ("memory", "64GB", 'scheduler.skypilot.memory = "64GB" is not an amount'),
        ("accelerators", "8 H100", 'scheduler.skypilot.accelerators = "8 H100" is not understood'),
        ("image_id", "docker:a/b:c", "needs scheduler.python, the interpreter in that image"),
    ],
)
def test_a_wrong_key_is_one_line(tmp_path, key, text, said):
    file = tmp_path / "run.toml"
    file.write_text("")
    with pytest.raises(ConfigError) as refused:
        load_config(file, {"scheduler.kind": "skypilot", f"scheduler.skypilot.{key}": text}, {})
    assert said in str(refused.value)
