"""Tests on real cluster programs. `make test-clusters` runs them; `make test` does not."""

import contextlib
import os
from collections import ChainMap, Counter
from collections.abc import Iterator

import pytest

from elastic_train.storage import store_client
from scripts.testbed.kubernetes import KubernetesTestbed
from scripts.testbed.kubernetes_programs import NoCluster
from scripts.testbed.object_store import ObjectStore
from tests.support.durations import stored
from tests.support.skipping import skip_outside_ci


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Begin with the longest files, so that the workers end together."""
    seconds, of_file = ChainMap(*stored(config.rootpath).values()), Counter()
    for item in items:
        of_file[item.path] += seconds.get(item.nodeid, 0)
    items.sort(key=lambda item: -of_file[item.path])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubernetesTestbed]:
    """Two nodes that the tests of a file share. Even when idle, they would take time from later files."""
    testbed = KubernetesTestbed(tmp_path_factory.mktemp("kubernetes"))
    try:
        testbed.up(nodes=2)
    except NoCluster as reason:
        skip_outside_ci(str(reason))
    yield testbed
    testbed.down()


@pytest.fixture
def namespace(cluster: KubernetesTestbed) -> Iterator[str]:
    """A namespace of this test alone. Its pods end with the test."""
    name = f"test-{os.urandom(4).hex()}"
    cluster.make_namespace(name)
    yield name
    cluster.kubectl("delete", f"--namespace={name}", "jobs,pods", "--all", "--now")


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObjectStore]:
    """An S3 server, and an environment that leads clients to it alone."""
    server = ObjectStore(tmp_path_factory.mktemp("s3"))
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
            patch.delenv(name)
        for name, value in server.environment.items():
            patch.setenv(name, value)
        stack.callback(server.close)
        try:
            server.up()
        except NoCluster as reason:
            skip_outside_ci(str(reason))
        stack.callback(store_client.renew_clients)
        yield server
