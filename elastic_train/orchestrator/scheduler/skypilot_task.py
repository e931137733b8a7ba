"""A job as a SkyPilot task, with the fields of SkyPilot's task YAML."""

from __future__ import annotations

import shlex
from typing import Any

from elastic_train.config.skypilot_schema import SkypilotConfig, mount_of
from elastic_train.orchestrator.scheduler.queue import JobRequest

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


def task_of(settings: SkypilotConfig, request: JobRequest) -> dict[str, Any]:
    """Return the task of a job. It contains the job's secrets."""
    buckets = {place: {"source": url, "mode": "MOUNT"} for place, url in map(mount_of, settings.buckets)}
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
        **_given(optional),
    }


def _resources(settings: SkypilotConfig) -> dict[str, Any]:
    choices = [
        _given({"infra": infra, "accelerators": accelerators})
        for accelerators in (settings.accelerators, *settings.fallback_accelerators)
        for infra in (settings.infra, *settings.fallback_infra)
    ]
    return {
        **_given({name: getattr(settings, name) for name in _RESOURCES}),
        **({"ordered": choices} if len(choices) > 1 else choices[0]),
        "autostop": {"idle_minutes": settings.idle_minutes, "down": True},
    }


def _given(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value}
