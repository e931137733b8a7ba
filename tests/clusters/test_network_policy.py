"""The NetworkPolicy of `elastic-train manifests`, on a real cluster whose nodes enforce policies."""

import ipaddress
import sys

from elastic_train.events import read_all
from elastic_train.observe.invariants import violations
from elastic_train.orchestrator.manifests import INSTANCE_LABEL
from scripts.testbed.kubernetes import CHECKOUT, KubernetesTestbed
from scripts.testbed.kubernetes_machine import wait_for
from tests.support.probe_pods import Port, reached, start_probes

RUN = "elastic-train-llama3-tiny"
TRAIN_S = 200
LISTEN = "0A"


def listening(cluster: KubernetesTestbed, namespace: str, pod: dict) -> set[Port]:
    """The pod's TCP ports that are not on loopback."""
    tables = ("/busybox", "cat", "/proc/net/tcp", "/proc/net/tcp6")
    rows = map(str.split, cluster.kubectl("exec", "-n", namespace, pod["metadata"]["name"], "--", *tables).splitlines())
    ports = set()
    for address, port in (row[1].split(":") for row in rows if row[3] == LISTEN):
        # The kernel prints words of four bytes in its own order; the last word holds a mapped IPv4 address.
        last = ipaddress.IPv4Address(int(address[-8:], 16).to_bytes(4, sys.byteorder))
        if not last.is_loopback and last != ipaddress.IPv4Address("0.0.0.1"):
            ports.add((pod["status"]["podIP"], int(port, 16)))
    return ports


def test_a_run_trains_and_only_its_own_pods_reach_its_ports(cluster, namespace):
    dump = cluster.runs / namespace
    flags = ("--orchestrator.replicas", "2", "--training.steps", "100000", "--job.dump_folder", str(dump))
    cluster.train(CHECKOUT / "configs" / "llama3_tiny.toml", *flags, namespace=namespace)

    def events() -> list[dict]:
        return [event for log in dump.glob("latest/events.jsonl") for event in read_all(log)]

    def syncs_of_both() -> int:
        return sum(event["event"] == "sync_committed" and len(event["participants"]) == 2 for event in events())

    def controller_has_failed() -> bool:
        return bool(cluster.get("-n", namespace, f"job/{RUN}")["status"].get("failed"))

    wait_for(lambda: syncs_of_both() or controller_has_failed(), "the replicas have not synced", TRAIN_S)
    assert syncs_of_both(), cluster.kubectl("logs", "-n", namespace, f"job/{RUN}")
    pods = cluster.get("-n", namespace, "pods")["items"]
    ports_by_pod = [listening(cluster, namespace, pod) for pod in pods]
    assert len(pods) == 3
    assert all(ports_by_pod)
    ports = set().union(*ports_by_pod)

    # One on each node, so that every port is tried from its own node and from the other.
    other_run = {"app.kubernetes.io/name": "elastic-train", INSTANCE_LABEL: "elastic-train-other"}
    strangers = [
        *start_probes(cluster, namespace, "other-run", other_run),
        *start_probes(cluster, "default", "same-label", {INSTANCE_LABEL: RUN}),
    ]
    for member in start_probes(cluster, namespace, "member", {INSTANCE_LABEL: RUN}):
        wait_for(lambda pod=member: reached(cluster, pod, ports) == ports, f"{member} does not reach all ports", 30)
    for stranger in strangers:
        assert reached(cluster, stranger, ports) == set()

    cluster.kubectl("delete", "-n", namespace, f"networkpolicy/{RUN}")
    for stranger in strangers:
        wait_for(lambda pod=stranger: reached(cluster, pod, ports) == ports, f"{stranger} is still kept out", 30)

    before = syncs_of_both()
    wait_for(lambda: syncs_of_both() > before, "the replicas have not synced again", TRAIN_S)
    cluster.kubectl("delete", "-n", namespace, f"job/{RUN}")
    wait_for(lambda: events()[-1]["event"] == "run_finished", "the run has not ended", TRAIN_S)
    assert events()[-1]["status"] == "interrupted"
    assert not [event for event in events() if event["event"] == "failure_detected"]
    assert not any(violations(events()).values())
    left = ("-n", namespace, "pods,secrets", "--selector=elastic-train/run")
    wait_for(lambda: not cluster.get(*left)["items"], "the run's pods and Secrets are still there", 60)
