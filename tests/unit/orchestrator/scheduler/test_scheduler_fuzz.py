"""Whatever a batch system or a worker sends ends in a value, or in the error that the scheduler handles."""

import asyncio
import contextlib
import io
import json
import subprocess
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.config.scheduler.skypilot_schema import SkypilotConfig
from elastic_train.orchestrator.certificates import Authority, HostKey
from elastic_train.orchestrator.scheduler.controller_link import LINE_BYTES, as_word, split_lines
from elastic_train.orchestrator.scheduler.kubernetes import api as kubernetes_api
from elastic_train.orchestrator.scheduler.kubernetes.objects import PARTS_LABEL
from elastic_train.orchestrator.scheduler.kubernetes.queue import KubernetesQueue
from elastic_train.orchestrator.scheduler.queue import JobLook, JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.skypilot.queue import SkypilotQueue
from elastic_train.orchestrator.scheduler.slurm import commands
from elastic_train.orchestrator.scheduler.worker_link import WorkerLink, WorkerRendezvous
from elastic_train.replica.health.process_watch import ProcessId
from tests.support.mutations import DEEP, damaged, fuzz, json_like
from tests.support.other_code import GREETING


def printing(stdout: bytes, code: int = 0, stderr: bytes = b"") -> contextlib.AbstractContextManager[Any]:
    """Every command prints this."""

    def run(words: list[str], *, encoding: str, errors: str, **options: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(
            words, code, stdout.decode(encoding, errors), stderr.decode(encoding, errors)
        )

    return mock.patch("subprocess.run", run)


def check_look(look: Callable[[], JobLook]) -> None:
    with contextlib.suppress(QueueUnreachable):
        status = look()
        assert all(isinstance(text, str) for text in (status.reason, *status.hosts))


# SLURM


SHOWN = [
    b"JobId=3 JobState=FAILED Reason=NonZeroExitCode ExitCode=1:0 NodeList=n1",
    b"JobId=3 JobState=RUNNING Reason=None ExitCode=0:0 NodeList=n[1-2]",
]


@fuzz(200)
@given(st.one_of(map(damaged, SHOWN)))
@example(b"JobId=3 JobState=RUNNING NodeList=n[1\0]")
def test_scontrols_output_is_a_status_or_no_answer(output: bytes) -> None:
    with printing(output), contextlib.suppress(QueueUnreachable):
        if job := commands.show_job("3"):
            # It becomes an argument of scontrol.
            assert "\0" not in job.nodes
            assert not job.nodes.startswith("-")


@fuzz()
@given(
    stdout=st.one_of(map(damaged, [b"17;cluster\n", b"JobId=3 JobState=RUNNING PreemptTime=None\n", b"n1\nn2\n"])),
    code=st.sampled_from([0, 1, -9]),
    stderr=damaged(b"sbatch: error: Socket timed out\n"),
)
@example(stdout="٣\n".encode(), code=0, stderr=b"")
def test_the_output_of_slurms_other_commands_is_a_value_or_an_error(stdout: bytes, code: int, stderr: bytes) -> None:
    with printing(stdout, code, stderr):
        with contextlib.suppress(QueueUnreachable, JobRefused):
            assert set(commands.sbatch("", {})) <= set("0123456789")
        for call in (commands.list_draining, commands.is_preempted, commands.scancel):
            with contextlib.suppress(QueueUnreachable, JobRefused):
                call("3")
        with contextlib.suppress(QueueUnreachable):
            assert all(commands.expand_hostlist("n[1-2]"))


# SkyPilot

LOOK = {"launch": "SUCCEEDED", "said": "", "cluster": "UP", "reason": "", "nodes": "a, b", "job": "RUNNING"}


@fuzz()
@given(json_like(LOOK) | json_like({"failed": "no cloud"}))
@example(DEEP)
@example(b"[]")
@example(b"\xff")
def test_skypilots_answer_is_a_status_or_no_answer(output: bytes) -> None:
    with printing(output):
        check_look(lambda: SkypilotQueue(SkypilotConfig()).look("job"))


# Kubernetes


def pods(phase: str, state: dict[str, Any], name: str = "job-0") -> dict[str, Any]:
    status = {
        "phase": phase,
        "conditions": [{"type": "Ready", "status": "False", "reason": "a", "message": "b"}],
        "containerStatuses": [{"state": state}],
    }
    metadata = {"name": name, "uid": "u", "labels": {PARTS_LABEL: "1"}}
    return {"items": [{"metadata": metadata, "spec": {"nodeName": "n1"}, "status": status}]}


RUNNING = pods("Running", {"running": {}})
PODS = [RUNNING, pods("Pending", {"waiting": {"reason": "Pull"}}), pods("Failed", {"terminated": {"exitCode": 1}})]
MESH = {"metadata": {"name": "mesh", "uid": "u"}, "spec": {"replicas": 1}}


def look_in_cluster(listing: bytes, mesh: bytes | None = None) -> JobLook:
    pytest.importorskip("kubernetes")
    api = object.__new__(kubernetes_api.KubernetesApi)
    api._namespace, api._core, api._custom = "default", mock.Mock(), mock.Mock()
    api._core.list_namespaced_pod.return_value = io.BytesIO(listing)
    api._custom.get_namespaced_custom_object.return_value = io.BytesIO(mesh or b"")
    queue = KubernetesQueue(KubernetesConfig(provision="pods" if mesh is None else "monarchmesh"), run="run")
    queue._api = api
    return queue.look("job")


@fuzz(200)
@given(listing=st.one_of(map(json_like, PODS)))
@example(listing=DEEP)
def test_a_list_of_pods_is_a_status_or_no_answer(listing: bytes) -> None:
    check_look(lambda: look_in_cluster(listing))


@fuzz(50)
@given(mesh=json_like(MESH))
def test_a_mesh_is_a_status_or_no_answer(mesh: bytes) -> None:
    check_look(lambda: look_in_cluster(json.dumps(RUNNING).encode(), mesh))


def test_an_invalid_answer_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    valid = json.dumps(RUNNING).encode()
    assert look_in_cluster(valid).hosts == look_in_cluster(valid, json.dumps(MESH).encode()).hosts == ("n1",)
    with pytest.raises(QueueUnreachable, match=r"not from an API server: items\.0\.metadata\.name"):
        look_in_cluster(json.dumps(pods("Running", {}, name="../x")).encode())
    monkeypatch.setattr(kubernetes_api, "ANSWER_LIMIT", len(valid) - 1)
    with pytest.raises(QueueUnreachable, match=f"more than {len(valid) - 1} bytes"):
        look_in_cluster(valid)


# Workers


def reader_of(content: bytes) -> asyncio.StreamReader:
    reader = asyncio.StreamReader(limit=1024)
    reader.feed_data(content)
    reader.feed_eof()
    return reader


@fuzz()
@given(
    damaged(f"Welcome\n{GREETING}\nkey {as_word(HostKey().public)}\nport 4000\nlistening 4000 node\nended\n".encode())
)
@example(f"{GREETING}\nlistening 65536\n".encode())
def test_a_workers_lines_give_a_port_or_none(content: bytes) -> None:
    async def scenario() -> int | None:
        link = WorkerLink("host", reader_of(content), mock.Mock(), "127.0.0.1", Authority())
        await link._reading
        return await link.wait_for_port()

    port = asyncio.run(scenario())
    assert port is None or 0 < port < 65536


@fuzz()
@given(damaged(b"exited 7 9\nexited 7\n"))
@example(b"exited 7 65536\n")
def test_a_workers_lines_give_a_wait_status_or_none(content: bytes) -> None:
    async def scenario() -> int | None:
        reader = asyncio.StreamReader(limit=1 << 30)
        link = WorkerLink("host", reader, mock.Mock())
        reader.feed_data(f"{GREETING}\n".encode() + content + b"\nexited 7\n")
        return await link.exit_status(ProcessId(7, 1.0))

    status = asyncio.run(scenario())
    assert status is None or 0 <= status < 65536


@fuzz()
@given(damaged(b"call token job-1 0 127.0.0.1 node\n"))
@example(b"call token job-1 0 127.0.0.1 no")
def test_a_greeting_adds_a_worker_or_ends_the_connection(content: bytes) -> None:
    async def scenario() -> None:
        rendezvous, writer = WorkerRendezvous(), mock.Mock()
        rendezvous.token = "token"
        job = rendezvous.expect("job-1", 1)
        await rendezvous._receive(reader_of(content), writer)
        assert writer.close.called != bool(job.workers)
        assert not job.workers or (b"token" in content and b"\n" in content)

    asyncio.run(scenario())


@fuzz()
@given(st.lists(st.sampled_from([b"\n", b"stri", b"ke", b"strike\r\n", b"x" * LINE_BYTES]) | st.binary(max_size=3)))
@example([b"\nstri", b"ke\n"])
def test_a_worker_finds_a_strike_however_its_input_is_split(pieces: list[bytes]) -> None:
    all_lines, partial_line = list[bytes](), b""
    for piece in pieces:
        lines, partial_line = split_lines(partial_line + piece)
        all_lines += lines
        assert len(partial_line) <= LINE_BYTES
    assert all_lines.count(b"strike") == sum(
        line in (b"strike", b"strike\r") for line in b"".join(pieces).split(b"\n")[:-1]
    )
