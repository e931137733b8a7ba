from typing import Any

import pytest

from elastic_train.config import RunConfig, SchedulerConfig
from elastic_train.config.scheduler.slurm_checks import slurm_notes, slurm_problems
from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.config.schema import OrchestratorConfig


def config_of(settings: dict[str, Any]) -> RunConfig:
    scheduler = SchedulerConfig(kind="slurm", slurm=SlurmConfig(**settings))
    return RunConfig(scheduler=scheduler, orchestrator=OrchestratorConfig(procs_per_replica=4))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({}, "request no GPUs"),
        ({"gpus_per_node": 4, "exclusive": False}, "one core"),
        ({"gres": "gpu:4", "cpus_per_task": 2}, "for all 4 ranks"),
    ],
)
def test_a_request_that_starves_a_replica_is_noted(settings: dict[str, Any], words: str) -> None:
    (note,) = slurm_notes(config_of(settings))
    assert words in note


def test_a_sound_request_has_no_note() -> None:
    assert not list(slurm_notes(config_of({"extra": ("--gpus=4", "--cpus-per-gpu=8"), "exclusive": False})))
    assert not list(slurm_notes(RunConfig()))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"container_mounts": ("/data",)}, "needs a container"),
        ({"container_runtime": "pyxis"}, "needs a container"),
        ({"container_image": "~/a.sif"}, "is not an image"),
        ({"container_image": "a.sif", "container_mounts": ("/a,/b", "/a:/b:ro")}, "is not one mount"),
        ({"container_image": "a.sif", "container_options": ("nv",)}, "is not an option"),
    ],
)
def test_a_container_that_cannot_start_is_refused(settings: dict[str, Any], words: str) -> None:
    (problem,) = slurm_problems(config_of(settings))
    assert words in problem.text
