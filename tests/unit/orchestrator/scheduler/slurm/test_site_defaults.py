import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_train.orchestrator.scheduler.slurm.site_defaults import (
    binding_defaults,
    job_environment,
    without_conflicts,
    without_gpus,
)


def test_a_job_inherits_only_what_a_config_can_leave_open() -> None:
    kept = dict.fromkeys(("PATH", "SLURM_CONF", "SLURM_CONF_SERVER", "SBATCH_ACCOUNT", "SBATCH_WAIT_ALL_NODES"), "1")
    dropped = (
        *("SLURM_MEM_PER_CPU", "SLURMD_NODENAME", "CUDA_VISIBLE_DEVICES", "SBATCH_WAIT", "SBATCH_EXCLUSIVE"),
        *("SBATCH_ARRAY_INX", "SRUN_EXPORT_ENV", "SQUEUE_STATES", "SCANCEL_BATCH", "SINFO_PARTITION"),
    )
    assert job_environment(kept | dict.fromkeys(dropped, "1"), {"TOKEN": "t"}) == kept | {"TOKEN": "t"}


@pytest.mark.parametrize(
    ("site", "expected"),
    [
        ({"SLURM_CLUSTERS": "a,b"}, {"SLURM_CLUSTERS": "a"}),
        ({"SLURM_CLUSTERS": "a", "SBATCH_CLUSTERS": "b"}, {"SLURM_CLUSTERS": "b"}),
        ({"SLURM_CLUSTERS": "all"}, {}),
    ],
)
def test_all_commands_go_to_one_cluster(site: dict[str, str], expected: dict[str, str]) -> None:
    assert job_environment(site, {}) == expected


def test_variables_hidden_from_the_controllers_job_reach_the_replicas_jobs() -> None:
    site = {"SBATCH_GRES": "gpu:8", "SBATCH_MEM_PER_CPU": "2G", "SBATCH_QOS": "high"}
    controller = without_conflicts(without_gpus(site), {"mem"})
    assert [name for name in controller if name.startswith("SBATCH_")] == ["SBATCH_QOS"]
    assert job_environment(controller, {}) == site


def test_only_defaults_that_no_option_overrides_are_binding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: SimpleNamespace(pw_dir=str(tmp_path)))
    assert not list(binding_defaults({"mem"}))
    (tmp_path / ".slurm").mkdir()
    lines = "# array=1\nmem=1G\nsalloc:*:exclusive=user\nsbatch:big:mem-per-cpu = 1G\ngres=gpu:1\nexclusive=user\n"
    (tmp_path / ".slurm" / "defaults").write_text(lines, encoding="utf-8")
    defaults = [(default.option, default.cluster) for default in binding_defaults({"mem"})]
    assert defaults == [("mem-per-cpu", "big"), ("exclusive", "*")]
    assert not list(binding_defaults({"exclusive"}))
