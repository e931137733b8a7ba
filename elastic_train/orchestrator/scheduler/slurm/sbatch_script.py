"""Wraps a worker's command in a container: by srun's plugin Pyxis, or by Apptainer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.scheduler.queue import JobRefused, JobRequest
from elastic_train.orchestrator.scheduler.slurm.site_defaults import DEVICE_VARIABLES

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


def container_setup(settings: SlurmConfig) -> tuple[str, ...]:
    """Return the lines of shell that a job runs before srun."""
    return (_PYXIS_GPUS,) if settings.container_image and settings.container_runtime == "pyxis" else ()


def contained(request: JobRequest, settings: SlurmConfig, folders: Sequence[Path]) -> list[str]:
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
    own = [mount if ":" in mount else f"{mount}:{mount}" for mount in settings.container_mounts]
    taken = {Path(mount.split(":")[1]) for mount in own}
    for folder in sorted(set(folders) - taken - {Path("/")}):
        if set(str(folder)) & set(',:"'):
            raise JobRefused(
                f"a container cannot mount {folder}, which has a comma, colon or quote: use another folder"
            )
        yield f"{folder}:{folder}"
    yield from own
