"""A real SLURM of four nodes on this machine: what is asked of it, and runs on what it gives."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from elastic_train.config import RunConfig, SchedulerConfig
from elastic_train.config.slurm_schema import SlurmConfig
from elastic_train.events import Record, read_all
from elastic_train.observe.invariants import violations
from elastic_train.orchestrator.scheduler.queue import JobPhase, JobRefused, JobRequest
from elastic_train.orchestrator.scheduler.slurm import SlurmQueue
from scripts.testbed.launched_run import LaunchedRun, config_path
from scripts.testbed.slurm import NODES, SlurmTestbed, TestbedFailed
from tests.process.conftest import LEISURELY, Launch
from tests.process.logs import check_the_states, named
from tests.support.waiting import wait_until

END_S = 300
SLURM_S = 120
"""For what SLURM does by itself, such as to find out that a node is down."""
WAITS = ("sh", "-c", "echo $SLURM_NODEID $SLURMD_NODENAME $TOKEN; exec sleep 600")
RUN = (
    *("--scheduler.kind", "slurm", "--scheduler.poll_s", "1", "--orchestrator.replicas", "2"),
    *("--training.steps", "100000", *LEISURELY, "--recovery.standby", "false"),
)


@pytest.fixture
def slurm(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlurmTestbed]:
    """A cluster with nothing on it; at the end no process may be left on its nodes but what SLURM is made of."""
    # Not below pytest's own folder, whose name is too long for a socket.
    folder = Path(tempfile.mkdtemp(prefix="slurm-"))
    made = SlurmTestbed(folder)
    try:
        try:
            made.up()
        except TestbedFailed as reason:
            if os.environ.get("CI"):
                raise
            pytest.skip(f"no SLURM can be started here: {reason}")
        for name, value in made.environment.items():
            monkeypatch.setenv(name, value)
        yield made
        made.slurm("scancel", "--user=root")
        made.wait_until_idle(SLURM_S)
        wait_until(lambda: not list(_strangers(made)), within_s=SLURM_S)
    finally:
        made.down()
        shutil.rmtree(folder)


def _strangers(slurm: SlurmTestbed) -> Iterator[psutil.Process]:
    for node in NODES:
        for pid in slurm.pids(node):
            with contextlib.suppress(psutil.NoSuchProcess):
                if (process := psutil.Process(pid)).name() != "slurmd":
                    yield process


def queue_of(folder: Path, **settings: object) -> SlurmQueue:
    slurm = SlurmConfig(**settings)  # type: ignore[arg-type]
    return SlurmQueue(RunConfig(scheduler=SchedulerConfig(kind="slurm", slurm=slurm)), folder)


def asked(name: str, hosts: int = 1, *, avoid: tuple[str, ...] = ()) -> JobRequest:
    return JobRequest(name=name, hosts=hosts, command=WAITS, environment={"TOKEN": "secret"}, avoid=avoid)


def hosts_of(queue: SlurmQueue, job: str) -> tuple[str, ...]:
    """Its nodes, once it runs."""
    wait_until(lambda: queue.look(job).phase is JobPhase.RUNNING, within_s=SLURM_S)
    return queue.look(job).hosts


def end_of(queue: SlurmQueue, job: str) -> str:
    """How it ended, once it has."""
    wait_until(lambda: queue.look(job).phase is JobPhase.ENDED, within_s=SLURM_S)
    return queue.look(job).reason


def test_a_job_waits_for_its_nodes_and_runs_once_on_each(slurm: SlurmTestbed, tmp_path: Path) -> None:
    queue = queue_of(tmp_path / "a %j", gpus_per_node=1, cpus_per_task=2, time_limit="10", comment="run # 7")
    first = queue.submit(asked("first", 3))
    assert hosts_of(queue, first) == NODES[:3]
    second = queue.submit(asked("second", 2))
    wait_until(lambda: queue.look(second).reason, within_s=SLURM_S)
    assert queue.look(second).phase is JobPhase.PENDING
    assert queue.look(second).reason.startswith("Resources (")
    queue.cancel(first)
    assert end_of(queue, first).startswith(("CANCELLED", "COMPLETING"))
    there = hosts_of(queue, second)
    assert len(there) == 2
    said = tmp_path / "a %j" / "second.log"
    expected = {f"{part}: {part} {node} secret" for part, node in enumerate(there)}
    wait_until(lambda: said.exists() and expected <= set(said.read_text().splitlines()), within_s=SLURM_S)

    # From outside; and what is over can be cancelled.
    slurm.slurm("scancel", second)
    assert end_of(queue, second).startswith(("CANCELLED", "COMPLETING"))
    queue.cancel(second)
    queue.cancel("9999")
    assert queue.look("9999").phase is JobPhase.ENDED


def test_only_nodes_that_are_wanted_are_given(slurm: SlurmTestbed, tmp_path: Path) -> None:
    queue = queue_of(tmp_path, nodelist="n[2-4]", exclude="n2")
    assert hosts_of(queue, queue.submit(asked("a", avoid=("n3",)))) == ("n4",)
    with pytest.raises(JobRefused, match="Requested node configuration is not available"):
        queue.submit(asked("b", 2, avoid=("n3",)))
    nowhere = queue_of(tmp_path, partition="nowhere")
    for ask in (nowhere.rehearse, nowhere.submit):
        with pytest.raises(JobRefused, match=r"[Ii]nvalid partition name specified"):
            ask(asked("c"))
    # It is asked about, and not submitted.
    queue.rehearse(asked("d"))
    listed = slurm.slurm("squeue", "--noheader", "--format=%j")
    assert listed.split() == ["a"]


@pytest.mark.timeout(END_S)
def test_a_node_that_dies_ends_its_job_on_all_others(slurm: SlurmTestbed, tmp_path: Path) -> None:
    queue = queue_of(tmp_path)
    job = queue.submit(asked("a", 2))
    lost, other = hosts_of(queue, job)
    slurm.kill_node(other)
    # Whether srun or slurmctld finds it first is chance.
    assert end_of(queue, job)
    wait_until(lambda: slurm.node_state(lost) == "IDLE", within_s=SLURM_S)
    wait_until(lambda: slurm.node_state(other).startswith("DOWN"), within_s=SLURM_S)


def job_of(slurm: SlurmTestbed, replica: int) -> str:
    """The job of a replica that runs now."""
    listed = slurm.slurm("squeue", "--noheader", "--states=RUNNING", "--format=%i %j").splitlines()
    (number,) = [line.split()[0] for line in listed if line.split()[1].startswith(f"replica-{replica}-")]
    return number


def hosts_given(run: LaunchedRun, replica: int) -> list[list[str]]:
    return [event["hosts"] for event in named(run, "allocation_granted") if event["replica"] == replica]


def wait_for_both(run: LaunchedRun, after: int = 0) -> None:
    """Until both replicas have committed a sync together."""
    for slot in (0, 1):
        run.wait_for_event(
            "sync_committed",
            END_S,
            lambda e, slot=slot: e["replica"] == slot and e["participants"] == [0, 1] and e["seq"] > after,  # type: ignore[misc]
        )


@pytest.mark.timeout(3 * END_S)
def test_replicas_of_two_nodes_wait_for_them_lose_one_and_have_two_taken_away(
    slurm: SlurmTestbed, launch: Launch
) -> None:
    block = slurm.slurm(
        *("sbatch", "--parsable", "--nodes=3", "--exclusive", "--output=/dev/null", "--wrap=sleep 600")
    ).strip()
    shape = ("--orchestrator.procs_per_replica", "2", "--orchestrator.hosts_per_replica", "2")
    soon = ("--recovery.host_timeout_s", "6", "--recovery.isolation_timeout_s", "13", "--scheduler.cool_down_s", "5")
    run = launch("llama3_tiny.toml", *RUN, *shape, *soon)
    run.wait_for_event("note", END_S, lambda e: "waits for hosts: Resources (" in e["text"])
    slurm.slurm("scancel", block)
    wait_for_both(run)
    assert sorted(host for replica in (0, 1) for host in hosts_given(run, replica)[0]) == sorted(NODES)

    # As SLURM does it for another job, or a person: the replica leaves before it must.
    slurm.slurm("scancel", job_of(slurm, 1))
    back = run.wait_for_event("joined", END_S, lambda e: e["replica"] == 1)
    (taken,) = named(run, "failure_detected")
    assert (taken["replica"], taken["cause"]) == (1, "preempted")
    wait_for_both(run, back["seq"])

    # On whichever of its nodes a rank dies, the replica fails once, with the cause that explains the rest.
    reply = run.command("inject", "--replica", "1", "--rank", "1", "--kind", "kill")
    assert reply.returncode == 0, reply.stdout + reply.stderr
    back = run.wait_for_event("joined", END_S, lambda e: e["replica"] == 1 and e["seq"] > back["seq"])
    killed = named(run, "failure_detected")[-1]
    assert (killed["replica"], killed["rank"], killed["signal"]) == (1, 1, "SIGKILL")
    assert len(hosts_given(run, 1)) == 2
    wait_for_both(run, back["seq"])

    # There are too few nodes left for another job, so that waits until the node is back.
    ((_, lost),) = hosts_given(run, 0)
    slurm.kill_node(lost)
    failure = run.wait_for_event("failure_detected", END_S, lambda e: e["replica"] == 0)
    assert failure["cause"] == "host_lost"
    waits = run.wait_for_event("note", END_S, lambda e: "waits for hosts: " in e["text"] and e["seq"] > failure["seq"])
    run.wait_for_event("sync_committed", END_S, lambda e: e["participants"] == [1] and e["seq"] > waits["seq"])
    # One that is back before SLURM has missed it leaves the job that it had unfinished for minutes.
    wait_until(lambda: slurm.node_state(lost).startswith("DOWN"), within_s=SLURM_S)
    slurm.start_node(lost)
    back = run.wait_for_event("joined", END_S, lambda e: e["replica"] == 0)
    wait_for_both(run, back["seq"])
    assert len(named(run, "failure_detected")) == 3
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    check_the_states(run)
    assert slurm.slurm("squeue", "--noheader", "--states=PENDING,RUNNING").strip() == ""


def event(run_dir: Path, name: str) -> Record:
    """The first event of that name, once it is there."""

    def found() -> Record | None:
        path = run_dir / "events.jsonl"
        return next((e for e in read_all(path) if e["event"] == name), None) if path.exists() else None

    return wait_until(found, within_s=END_S)


@pytest.mark.timeout(2 * END_S)
def test_a_controller_whose_time_is_over_is_queued_again_and_goes_on(slurm: SlurmTestbed, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    flags = (*RUN, "--checkpoint.enable", "true", "--run_dir", str(run_dir))
    command = [sys.executable, "-m", "elastic_train", "submit", str(config_path("llama3_tiny.toml")), *flags]
    submitted = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert submitted.returncode == 0, submitted.stderr
    job = submitted.stdout.split()[1].rstrip(":")
    event(run_dir, "sync_committed")
    # What --signal sends before the time limit, which would take minutes.
    slurm.slurm("scancel", "--batch", "--signal=USR1", job)
    ended = event(run_dir, "run_finished")
    assert (ended["status"], ended["outer_step"] > 0) == ("interrupted", True)
    saved = event(run_dir, "checkpoint_saved")

    second = tmp_path / "run-2"
    restored = event(second, "run_restored")
    assert restored["path"] == saved["path"]
    commit = event(second, "sync_committed")
    assert commit["outer_step"] == restored["outer_step"] + 1
    slurm.slurm("scancel", "--batch", "--signal=TERM", job)
    assert event(second, "run_finished")["status"] == "interrupted"
    wait_until(lambda: not slurm.slurm("squeue", "--noheader", "--states=PENDING,RUNNING").strip(), within_s=SLURM_S)
    assert not (tmp_path / "run-3").exists()
    for life in (run_dir, second):
        assert {name: found for name, found in violations(read_all(life / "events.jsonl")).items() if found} == {}
