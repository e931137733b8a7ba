import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.scheduler.queue import JobRefused, JobRequest
from elastic_train.orchestrator.scheduler.slurm.sbatch_script import container_setup, containerized_command

REQUEST = JobRequest(name="a", hosts=1, command=("worker", "a b"), environment={"TOKEN": "$ecret", "AUTHORITY": "x"})
FOLDERS = (Path("/home/me"), Path("/runs"), Path("/"), Path("/runs"))
SETTINGS = SlurmConfig(container_image="nvcr.io#a/b:1", container_mounts=("/data:/d:ro", "/home/me"))
MOUNTS = "/runs:/runs,/data:/d:ro,/home/me:/home/me"


def test_pyxis_gets_options_of_srun() -> None:
    settings = replace(SETTINGS, container_runtime="pyxis", container_options=("--container-writable",))
    assert containerized_command(REQUEST, settings, FOLDERS) == [
        *("--container-image=nvcr.io#a/b:1", f"--container-mounts={MOUNTS}", "--container-env=AUTHORITY,TOKEN"),
        *("--container-writable", "worker", "a b"),
    ]
    assert "NVIDIA_VISIBLE_DEVICES" in container_setup(settings)[0]


def test_apptainer_gets_the_token_and_the_nodes_number_in_its_environment(tmp_path: Path) -> None:
    program = tmp_path / "apptainer"
    program.write_text('#!/bin/sh\nprintf "%s\\n" "$@"; env | grep ^APPTAINERENV_ | sort\n', encoding="utf-8")
    program.chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "SLURM_NODEID": "1", **REQUEST.environment}
    printed = subprocess.check_output(
        containerized_command(REQUEST, SETTINGS, FOLDERS), env=environment, encoding="utf-8"
    )
    assert [line for line in printed.splitlines() if line not in ("--nv", "--rocm")] == [
        *("exec", "--no-eval", f"--bind={MOUNTS}", "nvcr.io#a/b:1", "worker", "a b"),
        *("APPTAINERENV_AUTHORITY=x", "APPTAINERENV_SLURM_NODEID=1", "APPTAINERENV_TOKEN=$ecret"),
    ]


def test_a_folder_that_a_list_of_mounts_cannot_name_is_refused() -> None:
    with pytest.raises(JobRefused, match="cannot mount /a,b"):
        containerized_command(REQUEST, SETTINGS, [Path("/a,b")])
