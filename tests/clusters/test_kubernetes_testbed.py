"""The testbed itself: its enforcer gives policies their meaning, and a cluster leaves nothing behind."""

from pathlib import Path

import psutil
import pytest

from scripts.testbed.kubernetes import kubernetes_cluster
from scripts.testbed.kubernetes_machine import wait_for
from tests.support.probe_pods import PROBE_PORTS, Port, reached, start_probes

FIRST, SECOND = PROBE_PORTS
CLIENTS = {"matchLabels": {"role": "client"}}
NOT_CLIENTS = {"matchExpressions": [{"key": "role", "operator": "NotIn", "values": ["client"]}]}
DEFAULT = {"matchLabels": {"kubernetes.io/metadata.name": "default"}}
SECOND_NODE = {"cidr": "10.201.0.0/16", "except": ["10.201.1.0/24"]}

# A policy's spec, and the ports that a client on the first node then reaches. Each differs from the one before.
MEANINGS = [
    ({"ingress": [{"from": [{"podSelector": CLIENTS}], "ports": [{"port": SECOND}]}]}, {SECOND}),
    ({"ingress": [{"from": [{"podSelector": NOT_CLIENTS}, {"namespaceSelector": DEFAULT}]}]}, set()),
    ({"ingress": [{"from": [{"namespaceSelector": {}}], "ports": [{"port": "first"}]}]}, {FIRST}),
    ({"ingress": [{"from": [{"ipBlock": SECOND_NODE}]}]}, set()),
    ({"ingress": [{"ports": [{"port": FIRST, "endPort": SECOND}]}]}, {FIRST, SECOND}),
    ({"policyTypes": ["Egress"], "egress": [{"ports": [{"port": FIRST}]}]}, {FIRST}),
]


@pytest.mark.extended
def test_the_testbed_enforces_each_kind_of_network_policy(cluster, namespace):
    servers = start_probes(cluster, namespace, "server", {"role": "server"})
    client, _ = start_probes(cluster, namespace, "client", {"role": "client"})
    ports = {Port(server.address, port) for server in servers for port in PROBE_PORTS}
    wait_for(lambda: reached(cluster, client, ports) == ports, "pods without a policy are cut off", 30)
    policy = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}
    for spec, allowed in MEANINGS:
        cluster.apply(policy | {"metadata": {"name": "it", "namespace": namespace}, "spec": {"podSelector": {}} | spec})
        expected = {port for port in ports if port.number in allowed}
        wait_for(lambda expected=expected: reached(cluster, client, ports) == expected, f"{spec} is not in force", 30)


@pytest.mark.usefixtures("cluster")
@pytest.mark.extended
def test_a_second_cluster_loses_a_node_gets_it_back_and_leaves_nothing(tmp_path):
    def machine_state() -> tuple[object, ...]:
        mounts = Path("/proc/mounts").read_text(encoding="utf-8")
        return str(tmp_path) in mounts, {"br0", "n1", "n2"} & set(psutil.net_if_addrs())

    before, others = machine_state(), set(psutil.Process().children(recursive=True))
    with kubernetes_cluster(tmp_path) as second:
        cgroup = Path("/sys/fs/cgroup/memory") / second.cgroup
        assert cgroup.exists()
        first_node, second_node = start_probes(second, "default", "probe", {})
        port = {Port(second_node.address, FIRST)}
        wait_for(lambda: reached(second, first_node, port), "the second node is not reached", 30)
        tops = set(psutil.Process().children()) - others
        started = [process for top in tops for process in (top, *top.children(recursive=True))]
        second.power_off("n2")
        assert not reached(second, first_node, port)
        second.power_on("n2")
        _, new = start_probes(second, "default", "new", {})
        wait_for(lambda: reached(second, first_node, {Port(new.address, FIRST)}), "the second node is not back", 30)
    assert started
    assert not [process for process in started if process.is_running()]
    assert not cgroup.exists()
    assert machine_state() == before
