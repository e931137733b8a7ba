import shlex
from pathlib import Path

from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.scheduler.queue import JobRequest
from elastic_train.orchestrator.scheduler.slurm.sbatch_script import controller_script, replica_script

SECRET = "d41d8cd98f00b204"
COMMAND = ("/opt/env/bin/python", "-m", "worker", "--folder", "/data/a b")


def script_of(settings: SlurmConfig, *, hosts: int = 1, exclude: str = "", output: str = "/runs/1/logs/a.log") -> str:
    request = JobRequest(name="replica-0-a-1", hosts=hosts, command=COMMAND, environment={"TOKEN": SECRET})
    return replica_script(request, settings, output=Path(output), exclude=exclude, grace_s=29.5)


def test_default_settings_give_the_minimal_script() -> None:
    assert script_of(SlurmConfig()) == (
        "#!/bin/bash\n"
        "#SBATCH --job-name=replica-0-a-1\n"
        "#SBATCH --nodes=1\n"
        "#SBATCH --ntasks=1\n"
        "#SBATCH --ntasks-per-node=1\n"
        "#SBATCH --output=/runs/1/logs/a.log\n"
        "#SBATCH --error=/runs/1/logs/a.log\n"
        "#SBATCH --signal=TERM@30\n"
        "#SBATCH --export=ALL\n"
        "#SBATCH --no-requeue\n"
        "#SBATCH --exclusive\n"
        "exec srun --nodes=1 --ntasks=1 --ntasks-per-node=1 --time=0 --export=ALL --kill-on-bad-exit=0 --wait=0 "
        "--cpu-bind=none /opt/env/bin/python -m worker --folder '/data/a b'\n"
    )


def test_every_key_is_an_option() -> None:
    settings = SlurmConfig(
        partition="gpu,big",
        account="llm",
        qos="high",
        reservation="maint",
        constraint="mi300x&ib",
        time_limit="2-00:00:00",
        gpus_per_node=8,
        cpus_per_task=96,
        mem="0",
        exclusive=False,
        nice=100,
        comment="run # 7",
        extra=("--switches=1@10:00", "--mail-type=FAIL"),
        setup=("module load rocm", "export NCCL_DEBUG=INFO"),
        srun_options=("--mpi=none",),
    )
    lines = script_of(settings, hosts=2, exclude="n[1-2],n7").splitlines()
    options = [line.removeprefix("#SBATCH ") for line in lines if line.startswith("#SBATCH ")]
    assert options[6:] == [
        "--signal=TERM@30",
        "--account=llm",
        "--nice=100",
        '--comment="run # 7"',
        "--export=ALL",
        "--qos=high",
        "--partition=gpu,big",
        "--reservation=maint",
        "--constraint=mi300x&ib",
        "--time=2-00:00:00",
        "--gpus-per-node=8",
        "--cpus-per-task=96",
        "--mem=0",
        "--exclude=n[1-2],n7",
        "--no-requeue",
        "--switches=1@10:00",
        "--mail-type=FAIL",
    ]
    assert lines[-3:-1] == ["module load rocm", "export NCCL_DEBUG=INFO"]
    words = shlex.split(lines[-1])
    assert words[: words.index(COMMAND[0])][-5:] == [
        "--label",
        "--gpus-per-node=8",
        "--cpus-per-task=96",
        "--mem=0",
        "--mpi=none",
    ]
    assert tuple(words[words.index(COMMAND[0]) :]) == COMMAND
    assert "--gres=gpu:8" in script_of(SlurmConfig(gres="gpu:8"))


def test_no_script_has_the_secret_in_it() -> None:
    assert SECRET not in script_of(SlurmConfig())


def test_percent_signs_in_the_output_path_are_escaped() -> None:
    assert '#SBATCH --output="/a b/100%%/x.log"\n' in script_of(SlurmConfig(), output="/a b/100%/x.log")


def test_the_controllers_script_requests_a_signal_and_requeueing() -> None:
    settings = SlurmConfig(
        partition="gpu", account="llm", gpus_per_node=8, controller_time_limit="1-0", setup=("module load rocm",)
    )
    script = controller_script("elastic-train-a", ["python", "x"], settings, output=Path("/r/c.log"), drain_s=120)
    assert script == (
        "#!/bin/bash\n"
        "#SBATCH --job-name=elastic-train-a\n"
        "#SBATCH --nodes=1\n"
        "#SBATCH --ntasks=1\n"
        "#SBATCH --ntasks-per-node=1\n"
        "#SBATCH --cpus-per-task=2\n"
        "#SBATCH --output=/r/c.log\n"
        "#SBATCH --error=/r/c.log\n"
        "#SBATCH --open-mode=append\n"
        "#SBATCH --signal=B:USR1@120\n"
        "#SBATCH --account=llm\n"
        "#SBATCH --export=ALL\n"
        "#SBATCH --partition=gpu\n"
        "#SBATCH --time=1-0\n"
        "#SBATCH --mem=4G\n"
        "#SBATCH --requeue\n"
        "module load rocm\n"
        "exec python x\n"
    )
    once = SlurmConfig(controller_partition="cpu", partition="gpu", controller_requeue=False)
    assert "--partition=cpu\n" in controller_script("a", ["x"], once, output=Path("/c"), drain_s=1)
    assert "#SBATCH --no-requeue\n" in controller_script("a", ["x"], once, output=Path("/c"), drain_s=1)
