"""The real SkyPilot, with its SLURM back end."""

import dataclasses
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_train.config import load_config
from elastic_train.config.scheduler.skypilot_schema import SkypilotConfig
from elastic_train.orchestrator.scheduler.queue import JobRefused, JobRequest
from elastic_train.orchestrator.scheduler.skypilot.queue import SkypilotQueue, task_of
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.skypilot import INFRA, SkypilotTestbed
from scripts.testbed.slurm import TestbedFailed
from tests.process.resizing import ask, wait_until_done
from tests.support.event_logs import check_invariants, named
from tests.support.paths import ROOT
from tests.support.skipping import skip_outside_ci
from tests.support.waiting import wait_until
from tests.support.whole_runs import as_flags, wait_for_joint_commit

WAIT_S = 300


@pytest.fixture(scope="module")
def sky() -> Iterator[SkypilotTestbed]:
    # Not below pytest's own folder, whose name is too long for a socket.
    testbed = SkypilotTestbed(Path(tempfile.mkdtemp(prefix="sky-")))
    try:
        try:
            testbed.up()
        except TestbedFailed as reason:
            skip_outside_ci(f"SkyPilot cannot be started here: {reason}")
        yield testbed
    finally:
        testbed.down()
        shutil.rmtree(testbed.folder)


@pytest.fixture(autouse=True)
def slurm_logs(sky: SkypilotTestbed) -> Iterator[None]:
    """Adds SLURM's logs to the report of a failure. SkyPilot's errors do not say why a job has ended."""
    yield
    for log in (sky.slurm.log / "slurmctld.log", *sky.home.glob(".sky_provision/*.out")):
        sys.stdout.write(f"{log.name}:\n{log.read_text(errors='replace')[-8000:]}\n")


def test_skypilot_has_what_the_fake_has_and_understands_the_config_of_the_docs(
    sky: SkypilotTestbed, tmp_path: Path
) -> None:
    page = (ROOT / "docs" / "skypilot.md").read_text(encoding="utf-8")
    (tmp_path / "run.toml").write_text(page.split("```toml")[1].split("```")[0], encoding="utf-8")
    scheduler = load_config(tmp_path / "run.toml", {}, {}).config.scheduler
    settings = dataclasses.replace(
        scheduler.skypilot, fallback_infra=("aws/us-west-2",), buckets=("/b=s3://bucket",), volumes=("/v=name",)
    )
    request = JobRequest(name="job", hosts=2, command=(scheduler.python, "-V"), environment={"TOKEN": "secret"})
    (tmp_path / "task.json").write_text(json.dumps(task_of(settings, request)), encoding="utf-8")
    command = (sky.python, ROOT / "scripts" / "check_skypilot.py", tmp_path / "task.json")
    completed = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    task = json.loads(completed.stdout.splitlines()[-2])
    assert [(resource["infra"], resource["accelerators"]) for resource in task["resources"]["ordered"]] == [
        (f"aws/{region}", {name: 8}) for name in ("H100", "H200") for region in ("us-east-1", "us-west-2")
    ]
    assert (task["file_mounts"]["~/dist"], task["file_mounts"]["/b"]["mode"]) == ("~/dist", "MOUNT")


@pytest.mark.timeout(3 * WAIT_S)
@pytest.mark.extended
def test_a_job_gets_a_fallback_and_its_files_and_an_impossible_one_is_refused(
    sky: SkypilotTestbed, tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("copied", encoding="utf-8")
    settings = SkypilotConfig(
        sdk_python=str(sky.python),
        infra="slurm/testbed/urgent",
        fallback_infra=(INFRA,),
        file_mounts=(f"~/file={tmp_path}/file",),
        setup=("mv ~/file ~/installed",),
        notice_s=0,
    )
    output = tmp_path / "said"
    script = f"echo $(cat ~/installed) $TOKEN $SKYPILOT_NODE_RANK $SLURM_JOB_PARTITION | tee {output}; exec sleep 600"
    request = JobRequest(name="job", hosts=1, command=("sh", "-c", script), environment={"TOKEN": "secret"})
    queue = SkypilotQueue(settings)
    queue.check()
    with pytest.raises(JobRefused, match="512"):
        SkypilotQueue(dataclasses.replace(settings, cpus="512")).rehearse(request)

    sky.inside(sky.slurm.slurm, "scontrol", "update", "partitionname=urgent", "state=inactive")
    job = queue.submit(request)
    wait_until(lambda: output.exists() and output.stat().st_size, within_s=WAIT_S)
    assert output.read_text(encoding="utf-8") == "copied secret 0 main\n"
    wait_until(lambda: " 0 main" in queue.read_outputs(request, ())[job], within_s=WAIT_S)
    queue.cancel(job)
    sky.inside(sky.slurm.wait_until_idle, WAIT_S)


def launch(sky: SkypilotTestbed, run_dir: Path, replicas: int) -> LaunchedRun:
    settings = {
        "scheduler.kind": "skypilot",
        "scheduler.poll_s": "40",
        "scheduler.skypilot.sdk_python": str(sky.python),
        "scheduler.skypilot.infra": INFRA,
        "scheduler.skypilot.cpus": "2",
        "scheduler.skypilot.memory": "2",
        "orchestrator.advertise_host": sky.slurm.address,
        "orchestrator.replicas": str(replicas),
        "training.steps": "100000",
        "diloco.sync_every": "3",
        "debug.min_step_s": "1",
        "recovery.standby": "false",
    }
    return LaunchedRun("llama3_tiny.toml", run_dir, as_flags(settings), prefix=sky.prefix)


@pytest.mark.timeout(3 * WAIT_S)
@pytest.mark.extended
def test_a_run_gains_a_replica_and_takes_its_cluster_down_when_it_shrinks(sky: SkypilotTestbed, tmp_path: Path) -> None:
    def jobs() -> list[str]:
        return sky.inside(sky.slurm.slurm, "squeue", "--noheader", "--format=%i").split()

    with launch(sky, tmp_path / "run", replicas=1) as run:
        run.wait_for_event("sync_committed", WAIT_S)
        first_jobs = jobs()
        wait_for_joint_commit(run, wait_until_done(run, ask(run, "scale", "--replicas", "2")))
        assert (len(first_jobs), len(jobs())) == (1, 2)

        shrunk = wait_until_done(run, ask(run, "scale", "--replicas", "1"))
        wait_until(lambda: jobs() == first_jobs, within_s=WAIT_S)
        wait_for_joint_commit(run, shrunk, slots=[0])
        assert named(run, "failure_detected") == []

        run.process.terminate()
        assert run.wait(WAIT_S) == 130, run.tail()
        check_invariants(run)
    sky.inside(sky.slurm.wait_until_idle, WAIT_S)


@pytest.mark.timeout(3 * WAIT_S)
@pytest.mark.extended
def test_a_run_loses_a_host_gets_another_and_leaves_that_in_order(sky: SkypilotTestbed, tmp_path: Path) -> None:
    with launch(sky, tmp_path / "run", replicas=2) as run:

        def hosts(replica: int) -> list[str]:
            granted = named(run, "allocation_granted", replica=replica)
            return [host for event in granted for host in event["hosts"]]

        run.wait_for_event("sync_committed", WAIT_S, lambda e: e["participants"] == [0, 1])
        (lost,) = hosts(1)
        sky.inside(sky.slurm.kill_node, lost)
        failure = run.wait_for_event("failure_detected", WAIT_S)
        assert (failure["replica"], failure["cause"]) == (1, "host_lost")
        joined = run.wait_for_event("joined", WAIT_S, lambda e: e["replica"] == 1 and e["seq"] > failure["seq"])
        back = run.wait_for_event(
            "sync_committed", WAIT_S, lambda e: e["participants"] == [0, 1] and e["seq"] > joined["seq"]
        )
        assert hosts(1)[1] not in (lost, *hosts(0))

        jobs = sky.inside(sky.slurm.slurm, "squeue", "--noheader", f"--nodelist={hosts(1)[1]}", "--format=%j")
        sky.sky("down", "--yes", jobs.strip().rpartition("-")[0])
        left = run.wait_for_event("failure_detected", WAIT_S, lambda e: e["seq"] > back["seq"])
        assert (left["replica"], left["cause"]) == (1, "preempted")

        run.process.terminate()
        assert run.wait(WAIT_S) == 130, run.tail()
        check_invariants(run)
    sky.inside(sky.slurm.wait_until_idle, WAIT_S)
