"""Pods of the Kubernetes testbed that try TCP ports."""

from collections.abc import Iterable
from typing import NamedTuple

from scripts.testbed.kubernetes import KubernetesTestbed
from scripts.testbed.kubernetes_programs import IMAGE

PROBE_PORTS = (8000, 8001)
"""Each probe listens on these. The first has the name "first"."""


class Port(NamedTuple):
    host: str
    number: int


class Probe(NamedTuple):
    namespace: str
    name: str
    address: str


def start_probes(cluster: KubernetesTestbed, namespace: str, name: str, labels: dict[str, str]) -> list[Probe]:
    """Start one pod on each node, and wait until they run."""
    listen = " && ".join(f"/busybox httpd -p {port} -h /tmp" for port in PROBE_PORTS)
    container = {
        "name": "probe",
        "image": IMAGE,
        "command": ["/busybox", "sh", "-c", f"{listen} && exec /busybox sleep 86400"],
        "ports": [{"name": "first", "containerPort": PROBE_PORTS[0]}],
    }
    nodes = [node["metadata"]["name"] for node in cluster.get("nodes")["items"]]
    cluster.apply(
        *(
            {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": f"{name}-{node}", "namespace": namespace, "labels": labels},
                "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container]},
            }
            for node in nodes
        )
    )
    pods = [f"pod/{name}-{node}" for node in nodes]
    cluster.kubectl("wait", "-n", namespace, "--for=condition=Ready", "--timeout=60s", *pods)
    objects = [cluster.get("-n", namespace, pod) for pod in pods]
    return [Probe(namespace, pod["metadata"]["name"], pod["status"]["podIP"]) for pod in objects]


def reached(cluster: KubernetesTestbed, probe: Probe, ports: Iterable[Port]) -> set[Port]:
    """Return the ports that accept the probe's connection within two seconds. It sends nothing."""
    tries = "".join(f"/busybox nc -w 2 {host} {port} -e /busybox true && echo {host} {port} & " for host, port in ports)
    output = cluster.kubectl("exec", "-n", probe.namespace, probe.name, "--", "/busybox", "sh", "-c", f"{tries} wait")
    return {Port(host, int(port)) for host, port in map(str.split, output.splitlines())}
