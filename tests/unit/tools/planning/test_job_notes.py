"""What the jobs of a config lack: mounts, cores and memory."""

import json
from pathlib import Path

import pytest
from kubernetes.utils import parse_quantity

from elastic_train.config import RunConfig, load_config
from elastic_train.config.scheduler.kubernetes_forms import amount
from elastic_train.tools.doctor.batch_system import judge_scheduler
from elastic_train.tools.planning.job_notes import gpu_memory_notes, host_needs, job_notes
from elastic_train.tools.planning.memory import needed_on_host
from tests.support.paths import CONFIGS

pytestmark = pytest.mark.usefixtures("in_tmp_path")

PODS, SLURM = CONFIGS / "llama3_8b_k8s_mi355x.toml", CONFIGS / "llama3_8b_slurm_h100.toml"
TINY = CONFIGS / "llama3_tiny.toml"
RESOURCES, TEMPLATE = "scheduler.kubernetes.resources", "scheduler.kubernetes.pod_template_text"
CONTAINER = {"scheduler.slurm.container_image": "/a.sif", "training.dataset": "/data/texts"}
CLOUD = {"scheduler.kind": "skypilot", "training.dataset": "/data/texts"}


def config_of(file: Path, flags: dict[str, str]) -> RunConfig:
    return load_config(file, flags, {}).config


def template(**container: object) -> dict[str, str]:
    return {TEMPLATE: json.dumps(json.dumps({"spec": {"containers": [container]}}))}


@pytest.mark.parametrize(
    ("file", "flags", "keys"),
    [
        (PODS, {"training.dataset": "/runs/texts"}, []),
        (PODS, {"training.dataset": "org/name"}, []),
        (PODS, {"training.dataset": "s3://bucket/texts"}, []),
        (PODS, {"training.dataset": "/runs2/texts"}, ["training.dataset"]),
        (PODS, {"training.dataset": "/runs/../texts"}, ["training.dataset"]),
        (PODS, {"training.dataset": "here"}, ["training.dataset"]),
        (PODS, {"training.dataset_path": "/c4"}, ["training.dataset_path"]),
        (PODS, {"training.sources": '[{dataset="/runs/a"}, {dataset="~/b"}]'}, ["training.sources[1].dataset"]),
        (
            PODS,
            {"validation.dataset": "/held", "validation.holdout": "0", "validation.enable": "true"},
            ["validation.dataset"],
        ),
        (PODS, {"model.hf_assets_path": "assets"}, ["model.hf_assets_path"]),
        (PODS, {"checkpoint.initial_load_path": "/weights"}, ["checkpoint.initial_load_path"]),
        (PODS, {"job.dump_folder": "/runs2"}, ["job.dump_folder"]),
        (PODS, {"checkpoint.folder": "/saved"}, ["checkpoint.folder"]),
        (PODS, {"job.dump_folder": "/runs2", "checkpoint.folder": "s3://bucket/run"}, []),
        (PODS, {"training.dataset": "/nfs/a", **template(volumeMounts=[{"name": "n", "mountPath": "/nfs"}])}, []),
        (SLURM, {"training.dataset": "/data/texts"}, []),
        (SLURM, CONTAINER, ["training.dataset"]),
        (SLURM, CONTAINER | {"training.dataset": "here"}, []),
        (SLURM, CONTAINER | {"scheduler.slurm.container_mounts": '["/data"]'}, []),
        (SLURM, CONTAINER | {"scheduler.slurm.container_mounts": '["/data:/other:ro"]'}, ["training.dataset"]),
        (TINY, CLOUD, ["training.dataset"]),
        (TINY, CLOUD | {"scheduler.skypilot.buckets": '["/data=s3://bucket"]'}, []),
    ],
)
def test_a_path_that_the_hosts_are_not_given_is_a_warning(file, flags, keys):
    Path("here").mkdir()

    assert [note.split()[:2] for note in job_notes(config_of(file, flags))] == [["warning:", key] for key in keys]


@pytest.mark.parametrize(
    ("flags", "missing"),
    [
        ({RESOURCES: '["amd.com/gpu=8"]'}, ["cpu", "memory"]),
        ({RESOURCES: '["cpu=8"]'}, ["memory"]),
        ({RESOURCES: "[]", **template(resources={"limits": {"memory": "2Ti"}})}, ["cpu"]),
        ({RESOURCES: "[]", **template(resources=["wrong"])}, ["cpu", "memory"]),
    ],
)
def test_pods_without_requests_are_told_what_to_add(flags, missing):
    config = config_of(PODS, flags)

    (note,) = job_notes(config)

    added = json.loads(f"[{note.partition(': add ')[2].partition(' to ')[0]}]")
    assert [entry.partition("=")[0] for entry in added] == missing
    mended = json.dumps([*config.scheduler.kubernetes.resources, *added])
    assert not list(job_notes(config_of(PODS, flags | {RESOURCES: mended})))


@pytest.mark.parametrize(
    ("file", "key", "form"),
    [
        (PODS, RESOURCES, '["cpu=8", "memory={}Mi"]'),
        (SLURM, "scheduler.slurm.mem", "{}"),
        (SLURM, "scheduler.slurm.mem", "{}m"),
    ],
)
def test_less_memory_than_the_plan_needs_is_a_warning(file, key, form):
    config = config_of(file, {})
    mib = needed_on_host(config, accelerated=True) >> 20

    (warning,) = job_notes(config_of(file, {key: form.format(mib - 1)}))

    assert warning.startswith(f"warning: {key} ")
    assert warning.endswith(f"ask for {host_needs(config).memory_gib} GiB")
    assert not list(job_notes(config_of(file, {key: form.format(mib + 1)})))


@pytest.mark.parametrize(("limit", "warns"), [("1Gi", True), (1 << 30, True), ("2Ti", False), ("much", False)])
def test_a_templates_limit_of_memory_counts_unless_the_config_replaces_it(limit, warns):
    flags = template(resources={"limits": {"memory": limit}})

    notes = job_notes(config_of(PODS, flags | {RESOURCES: '["cpu=8"]'}))

    assert [note.startswith("warning: the pod template gives a host 1.0 GiB") for note in notes] == [True] * warns
    assert not list(job_notes(config_of(PODS, flags)))


@pytest.mark.parametrize(
    ("file", "flags"),
    [
        (PODS, {}),
        (PODS, {RESOURCES: '["cpu=8", "memory=2Ti"]', **template(resources={"limits": {"nvidia.com/gpu": 8}})}),
        (TINY, {"scheduler.kind": "skypilot", "scheduler.skypilot.accelerators": "H100:8"}),
    ],
)
def test_more_ranks_than_gpus_on_a_host_is_a_warning(file, flags):
    flags = flags | {"orchestrator.procs_per_replica": "16"}

    (warning,) = job_notes(config_of(file, flags))

    assert "8 GPUs, too few for its 16 ranks, which take one each: raise orchestrator.hosts_per_replica" in warning
    assert not list(job_notes(config_of(file, flags | {"orchestrator.hosts_per_replica": "2"})))


@pytest.mark.parametrize("path", sorted(CONFIGS.glob("llama3_*.toml")), ids=lambda path: path.stem)
def test_each_example_fits_its_gpus(path):
    assert not list(gpu_memory_notes(config_of(path, {})))


@pytest.mark.usefixtures("clean_monarch_environment")
@pytest.mark.parametrize(("file", "gb"), [(SLURM, 80), (PODS, 288)])
def test_a_dry_run_warns_of_too_little_gpu_memory(call, file, gb):
    out = call("run", file, "--dry_run", "--model.flavor", "405B")[1]

    assert f"too much for one of {gb} GB" in out.splitlines()[-1]


@pytest.mark.parametrize("quantity", ["0", "8", "500m", "1.5k", "2Ki", "3M", "64Gi", "900G", "1.5Ti", "1P", "1Ei"])
def test_a_quantity_is_read_as_the_kubernetes_client_reads_it(quantity):
    assert amount(quantity) == parse_quantity(quantity)


@pytest.mark.usefixtures("clean_monarch_environment")
def test_manifests_the_dry_run_and_the_doctor_show_the_warning(call):
    flags = ("--training.dataset", "/home/me/texts")
    warning = 'warning: training.dataset = "/home/me/texts" is on none of scheduler.kubernetes.volumes'

    assert call("manifests", PODS, *flags)[2].splitlines()[-1].startswith(warning)
    assert call("run", PODS, "--dry_run", *flags)[1].splitlines()[-1].startswith(warning)
    finding = next(judge_scheduler(config_of(PODS, {"training.dataset": flags[1]})))
    assert f"{finding.level}: {finding.text}".startswith(warning)


def test_a_printed_job_has_its_warnings_beside_it(call):
    code, script, err = call("submit", TINY, "--print", "--scheduler.kind", "slurm", "--scheduler.slurm.mem", "10M")

    assert (code, "warning" in script) == (0, False), err
    assert "warning: scheduler.slurm.mem gives a host" in err
