"""SkyPilot as a batch system: a job is a cluster of its own, which runs one command on each of its machines.

SkyPilot tries ``accelerators`` in ``infra`` and each fallback place, and then each fallback accelerator likewise.
"""

from __future__ import annotations

import json
import logging
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from elastic_train.config import EnvironmentProblem
from elastic_train.config.scheduler.skypilot_schema import SkypilotConfig, mount_of
from elastic_train.net.bounded_json import parse_json
from elastic_train.orchestrator.scheduler.queue import (
    BatchQueue,
    JobLook,
    JobPhase,
    JobRefused,
    JobRequest,
    QueueUnreachable,
)
from elastic_train.orchestrator.scheduler.skypilot import sdk

logger = logging.getLogger(__name__)

_PROGRAM = Path(sdk.__file__)
# Not run as a script: its folder would come first on the path, and this file would shadow the stdlib's queue.
_RUN = "import runpy, sys; runpy.run_path(sys.argv[1], run_name='__main__')"
_TIMEOUT_S = 120.0
_OUTPUT_TIMEOUT_S = 30.0
_CHECK_TIMEOUT_S = 300.0
"""The first call starts SkyPilot's own API server, if none is set up."""
_HIDDEN = "(secret)"
_FINAL_STATES = ("FAILED", "FAILED_SETUP", "FAILED_DRIVER", "CANCELLED", "SUCCEEDED")
_RESOURCES = ("instance_type", "cpus", "memory", "use_spot", "image_id", "disk_size")
# SkyPilot signals no task, but runs a hook and waits for it. This one warns all processes below the job's worker, whose
# forks have the same arguments. It does not import elastic_train, which would take seconds of the notice.
_NOTICE = """\
import contextlib, sys, psutil
job = ("--job", sys.argv[1])
found = []
for process in psutil.process_iter(["cmdline", "ppid"]):
    words = process.info["cmdline"] or []
    if job in zip(words, words[1:]):
        found.append(process)
workers = [each for each in found if each.info["ppid"] not in [other.pid for other in found]]
for worker in workers:
    for process in worker.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()
psutil.wait_procs(workers)
"""


class SkypilotQueue(BatchQueue):
    """Clusters of one user. Machines that have failed cannot be excluded: new ones are other machines, as a rule."""

    part_variable = "SKYPILOT_NODE_RANK"
    can_avoid = False

    def __init__(self, settings: SkypilotConfig) -> None:
        self._settings = settings
        self._launches: dict[str, str] = {}
        """SkyPilot's request for each cluster."""

    def check(self) -> None:
        """
        Raises:
            EnvironmentProblem: SkyPilot is not installed where it should be, or does not answer.
        """
        try:
            answer = self._ask("check", timeout_s=_CHECK_TIMEOUT_S, if_missing=JobRefused)
        except (JobRefused, QueueUnreachable) as error:
            raise EnvironmentProblem(f'scheduler.kind = "skypilot": {error}') from error
        logger.info("SkyPilot %s answers", _text(answer, "version"))

    def submit(self, request: JobRequest) -> str:
        try:
            answer = self._ask("launch", task=task_of(self._settings, request))
        except QueueUnreachable:
            self._undo(request.name)
            raise
        self._launches[request.name] = _text(answer, "request")
        return request.name

    def rehearse(self, request: JobRequest) -> None:
        self._ask("rehearse", task=task_of(self._settings, request), timeout_s=_CHECK_TIMEOUT_S)

    def look(self, job: str) -> JobLook:
        return job_status(self._ask("look", cluster=job, request=self._launches.get(job, "")))

    def read_outputs(self, request: JobRequest, hosts: Sequence[str]) -> Mapping[str, str]:
        # Its machines have one image and one setup, so the cluster's name stands for them all.
        answer = self._ask("read_output", cluster=request.name, timeout_s=_OUTPUT_TIMEOUT_S)
        return {request.name: _text(answer, "output")}

    def cancel(self, job: str) -> None:
        self._ask("cancel", cluster=job, request=self._launches.get(job, ""))

    def describe(self, request: JobRequest) -> str:
        task = task_of(self._settings, request)
        return json.dumps(task | {"secrets": dict.fromkeys(task["secrets"], _HIDDEN)}, indent=2)

    def _undo(self, cluster: str) -> None:
        try:
            self._ask("cancel", cluster=cluster, request="")
        except QueueUnreachable as error:
            logger.warning("cluster %s may come up, and takes itself down again: %s", cluster, error)

    def _ask(
        self,
        question: str,
        *,
        timeout_s: float = _TIMEOUT_S,
        if_missing: type[Exception] = QueueUnreachable,
        **arguments: Any,
    ) -> dict[str, Any]:
        """
        Args:
            if_missing: raised if SkyPilot is not installed. Once it has answered, that may be a passing upgrade.

        Raises:
            JobRefused: SkyPilot does not launch it.
            QueueUnreachable: there is no answer.
        """
        python = self._settings.sdk_python or sys.executable
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        try:
            completed = subprocess.run(
                [python, "-c", _RUN, str(_PROGRAM)],
                input=json.dumps({"question": question} | arguments),
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                timeout=timeout_s,
                env=environment,
                cwd="/",
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise QueueUnreachable(f"SkyPilot did not answer within {timeout_s:g} s") from error
        except OSError as error:
            raise if_missing(_missing(python, error.strerror or str(error))) from error
        try:
            answer = parse_json(completed.stdout)
        except ValueError as error:
            stderr_tail = " ".join(completed.stderr.split())[-300:]
            raise QueueUnreachable(f"SkyPilot's program ended with {completed.returncode}: {stderr_tail}") from error
        match answer:
            case {"missing": str(reason)}:
                raise if_missing(_missing(python, reason))
            case {"refused": str(reason)}:
                raise JobRefused(reason)
            case {"failed": str(reason)}:
                raise QueueUnreachable(reason)
            case dict():
                return answer
        raise QueueUnreachable(f"SkyPilot's program printed {completed.stdout[:80]!r}, which is not an answer")


def task_of(settings: SkypilotConfig, request: JobRequest) -> dict[str, Any]:
    """Return a job as a task, with the fields of SkyPilot's task YAML. It contains the job's secrets."""
    buckets = {mount_path: {"source": url, "mode": "MOUNT"} for mount_path, url in map(mount_of, settings.buckets)}
    notice = {
        "run": shlex.join((request.command[0], "-P", "-c", _NOTICE, request.name)),
        "events": ["preemption", "down"],
        "timeout": settings.notice_s,
    }
    optional = {
        "setup": "\n".join(settings.setup),
        "file_mounts": {**dict(map(mount_of, settings.file_mounts)), **buckets},
        "volumes": dict(map(mount_of, settings.volumes)),
        "config": {"hooks": [notice]} if settings.notice_s else {},
    }
    return {
        "name": request.name,
        "num_nodes": request.hosts,
        "resources": _resources(settings),
        "run": shlex.join(request.command),
        "secrets": dict(request.environment),
        **_without_empty(optional),
    }


def _resources(settings: SkypilotConfig) -> dict[str, Any]:
    choices = [
        _without_empty({"infra": infra, "accelerators": accelerators})
        for accelerators in (settings.accelerators, *settings.fallback_accelerators)
        for infra in (settings.infra, *settings.fallback_infra)
    ]
    return {
        **_without_empty({name: getattr(settings, name) for name in _RESOURCES}),
        **({"ordered": choices} if len(choices) > 1 else choices[0]),
        "autostop": {"idle_minutes": settings.idle_minutes, "down": True},
    }


def _without_empty(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value}


def job_status(answer: dict[str, Any]) -> JobLook:
    """Derive a job's status from those of its launch, its cluster and its command. Raises QueueUnreachable."""
    launch, cluster, job, launch_message, cluster_reason, nodes = (
        _text(answer, name) for name in ("launch", "cluster", "job", "said", "reason", "nodes")
    )
    hosts = tuple(name.strip() for name in nodes.split(",") if name.strip())
    is_launching = launch in ("PENDING", "WAITING", "RUNNING")
    if launch in ("FAILED", "CANCELLED"):
        return JobLook(phase=JobPhase.ENDED, reason=launch_message or f"the launch is {launch}", hosts=hosts)
    if is_launching:
        reason = launch_message or cluster_reason or "SkyPilot starts its machines"
        return JobLook(phase=JobPhase.PENDING, reason=reason, hosts=hosts)
    if not cluster:
        return JobLook(phase=JobPhase.ENDED, reason="its machines are gone")
    if cluster != "UP":
        # After the launch, any other state means that the cluster has lost machines.
        return JobLook(phase=JobPhase.ENDED, reason=cluster_reason or f"the cluster is {cluster}", hosts=hosts)
    if job in _FINAL_STATES:
        return JobLook(phase=JobPhase.ENDED, reason=f"the command is {job}: see `sky logs`", hosts=hosts)
    is_pending = job not in ("", "RUNNING")
    phase = JobPhase.PENDING if is_pending else JobPhase.RUNNING
    return JobLook(phase=phase, reason=f"the command is {job}" if is_pending else "", hosts=hosts)


def _text(answer: dict[str, Any], name: str) -> str:
    """Return a field of an answer; "" for null. Raises QueueUnreachable."""
    if name not in answer or not isinstance(answer[name], str | None):
        raise QueueUnreachable(f"SkyPilot's answer has no text for {name!r}: check the version of skypilot")
    return answer[name] or ""


def _missing(python: str, reason: str) -> str:
    return (
        f"{python} has no skypilot ({reason}): pip install skypilot in an environment of its own, and name that "
        "environment's interpreter in scheduler.skypilot.sdk_python"
    )
