"""Writes the sbatch scripts of a replica's job and of the controller's job.

A replica's workers may run in a container: by srun's plugin Pyxis, or by Apptainer.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.scheduler.queue import JobRefused, JobRequest
from elastic_train.orchestrator.scheduler.slurm.site_defaults import DEVICE_VARIABLES

TIME_IS_UP = "USR1"
"""Signal to the controller's job before its time is over. Not SIGTERM, by which SLURM and people end a job for good."""

_PYXIS_GPUS = (
    "if [ -e /dev/nvidiactl ]; then export NVIDIA_VISIBLE_DEVICES=${NVIDIA_VISIBLE_DEVICES:-all} "
    "NVIDIA_DRIVER_CAPABILITIES=${NVIDIA_DRIVER_CAPABILITIES:-compute,utility}; fi"
)
"""Enroot mounts NVIDIA's driver only with these variables, which not every image sets."""
_APPTAINER = (
    'for name in {names}; do if value=$(printenv $name); then export APPTAINERENV_$name="$value"; fi; done; '
    "if [ -e /dev/nvidiactl ]; then gpus=--nv; elif [ -e /dev/kfd ]; then gpus=--rocm; else gpus=; fi; "
    'exec apptainer exec $gpus "$@"'
)
"""Runs on each node. APPTAINERENV_ beats the image's values and --cleanenv, and keeps the token out of arguments."""


def replica_script(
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
        "output": _escape_pattern(output),
        "error": _escape_pattern(output),
        # Signals the processes on the nodes, not the shell.
        "signal": f"TERM@{math.ceil(grace_s)}",
        **_common_options(settings),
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
    return _script(options, flags, settings.extra, setup, [*srun, *containerized_command(request, settings, folders)])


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
        "output": _escape_pattern(output),
        "error": _escape_pattern(output),
        "open-mode": "append",
        "signal": f"B:{TIME_IS_UP}@{math.ceil(drain_s)}",
        **_common_options(settings),
        "qos": settings.controller_qos,
        "partition": settings.controller_partition or settings.partition,
        "time": settings.controller_time_limit,
        "mem": settings.controller_mem,
    }
    flags = ["requeue" if settings.controller_requeue else "no-requeue"]
    return _script(options, flags, settings.controller_extra, settings.setup, command)


def _common_options(settings: SlurmConfig) -> dict[str, str]:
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
    lines = [
        "#!/bin/bash",
        *(f"#SBATCH --{name}={_quote_value(value)}" for name, value in options.items() if value),
        *(f"#SBATCH --{flag}" for flag in flags),
        *(f"#SBATCH {_quote_option(option)}" for option in extra),
        *setup,
        f"exec {shlex.join(command)}",
    ]
    return "\n".join(lines) + "\n"


def _quote_option(option: str) -> str:
    name, equals, value = option.partition("=")
    return f"{name}={_quote_value(value)}" if equals else option


def _quote_value(value: str) -> str:
    """Quote a value for sbatch, which handles quotes and comments like a shell, but little else."""
    if not any(char.isspace() or char in "#'\"\\" for char in value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _escape_pattern(path: Path) -> str:
    """Escape a path so that sbatch does not expand it as a pattern."""
    return str(path).replace("%", "%%")


def container_setup(settings: SlurmConfig) -> tuple[str, ...]:
    """Return the lines of shell that a job runs before srun."""
    return (_PYXIS_GPUS,) if settings.container_image and settings.container_runtime == "pyxis" else ()


def containerized_command(request: JobRequest, settings: SlurmConfig, folders: Sequence[Path]) -> list[str]:
    """Return the last words of srun, which start the request's command, in the container if there is one.

    Args:
        folders: to mount at their own paths.

    Raises:
        JobRefused: a folder cannot be mounted.
    """
    if not settings.container_image:
        return list(request.command)
    mounts, names = ",".join(_mounts(settings, folders)), sorted(request.environment)
    if settings.container_runtime == "pyxis":
        return [
            f"--container-image={settings.container_image}",
            *([f"--container-mounts={mounts}"] if mounts else []),
            # Pyxis passes all variables, but the image's own values win over those that are not named.
            f"--container-env={','.join(names)}",
            *settings.container_options,
            *request.command,
        ]
    passed = " ".join((*names, "SLURM_NODEID", "SLURMD_NODENAME", *DEVICE_VARIABLES))
    return [
        *("/bin/sh", "-c", _APPTAINER.format(names=passed), "apptainer", "--no-eval"),
        *([f"--bind={mounts}"] if mounts else []),
        *settings.container_options,
        settings.container_image,
        *request.command,
    ]


def _mounts(settings: SlurmConfig, folders: Sequence[Path]) -> Iterable[str]:
    configured = [mount if ":" in mount else f"{mount}:{mount}" for mount in settings.container_mounts]
    targets = {Path(mount.split(":")[1]) for mount in configured}
    for folder in sorted(set(folders) - targets - {Path("/")}):
        if set(str(folder)) & set(',:"'):
            raise JobRefused(
                f"a container cannot mount {folder}, which has a comma, colon or quote: use another folder"
            )
        yield f"{folder}:{folder}"
    yield from configured
