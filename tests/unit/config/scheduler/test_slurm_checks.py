from typing import Any

import pytest

from elastic_train.config import RunConfig, SchedulerConfig
from elastic_train.config.scheduler.slurm_checks import slurm_notes, slurm_problems, time_limit_s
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


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90 * 60),
        ("1:30", 90),
        ("1:00:00", 3600),
        ("2-0", 48 * 3600),
        ("1-2:30", 26.5 * 3600),
        ("1-00:00:01", 86401),
        ("UNLIMITED", float("inf")),
        *((text, None) for text in ("", "x", "1h", "1:2:3:4", "-1", "1-", "1.5", "1-2-3")),
    ],
)
def test_times_are_read_as_slurm_reads_them(text, seconds):
    assert time_limit_s(text) == seconds
