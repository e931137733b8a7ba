"""The schedulers leave the time that the last checkpoint takes."""

from pathlib import Path

import pytest

from elastic_train.config import load_config
from elastic_train.orchestrator.scheduler import make_queue
from elastic_train.orchestrator.scheduler.kubernetes.manifests import manifests
from elastic_train.orchestrator.scheduler.slurm import controller_job
from elastic_train.orchestrator.scheduler.worker_command import job_request
from tests.support.paths import CONFIGS

SAVE_S = 256
"""8.03 billion parameters of 16 bytes, at 500 MB/s."""


def loaded(name: str, **keys: str):
    return load_config(CONFIGS / name, keys, {})


def replica_job(config, tmp_path: Path) -> str:
    queue = make_queue(config, tmp_path / "run" / "logs" / "hosts")
    return queue.describe(job_request(config, queue, name="replica-0", call="host:1", token="token"))


@pytest.mark.parametrize(("rate", "seconds"), [("500", SAVE_S), ("2000", SAVE_S // 4)])
def test_slurm_signals_earlier_by_the_time_of_the_last_save(tmp_path: Path, rate: str, seconds: int) -> None:
    config = loaded("llama3_8b_slurm_h100.toml", **{"recovery.save_mb_per_s": rate}).config
    assert f"--signal=TERM@{30 + seconds}\n" in replica_job(config, tmp_path)
    script = controller_job.describe(config, name="run", run_dir=tmp_path, resume=None)
    assert f"--signal=B:USR1@{int(config.orchestrator.drain_timeout_s) + 60 + seconds}\n" in script


def test_the_time_follows_the_size_of_a_checkpoint_in_bfloat16(tmp_path: Path) -> None:
    config = loaded("llama3_8b_slurm_h100.toml", **{"training.dtype": "bfloat16"}).config
    assert f"--signal=TERM@{30 + SAVE_S * 14 // 16}\n" in replica_job(config, tmp_path)


def test_a_short_job_keeps_time_to_train_and_is_warned(tmp_path: Path) -> None:
    short = loaded("llama3_8b_slurm_h100.toml", **{"scheduler.slurm.time_limit": "5"})
    assert "--signal=TERM@130\n" in replica_job(short.config, tmp_path)
    assert any(f"leaves 100 s for the last checkpoint, which takes {SAVE_S} s" in note for note in short.notes)


def test_grace_period_of_pods_includes_the_last_save(tmp_path: Path) -> None:
    config = loaded("llama3_8b_k8s_mi355x.toml").config
    assert f"terminationGracePeriodSeconds: {60 + SAVE_S}\n" in replica_job(config, tmp_path)
    (job,) = (manifest for manifest in manifests(config, "run") if manifest["kind"] == "Job")
    grace_s = job["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
    assert grace_s == config.orchestrator.drain_timeout_s + 60 + SAVE_S
