"""Where hosts come from, one module for each scheduler. The rest of the orchestrator knows only what is named here."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.orchestrator.scheduler import slurm_commands
from elastic_train.orchestrator.scheduler.interface import Allocation, Host, Scheduler
from elastic_train.orchestrator.scheduler.queue import BatchQueue
from elastic_train.orchestrator.scheduler.slurm import SlurmQueue

__all__ = ["Allocation", "Host", "Scheduler", "check_scheduler", "make_queue", "make_scheduler"]


def make_scheduler(config: RunConfig, logs: Path, note: Callable[[str], object]) -> Scheduler:
    """The scheduler that the config names. Imports Monarch, which reads its environment then.

    Args:
        logs: folder for what hosts print.
        note: told what a person should know, in a line.
    """
    match config.scheduler.kind:
        case "local":
            from elastic_train.orchestrator.scheduler.local import LocalScheduler

            return LocalScheduler(config.peer_ckpt.advertise_host or config.orchestrator.advertise_host)
        case "ssh":
            from elastic_train.orchestrator.scheduler.ssh import SshScheduler

            return SshScheduler(config, logs, note)
        case "process":
            from elastic_train.orchestrator.scheduler.ssh import ProcessScheduler

            return ProcessScheduler(config, logs, note)
        case _:
            from elastic_train.orchestrator.scheduler.batch import BatchScheduler

            return BatchScheduler(config, make_queue(config, logs), note)


def check_scheduler(config: RunConfig) -> None:
    """
    Raises:
        EnvironmentProblem: what is needed to ask for hosts is not here.
    """
    match config.scheduler.kind:
        case "slurm":
            slurm_commands.check()
        case "kubernetes":
            from elastic_train.orchestrator.scheduler.kubernetes import KubernetesQueue

            KubernetesQueue(config.scheduler.kubernetes, run="check").check()
        case "skypilot":
            from elastic_train.orchestrator.scheduler.skypilot import SkypilotQueue

            SkypilotQueue(config.scheduler.skypilot).check()


def make_queue(config: RunConfig, logs: Path) -> BatchQueue:
    """The batch system that the config names.

    Args:
        logs: folder for what hosts print.
    """
    match config.scheduler.kind:
        case "slurm":
            return SlurmQueue(config, logs)
        case "kubernetes":
            from elastic_train.orchestrator.scheduler.kubernetes import KubernetesQueue

            # The run's folder has its name, and what hosts print is two below.
            return KubernetesQueue(config.scheduler.kubernetes, run=logs.parents[1].name, logs=logs)
        case "skypilot":
            from elastic_train.orchestrator.scheduler.skypilot import SkypilotQueue

            return SkypilotQueue(config.scheduler.skypilot)
        case kind:
            raise AssertionError(f"{kind} is no batch system")
