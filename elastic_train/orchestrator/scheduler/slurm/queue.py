"""SLURM as a batch system: one job per allocation, with the script and environment that sbatch gets."""

from __future__ import annotations

import math
import os
import shlex
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.config.scheduler.slurm_checks import save_margin_s
from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.scheduler.queue import (
    BatchQueue,
    JobLook,
    JobPhase,
    JobRefused,
    JobRequest,
    QueueUnreachable,
)
from elastic_train.orchestrator.scheduler.slurm import commands
from elastic_train.orchestrator.scheduler.slurm.sbatch_script import contained, container_setup
from elastic_train.orchestrator.scheduler.slurm.site_defaults import job_environment
from elastic_train.process_setup import current_folder

TIME_IS_UP = "USR1"
"""Signal to the controller's job before its time is over. Not SIGTERM, by which SLURM and people end a job for good."""

_GRACE_S = 10.0
"""Added to the replica's own time to drain, and to write the last checkpoint."""


class SlurmQueue(BatchQueue):
    """Submits to the cluster whose commands are on the PATH."""

    part_variable = "SLURM_NODEID"
    host_variable = "SLURMD_NODENAME"

    def __init__(self, config: RunConfig, logs: Path) -> None:
        """
        Args:
            logs: folder for the hosts' output; it must exist on the hosts too.
        """
        self._settings = config.scheduler.slurm
        self._grace_s = config.recovery.preemption_grace_s + _GRACE_S + save_margin_s(config, self._settings.time_limit)
        self._logs = logs.absolute()
        self._lock = threading.Lock()
        self._doubtful: set[str] = set()
        """Names of jobs that may have been submitted, but whose ids never arrived."""

    def submit(self, request: JobRequest) -> str:
        self._cancel_doubtful()
        script = self._script(request)
        self._logs.mkdir(parents=True, exist_ok=True)
        try:
            return commands.sbatch(script, job_environment(os.environ, request.environment))
        except commands.SubmitLimitReached:
            raise
        except QueueUnreachable:
            with self._lock:
                self._doubtful.add(request.name)
            raise

    def rehearse(self, request: JobRequest) -> None:
        commands.test(self._script(request), job_environment(os.environ, request.environment))

    def look(self, job: str) -> JobLook:
        shown = commands.show_job(job)
        if shown is None:
            return JobLook(phase=JobPhase.ENDED, reason="SLURM does not know it any more")
        return JobLook(phase=shown.phase, reason=shown.reason, hosts=commands.names(shown.nodes))

    def leaving(self, hosts: Collection[str]) -> Mapping[str, str]:
        return commands.draining(hosts) if hosts else {}

    def cancel(self, job: str) -> None:
        commands.scancel(job)
        self._cancel_doubtful()

    def describe(self, request: JobRequest) -> str:
        return f"{self._script(request)}# in its environment: {', '.join(sorted(request.environment))}\n"

    def _script(self, request: JobRequest) -> str:
        return hosts_script(
            request,
            self._settings,
            output=self._logs / f"{request.name}.log",
            exclude=self._excluded(request.avoid),
            grace_s=self._grace_s,
            # The logs are in RUN/logs/hosts. The folder above RUN also has the runs that this one may resume.
            folders=(Path(current_folder()), self._logs.parent.parent.parent),
        )

    def _excluded(self, avoid: tuple[str, ...]) -> str:
        wanted = commands.names(self._settings.nodelist)
        if not wanted:
            return ",".join(filter(None, (self._settings.exclude, *avoid)))
        # sbatch's --nodelist would require all listed nodes, so exclude the others instead.
        there = commands.all_nodes()
        if unknown := sorted(set(wanted) - set(there)):
            raise JobRefused(f"scheduler.slurm.nodelist names {unknown[0]}, which this cluster does not have")
        unwanted = (set(there) - set(wanted)) | set(commands.names(self._settings.exclude)) | set(avoid)
        return commands.compressed(tuple(sorted(unwanted)))

    def _cancel_doubtful(self) -> None:
        with self._lock:
            doubtful = tuple(self._doubtful)
        for name in doubtful:
            commands.scancel(f"--name={name}")
            with self._lock:
                self._doubtful.discard(name)


def hosts_script(
    request: JobRequest,
    settings: SlurmConfig,
    *,
    output: Path,
    exclude: str,
    grace_s: float,
    folders: Sequence[Path] = (),
) -> str:
    """The script of one replica's job: its command once on each node.

    Args:
        output: file for the hosts' output.
        exclude: nodes to exclude, as a SLURM hostlist.
        grace_s: seconds before the time limit at which the replica gets a drain request.
        folders: to mount, if the command runs in a container.
    """
    resources = {
        "gpus-per-node": str(settings.gpus_per_node or ""),
        "gres": settings.gres,
        "cpus-per-task": str(settings.cpus_per_task or ""),
        "mem": settings.mem,
    }
    options = {
        "job-name": request.name,
        "nodes": str(request.hosts),
        "ntasks": str(request.hosts),
        "ntasks-per-node": "1",
        "output": _pattern(output),
        "error": _pattern(output),
        # Signals the processes on the nodes, not the shell.
        "signal": f"TERM@{math.ceil(grace_s)}",
        **_shared(settings),
        "qos": settings.qos,
        "partition": settings.partition,
        "reservation": settings.reservation,
        "constraint": settings.constraint,
        "time": settings.time_limit,
        **resources,
        "exclude": exclude,
    }
    # The controller submits a new job instead. It would reject the workers of a requeued one.
    flags = ["no-requeue", *(["exclusive"] if settings.exclusive else [])]
    srun = [
        # The step is the whole job, for all its time, whatever ~/.slurm/defaults says.
        *("srun", f"--nodes={request.hosts}", f"--ntasks={request.hosts}", "--ntasks-per-node=1"),
        *("--time=0", "--export=ALL"),
        # When one host ends, the others need time to shut down and confirm it. They do not stay on: the controller
        # releases the whole allocation, and SLURM ends a job whose node fails.
        *("--kill-on-bad-exit=0", "--wait=0"),
        # All cores of the job are for the one task of each node, and the ranks that it starts.
        "--cpu-bind=none",
        *(["--label"] if request.hosts > 1 else []),
        # SLURM 22.05 does not take the cores from the job, and a user's defaults replace the others.
        *(f"--{name}={value}" for name, value in resources.items() if value),
        *settings.srun_options,
    ]
    setup = (*settings.setup, *container_setup(settings))
    return _script(options, flags, settings.extra, setup, [*srun, *contained(request, settings, folders)])


def controller_script(name: str, command: Sequence[str], settings: SlurmConfig, *, output: Path, drain_s: float) -> str:
    """The script of the job in which the controller runs.

    Args:
        name: the job's name.
        output: file for the controller's output, across requeues.
        drain_s: seconds before the time limit at which the run starts to drain.
    """
    options = {
        "job-name": name,
        "nodes": "1",
        "ntasks": "1",
        "ntasks-per-node": "1",
        "cpus-per-task": str(settings.controller_cpus),
        "output": _pattern(output),
        "error": _pattern(output),
        "open-mode": "append",
        "signal": f"B:{TIME_IS_UP}@{math.ceil(drain_s)}",
        **_shared(settings),
        "qos": settings.controller_qos,
        "partition": settings.controller_partition or settings.partition,
        "time": settings.controller_time_limit,
        "mem": settings.controller_mem,
    }
    flags = ["requeue" if settings.controller_requeue else "no-requeue"]
    return _script(options, flags, settings.controller_extra, settings.setup, command)


def _shared(settings: SlurmConfig) -> dict[str, str]:
    return {
        "account": settings.account,
        "nice": str(settings.nice or ""),
        "comment": settings.comment,
        # The token travels in the environment, which other users cannot read.
        "export": "ALL",
    }


def _script(
    options: Mapping[str, str], flags: Sequence[str], extra: Sequence[str], setup: Sequence[str], command: Sequence[str]
) -> str:
    return "\n".join(_lines(options, flags, extra, setup, command)) + "\n"


def _lines(
    options: Mapping[str, str], flags: Sequence[str], extra: Sequence[str], setup: Sequence[str], command: Sequence[str]
) -> Iterator[str]:
    yield "#!/bin/bash"
    yield from (f"#SBATCH --{name}={_value(value)}" for name, value in options.items() if value)
    yield from (f"#SBATCH --{flag}" for flag in flags)
    yield from (f"#SBATCH {_option(option)}" for option in extra)
    yield from setup
    yield f"exec {shlex.join(command)}"


def _option(option: str) -> str:
    name, equals, value = option.partition("=")
    return f"{name}={_value(value)}" if equals else option


def _value(value: str) -> str:
    """Quote a value for sbatch, which handles quotes and comments like a shell, but little else."""
    if not any(char.isspace() or char in "#'\"\\" for char in value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _pattern(path: Path) -> str:
    """Escape a path so that sbatch does not expand it as a pattern."""
    return str(path).replace("%", "%%")
