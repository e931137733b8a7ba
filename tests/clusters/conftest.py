"""Tests on a real Kubernetes. `make test-clusters` runs them; `make test` does not."""

import os
from collections.abc import Iterator

import pytest

from scripts.testbed.kubernetes import KubernetesTestbed
from scripts.testbed.kubernetes_programs import NoCluster


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubernetesTestbed]:
    """Two nodes that all tests share. A test that powers a node off starts its own, with `kubernetes_cluster`."""
    testbed = KubernetesTestbed(tmp_path_factory.mktemp("kubernetes"))
    try:
        testbed.up(nodes=2)
    except NoCluster as reason:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(str(reason))
    yield testbed
    testbed.down()


@pytest.fixture
def namespace(cluster: KubernetesTestbed) -> Iterator[str]:
    """A namespace of this test alone. Its pods end with the test."""
    name = f"test-{os.urandom(4).hex()}"
    cluster.make_namespace(name)
    yield name
    cluster.kubectl("delete", f"--namespace={name}", "jobs,pods", "--all", "--now")
