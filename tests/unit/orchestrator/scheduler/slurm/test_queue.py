"""The queue against programs that stand for SLURM's: each call takes the next answer, the last for ever."""

import json
import math
import os
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train.config import EnvironmentProblem, RunConfig, SchedulerConfig
from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.patience import is_outage
from elastic_train.orchestrator.scheduler.queue import JobLook, JobPhase, JobRefused, JobRequest, QueueUnreachable
from elastic_train.orchestrator.scheduler.slurm import commands
from elastic_train.orchestrator.scheduler.slurm.queue import SlurmQueue

COMMANDS = ("sbatch", "squeue", "scancel", "scontrol", "sinfo")
AWAY = "slurm_load_jobs error: Unable to contact slurm controller (connect failure)"
SECRET = "d41d8cd98f00b204"

PROGRAM = """#!{python}
import json, os, sys
from pathlib import Path
folder, name = Path(__file__).parent, Path(__file__).name
calls = folder / f"{{name}}.calls"
with calls.open("a") as file:
    json.dump({{"arguments": sys.argv[1:], "input": sys.stdin.read(), "token": os.environ.get("TOKEN", "")}}, file)
    file.write("\\n")
answers = json.loads((folder / f"{{name}}.json").read_text())
code, out, err = answers[min(len(calls.read_text().splitlines()), len(answers)) - 1]
sys.stdout.write(out)
sys.stderr.write(err)
sys.exit(code)
"""

Answer = tuple[int, str, str]


class Cluster:
    """The programs, in a folder of their own."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir()
        for name in COMMANDS:
            program = folder / name
            program.write_text(PROGRAM.format(python=sys.executable))
            program.chmod(0o755)
            self.answer(name, (0, "", ""))

    def answer(self, name: str, *answers: Answer) -> None:
        (self._folder / f"{name}.json").write_text(json.dumps(answers))

    def calls(self, name: str) -> list[dict]:
        calls = self._folder / f"{name}.calls"
        return [json.loads(line) for line in calls.read_text().splitlines()] if calls.exists() else []

    def arguments(self, name: str) -> list[list[str]]:
        return [call["arguments"] for call in self.calls(name)]


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    fake = Cluster(tmp_path / "bin")
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    return fake


@pytest.fixture
def queue_of(tmp_path: Path) -> Callable[..., SlurmQueue]:
    def make_queue(**settings: object) -> SlurmQueue:
        slurm = SlurmConfig(**settings)  # type: ignore[arg-type]
        return SlurmQueue(RunConfig(scheduler=SchedulerConfig(kind="slurm", slurm=slurm)), tmp_path / "logs")

    return make_queue


def job_request(name: str = "replica-0-a-1", *, avoid: tuple[str, ...] = ()) -> JobRequest:
    return JobRequest(name=name, hosts=1, command=("worker",), environment={"TOKEN": SECRET}, avoid=avoid)


def test_a_job_is_handed_over_with_its_secret_in_the_environment_alone(cluster, queue_of, tmp_path) -> None:
    cluster.answer("sbatch", (0, "5;main\n", "sbatch: lua: thank you\n"))
    queue = queue_of(exclude="n9")
    assert queue.submit(job_request(avoid=("n1", "n2"))) == "5"
    (call,) = cluster.calls("sbatch")
    assert call["arguments"] == ["--parsable", *re.findall(r"^#SBATCH (.*)", call["input"], re.MULTILINE)]
    assert call["token"] == SECRET
    assert SECRET not in call["input"]
    assert "#SBATCH --exclude=n9,n1,n2\n" in call["input"]
    assert f"#SBATCH --output={tmp_path}/logs/replica-0-a-1.log\n" in call["input"]
    assert (tmp_path / "logs").is_dir()
    described = queue.describe(job_request(avoid=("n1", "n2")))
    assert described == call["input"] + "# in its environment: TOKEN\n"


def test_a_refusal_is_in_slurms_own_words(cluster, queue_of) -> None:
    message = (
        "sbatch: error: invalid partition specified: x\n"
        "sbatch: error: Batch job submission failed: Invalid partition name specified\n"
    )
    cluster.answer("sbatch", (1, "", message))
    with pytest.raises(JobRefused) as refused:
        queue_of().submit(job_request())
    assert str(refused.value) == (
        "invalid partition specified: x; Batch job submission failed: Invalid partition name specified"
    )


def test_a_rehearsal_runs_sbatch_with_test_only(cluster, queue_of) -> None:
    cluster.answer(
        "sbatch",
        (0, "", "sbatch: Job 7 to start at 2026-01-01T00:00:00 using 4 processors on nodes n1 in partition main\n"),
        (1, "", "allocation failure: Invalid partition name specified\n"),
        (1, "", f"{AWAY}\n"),
    )
    queue = queue_of(partition="main")
    queue.rehearse(job_request())
    (call,) = cluster.calls("sbatch")
    assert call["arguments"][0] == "--test-only"
    assert "#SBATCH --partition=main\n" in call["input"]
    with pytest.raises(JobRefused, match="allocation failure: Invalid partition name specified"):
        queue.rehearse(job_request())
    with pytest.raises(QueueUnreachable, match="Unable to contact"):
        queue.rehearse(job_request())


@pytest.mark.parametrize(
    "message",
    [
        "sbatch: error: Batch job submission failed: Unable to contact slurm controller (connect failure)",
        "sbatch: error: Batch job submission failed: Socket timed out on send/recv operation",
        "sbatch: error: Batch job submission failed: Zero Bytes were transmitted or received",
        "sbatch: error: Batch job submission failed: Protocol authentication error",
        "sbatch: error: Batch job submission failed: Rate limit exceeded. Please retry momentarily",
        "sbatch: error: Batch job submission failed: Controller is in standby mode, try a different controller",
    ],
)
def test_a_job_that_may_have_been_taken_is_cancelled_by_its_name(cluster, queue_of, message) -> None:
    cluster.answer("sbatch", (1, "", message), (0, "6\n", ""))
    cluster.answer("scancel", (1, "", "scancel: error: Unable to contact slurm controller"), (0, "", ""))
    queue = queue_of()
    with pytest.raises(QueueUnreachable, match="submission failed"):
        queue.submit(job_request("first"))
    # What is not known to be gone is asked for again.
    with pytest.raises(QueueUnreachable, match="Unable to contact"):
        queue.submit(job_request("second"))
    assert len(cluster.calls("sbatch")) == 1
    assert queue.submit(job_request("third")) == "6"
    assert cluster.arguments("scancel") == [["--quiet", "--name=first"]] * 2
    queue.cancel("6")
    assert cluster.arguments("scancel")[2:] == [["--quiet", "6"]]


def test_a_job_accepted_without_an_id_is_cancelled_by_its_name(cluster, queue_of) -> None:
    cluster.answer("sbatch", (0, "", ""))
    queue = queue_of()
    with pytest.raises(QueueUnreachable, match="named no job"):
        queue.submit(job_request("first"))
    queue.cancel("5")
    assert cluster.arguments("scancel") == [["--quiet", "5"], ["--quiet", "--name=first"]]


def test_a_submit_limit_is_retried_without_a_cancel(cluster, queue_of) -> None:
    message = (
        "sbatch: error: QOSMaxSubmitJobPerUserLimit\nsbatch: error: Batch job submission failed: Job violates policy"
    )
    cluster.answer("sbatch", (1, "", message), (0, "6\n", ""))
    queue = queue_of()
    with pytest.raises(QueueUnreachable, match="QOSMaxSubmitJobPerUserLimit"):
        queue.submit(job_request())
    assert queue.submit(job_request()) == "6"
    assert not cluster.calls("scancel")


def test_a_job_has_ended_only_when_slurm_says_so(cluster, queue_of) -> None:
    running = (0, "CLUSTER: big\nJobId=5 JobName=a JobState=RUNNING NodeList=n[1-2]\n", "")
    unknown = (1, "", "slurm_load_jobs error: Invalid job id specified")
    cluster.answer("scontrol", (1, "", AWAY), (0, "", ""), running, (0, "CLUSTER: big\nn1\nn2\n", ""), unknown)
    queue = queue_of()
    with pytest.raises(QueueUnreachable, match="Unable to contact"):
        queue.look("5")
    with pytest.raises(QueueUnreachable, match="scontrol"):
        queue.look("5")
    assert queue.look("5") == JobLook(phase=JobPhase.RUNNING, hosts=("n1", "n2"))
    assert queue.look("5") == JobLook(phase=JobPhase.ENDED, reason="SLURM does not know it any more")
    assert not cluster.calls("squeue")


def test_each_node_gets_its_own_lines_of_the_output(tmp_path) -> None:
    queue = SlurmQueue(RunConfig(), tmp_path)
    request = JobRequest(name="job", hosts=11, command=("true",), environment={})
    nodes = [f"n{index}" for index in range(11)]
    (tmp_path / "job.log").write_text("setup\n 0: a\n10: b\n 0: 1: c\nsrun: error\n")

    assert queue.read_outputs(request, nodes) == dict.fromkeys(nodes, "") | {"n0": "a\n1: c\n", "n10": "b\n"}
    assert queue.read_outputs(request, nodes[1:]) == {"job": (tmp_path / "job.log").read_text()}
    assert "setup" in queue.read_outputs(replace(request, hosts=1), ["n5"])["n5"]


def test_nodes_that_are_being_emptied_are_named_with_the_reason(cluster, queue_of) -> None:
    listed = "CLUSTER: big\nn1|allocated|none\nn2|draining@|reboot\nn3|failing|fan\nn4|down*|gone\nn5|drained|x\n"
    cluster.answer("sinfo", (0, listed, ""))
    assert queue_of().leaving(("n1", "n2", "n3", "n4")) == {"n2": "draining@: reboot", "n3": "failing: fan"}


def test_cancelling_an_ended_job_succeeds(cluster, queue_of) -> None:
    cluster.answer(
        "scancel",
        (1, "", "scancel: error: Kill job error on job id 5: Job/step already completing or completed"),
        (1, "", "scancel: error: Kill job error on job id 5: Invalid job id specified"),
        (1, "", "scancel: error: Kill job error on job id 5: Access/permission denied"),
    )
    queue = queue_of()
    queue.cancel("5")
    queue.cancel("5")
    with pytest.raises(JobRefused, match="permission denied"):
        queue.cancel("5")


def test_nodes_that_are_not_named_are_excluded(cluster, queue_of) -> None:
    cluster.answer("sbatch", (0, "5\n", ""))
    cluster.answer("sinfo", (0, "n1\nn2\nn3\nn4\nn1\n", ""))
    cluster.answer("scontrol", (0, "n1\nn2\nn3\n", ""), (0, "n2,n4\n", ""))
    queue_of(nodelist="n[1-3]").submit(job_request(avoid=("n2",)))
    assert cluster.arguments("scontrol") == [["show", "hostnames", "n[1-3]"], ["show", "hostlist", "n2,n4"]]
    assert "#SBATCH --exclude=n2,n4\n" in cluster.calls("sbatch")[0]["input"]
    assert "nodelist" not in cluster.calls("sbatch")[0]["input"]
    with pytest.raises(JobRefused, match="names n9, which this cluster does not have"):
        queue_of(nodelist="n9").submit(job_request())


def test_a_timeout_quotes_the_commands_last_error(monkeypatch) -> None:
    def run(words: tuple[str, ...], **_: object) -> None:
        raise subprocess.TimeoutExpired(words, 30, stderr=b"scontrol: error: resolve_ctls_from_dns_srv: Unknown host\n")

    monkeypatch.setattr(subprocess, "run", run)
    with pytest.raises(QueueUnreachable, match=r"scontrol did not .* within 30 s: resolve_ctls_from_dns_srv: Unknown"):
        commands.show_job("5")


def test_a_command_that_does_not_answer_is_given_up(cluster, queue_of, monkeypatch) -> None:
    monkeypatch.setattr(commands, "_TIMEOUT_S", 0.2)
    program = Path(os.environ["PATH"].split(os.pathsep)[0]) / "scontrol"
    program.write_text("#!/bin/sh\nexec sleep 60\n")
    with pytest.raises(QueueUnreachable, match=r"scontrol did not answer within 0\.2 s"):
        queue_of().look("5")


def test_the_check_reports_missing_or_unreachable_slurm(cluster, monkeypatch) -> None:
    cluster.answer("squeue", (0, "", ""), (1, "", AWAY))
    commands.check()
    with pytest.raises(EnvironmentProblem, match="but SLURM does not answer: Unable to contact") as raised:
        commands.check()
    assert is_outage(raised.value)
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(EnvironmentProblem, match="there is no sbatch here: start on a login node"):
        commands.check()


def test_a_job_that_is_preempted_is_told_from_one_that_is_cancelled(cluster) -> None:
    shown = "JobId=5 JobName=a JobState=COMPLETING PreemptEligibleTime=2026-01-01T00:00:00 PreemptTime={}\n"
    cluster.answer(
        "scontrol",
        (0, shown.format("2026-01-01T00:00:09"), ""),
        (0, shown.format("None"), ""),
        (1, "", "slurm_load_jobs error: Invalid job id specified"),
    )
    assert [commands.is_preempted("5") for _ in range(3)] == [True, False, False]


def test_a_job_may_train_until_it_is_warned_of_its_time_limit(cluster, queue_of) -> None:
    running = "JobId=5 JobState=RUNNING Reason=None RunTime=00:10:00 TimeLimit=01:00:00 NodeList=n1\n"
    cluster.answer(
        "scontrol", (0, running, ""), (1, "", "slurm_load_jobs error: Invalid job id specified"), (1, "", AWAY)
    )
    queue = queue_of(time_limit="01:00:00")
    (warning_s,) = re.findall(r"--signal=\S*@(\d+)", queue.describe(job_request()))
    assert [queue.seconds_left("5"), queue.seconds_left("5")] == [pytest.approx(3000 - int(warning_s), abs=1), math.inf]
    with pytest.raises(QueueUnreachable):
        queue.seconds_left("5")
