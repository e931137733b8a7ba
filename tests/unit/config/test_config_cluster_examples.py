"""The configs for clusters: complete, consistent, and planned without any cluster."""

import pytest

from elastic_train.config import RunConfig, load_config
from elastic_train.config.model.parameter_count import total
from elastic_train.config.model.schema import shape_of
from elastic_train.tools.planning.job_requests import requests_of
from elastic_train.tools.planning.memory import memory_of
from elastic_train.tools.planning.plan import plan_lines
from tests.support.paths import CONFIGS

pytestmark = pytest.mark.usefixtures("clean_monarch_environment")


# Replicas, ranks of each, and the memory of an accelerator in bytes.
CLUSTERS = {
    "llama3_8b_slurm_mi300x": (16, 8, 192e9),
    "llama3_8b_slurm_h100": (8, 8, 80 * 2**30),
    "llama3_8b_k8s_mi355x": (32, 8, 288e9),
    "llama3_1b_slurm": (4, 4, 40 * 2**30),
}
WHERE = {"orchestrator.advertise_host": "10.1.2.3", "scheduler.port": "7000", "scheduler.python": "/opt/python"}


def loaded(name: str, **overrides: str) -> RunConfig:
    return load_config(CONFIGS / f"{name}.toml", {**WHERE, **overrides}, {}).config


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_cluster_config_has_a_replica_for_each_node_with_all_its_accelerators(name):
    config = loaded(name)
    replicas, ranks, _ = CLUSTERS[name]

    lines = plan_lines(config, ())
    assert f"{replicas} replicas of {ranks} ranks: {replicas * ranks} processes" in lines
    assert f"  {replicas} jobs from {config.scheduler.kind}, one for each replica, of 1 host" in lines
    assert f", {total(shape_of(config.model)):,} parameters" in lines[0]


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_cluster_config_fits_the_accelerators_with_room_to_spare(name):
    assert memory_of(loaded(name)).on_device < 0.85 * CLUSTERS[name][2]


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_cluster_config_keeps_the_published_outer_optimizer(name):
    config = loaded(name)
    rate = 0.6 if config.orchestrator.replicas <= 4 else 0.8
    assert (config.diloco.outer_lr, config.diloco.outer_momentum, config.diloco.outer_warmup) == (rate, 0.9, 0)


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_cluster_config_loads_without_notes(name):
    assert load_config(CONFIGS / f"{name}.toml", {}, {}).notes == ()


@pytest.mark.parametrize("name", CLUSTERS)
def test_a_fault_every_180_seconds_is_two_flags(name):
    config = loaded(name, **{"faults.every_s": "180", "faults.kinds": '["comms"]'})
    assert (config.faults.every_s, config.faults.kinds) == (180.0, ("comms",))


@pytest.mark.parametrize("name", CLUSTERS)
def test_the_scheduler_is_asked_for_hosts_that_call_the_controller(name):
    config = loaded(name)

    (request,) = requests_of(config)

    assert request.title.startswith("the job of replica 0")
    words = request.text.replace('"', " ").replace("'", " ").split()
    assert "10.1.2.3:7000" in words
    assert "elastic_train.orchestrator.scheduler.host_worker" in words
    assert "/opt/python" in words
    assert plan_lines(config, [request])[-1] == request.text.splitlines()[-1]


@pytest.mark.parametrize("name", [name for name in CLUSTERS if "slurm" in name])
def test_sbatch_gets_a_node_and_its_accelerators(name):
    config = loaded(name)
    script = requests_of(config)[0].text.splitlines()
    assert script[0] == "#!/bin/bash"
    assert "#SBATCH --nodes=1" in script
    assert f"#SBATCH --gpus-per-node={CLUSTERS[name][1]}" in script
    assert "#SBATCH --exclusive" in script


def test_a_pod_asks_for_all_accelerators_of_its_node():
    config = loaded("llama3_8b_k8s_mi355x")
    text = requests_of(config)[0].text
    assert "kind: Pod" in text
    assert "amd.com/gpu" in text
    assert config.scheduler.kubernetes.image in text
