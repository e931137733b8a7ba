"""A run whose replicas are pods of a cluster whose API server is the tests', and whose nodes are network namespaces."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.namespaces import HostNetwork, command_in
from tests.support.event_logs import check_invariants, named
from tests.support.kube_api import KubeApi, kube_api, wait_until
from tests.support.kubelet import Kubelet
from tests.support.whole_runs import LEISURELY, as_flags, wait_for_joint_commit

END_S = 300


@pytest.fixture
def api(network: HostNetwork) -> Iterator[KubeApi]:
    with kube_api(network.middle.name) as serving:
        yield serving


@pytest.fixture
def kubelet(api: KubeApi, network: HostNetwork, tmp_path: Path) -> Iterator[Kubelet]:
    with Kubelet(api, network.hosts, tmp_path / "pods").serving() as serving:
        yield serving
    assert not serving.leaks


@pytest.fixture
def run(api: KubeApi, kubelet: Kubelet, network: HostNetwork, tmp_path: Path) -> Iterator[LaunchedRun]:
    flags = {
        "scheduler.kind": "kubernetes",
        "scheduler.poll_s": "1",
        "scheduler.cool_down_s": "5",
        "scheduler.kubernetes.image": "registry.example/elastic:1",
        "scheduler.kubernetes.namespace": "train",
        "scheduler.kubernetes.kubeconfig": str(api.kubeconfig(tmp_path / "kubeconfig")),
        "scheduler.kubernetes.context": "here",
        "orchestrator.advertise_host": network.middle.host,
        "orchestrator.replicas": "2",
        "training.steps": "100000",
        "recovery.standby": "false",
    }
    words = as_flags(flags)
    started = LaunchedRun(
        "llama3_tiny.toml", tmp_path / "run", [*words, *LEISURELY], prefix=command_in(network.middle.name)
    )
    yield started
    assert not started.end()


@pytest.mark.slow
@pytest.mark.extended
def test_a_pod_is_deleted_under_the_run_and_its_replica_comes_back(api, kubelet, run, network):
    wait_for_joint_commit(run)
    assert sorted(api.names("secrets")) == sorted(pod.rsplit("-", 1)[0] for pod in api.names("pods"))
    (lost,) = (name for name in api.names("pods") if name.startswith("replica-1-"))
    api.delete_pod(lost)
    failure = run.wait_for_event("failure_detected", END_S)
    assert (failure["replica"], failure["cause"]) == (1, "preempted")
    joined = run.wait_for_event("joined", END_S, lambda event: event["replica"] == 1)
    wait_for_joint_commit(run, joined["seq"])
    granted = [event["hosts"] for event in named(run, "allocation_granted") if event.get("replica") == 1]
    assert {host for hosts in granted for host in hosts} <= {host.name for host in network.hosts}
    assert len(granted) == 2
    run.process.send_signal(signal.SIGINT)
    run.wait(END_S)
    wait_until(api, lambda: not api.objects)
    assert f"{lost}.log" in {file.name for file in (run.run_dir / "logs" / "hosts").iterdir()}
    check_invariants(run)
