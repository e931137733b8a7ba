"""Keeps a site's variables and a user's defaults from changing what SLURM's commands do.

sbatch ranks its sources: ``~/.slurm/defaults``, then ``#SBATCH`` lines, then variables, then its command line. So all
options go on the command line too. This module handles what a command line cannot take back.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

DEVICE_VARIABLES = (
    *("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"),
    *("GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK"),
)

_CONNECTION = frozenset({"SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT", "SLURM_SACK_SOCKET"})
_DROPPED = (
    *("SLURM_", "SLURMD_", "SRUN_", "SQUEUE_", "SCANCEL_", "SINFO_", "SCONTROL_", "PMI_", "PMIX_"),
    *("SBATCH_ARRAY_INX", "SBATCH_CLUSTERS", "SBATCH_CONTAINER", "SBATCH_DEBUG", "SBATCH_ERROR", "SBATCH_EXCLUSIVE"),
    *("SBATCH_EXPORT", "SBATCH_GET_USER_ENV", "SBATCH_INPUT", "SBATCH_JOB_NAME", "SBATCH_NO_KILL", "SBATCH_NO_REQUEUE"),
    *("SBATCH_OPEN_MODE", "SBATCH_OUTPUT", "SBATCH_OVERCOMMIT", "SBATCH_REQUEUE", "SBATCH_SIGNAL"),
)
"""Prefixes of variables that filter answers, describe an enclosing job, or decide what a config never leaves open."""
_WAIT = "SBATCH_WAIT"
_HIDDEN_PREFIX = "ELASTIC_TRAIN_SITE_"
"""Prefix that hides a variable from one sbatch. The controller's job restores it for the replicas' jobs."""

_GPUS = {
    "gres": "SBATCH_GRES",
    "gpus": "SBATCH_GPUS",
    "gpus-per-node": "SBATCH_GPUS_PER_NODE",
    "gpus-per-task": "SBATCH_GPUS_PER_TASK",
    "tres-per-task": "SBATCH_TRES_PER_TASK",
}
_CONFLICTS = (
    _GPUS,
    {"mem": "SBATCH_MEM_PER_NODE", "mem-per-cpu": "SBATCH_MEM_PER_CPU", "mem-per-gpu": "SBATCH_MEM_PER_GPU"},
    {"cpus-per-task": "SBATCH_CPUS_PER_TASK", "cpus-per-gpu": "SBATCH_CPUS_PER_GPU"},
)
"""Options that request the same resource, with their variables. sbatch adds them up, or refuses the pair."""
_WITHOUT_OPPOSITE = frozenset({"array", "wait", "wrap", "test-only", "exclusive", "no-kill", "overcommit", "container"})
"""Options of sbatch that have no opposite."""


def job_environment(environ: Mapping[str, str], added: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of SLURM's commands and jobs. What a config can leave open stays, as SBATCH_ACCOUNT does.

    Args:
        added: variables to add.
    """
    kept = {
        name.removeprefix(_HIDDEN_PREFIX): value
        for name, value in environ.items()
        if name in _CONNECTION or not (name in (*DEVICE_VARIABLES, _WAIT) or name.startswith(_DROPPED))
    }
    # A job id means something on one cluster only, so all commands go to the same.
    cluster = (environ.get("SBATCH_CLUSTERS") or environ.get("SLURM_CLUSTERS", "")).partition(",")[0]
    if cluster not in ("", "all"):
        kept["SLURM_CLUSTERS"] = cluster
    return kept | dict(added)


def without_conflicts(environment: Mapping[str, str], options: Collection[str]) -> dict[str, str]:
    """Hide the variables that request a resource which one of the options, named without dashes, requests too."""
    conflicts = set(_conflicts(options).values())
    return _hidden(environment, conflicts)


def without_gpus(environment: Mapping[str, str]) -> dict[str, str]:
    """Hide the variables that request GPUs."""
    return _hidden(environment, _GPUS.values())


@dataclass(frozen=True, kw_only=True)
class SbatchDefault:
    """A line of ``~/.slurm/defaults``."""

    location: str
    """File and line."""
    option: str
    cluster: str
    """The cluster on which it holds, or "*"."""


def binding_defaults(options: Collection[str]) -> Iterator[SbatchDefault]:
    """Yield the user's defaults that would change a job with these options, and that no option overrides."""
    try:
        # SLURM ignores HOME.
        path = Path(pwd.getpwuid(os.getuid()).pw_dir, ".slurm", "defaults")
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    except (KeyError, OSError):
        return
    binding = (_WITHOUT_OPPOSITE | set(_conflicts(options))) - set(options)
    for number, line in enumerate(lines, start=1):
        # [[command:]cluster:]option = value
        key, equals, _ = line.partition("#")[0].partition("=")
        command, cluster, option = ["*", "*", *(word.strip().lower() for word in key.split(":"))][-3:]
        if equals and option in binding and command in ("*", "sbatch"):
            yield SbatchDefault(location=f"{path}:{number}", option=option, cluster=cluster)


def _conflicts(options: Collection[str]) -> dict[str, str]:
    return {name: group[name] for group in _CONFLICTS if not group.keys().isdisjoint(options) for name in group}


def _hidden(environment: Mapping[str, str], names: Collection[str]) -> dict[str, str]:
    return {_HIDDEN_PREFIX + name if name in names else name: value for name, value in environment.items()}
