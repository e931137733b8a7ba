"""Enforces NetworkPolicy objects on one node of the Kubernetes testbed, as a network plugin would.

Debian and conda-forge have no such plugin. This one watches pods, namespaces and policies at the API server, and
writes their meaning as nftables rules: ingress and egress, pod and namespace selectors, IP blocks, ports by number,
range and name. It knows IPv4 only. A new pod is cut off from other pods until the API server has its address.
"""

from __future__ import annotations

import http.client
import ipaddress
import json
import os
import ssl
import sys
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from scripts.testbed.kubernetes_machine import MASTER_ADDRESS
from scripts.testbed.kubernetes_programs import ClusterFailed, run

Object = Mapping[str, Any]

_PATHS = ("/api/v1/pods", "/api/v1/namespaces", "/apis/networking.k8s.io/v1/networkpolicies")
_SIDES = {"Ingress": ("daddr", "saddr", "from"), "Egress": ("saddr", "daddr", "to")}
"""For each direction: the packet's field with the pod's address, that with the peer's, and a rule's key of peers."""


def ruleset(network: str, pods: Sequence[Object], namespaces: Sequence[Object], policies: Sequence[Object]) -> str:
    """Return the script for ``nft`` that replaces the rules of the node whose pods have addresses in ``network``."""
    live = [pod for pod in pods if _has_address(pod)]
    local_pods = [pod for pod in live if ipaddress.ip_address(_address(pod)) in ipaddress.ip_network(network)]
    labels = {namespace["metadata"]["name"]: _labels(namespace) for namespace in namespaces}
    lines = ["table ip policies", "delete table ip policies", "table ip policies {"]
    # A packet has to pass both chains.
    for direction, (pod_field, _, _) in _SIDES.items():
        lines += [f"chain {direction} {{", "type filter hook forward priority 0", "ct state established,related accept"]
        for pod in local_pods:
            lines += [
                f"ip {pod_field} {_address(pod)} {match} accept"
                for match in _allowed(direction, pod, live, labels, policies)
            ]
        lines += [f"ip {pod_field} {network} drop", "}"]
    return "\n".join([*lines, "}", ""])


def selects(selector: Object, labels: Mapping[str, str]) -> bool:
    """Return whether a label selector matches. An empty one matches everything."""
    for term in selector.get("matchExpressions", ()):
        present, listed = term["key"] in labels, labels.get(term["key"]) in term.get("values", ())
        if not {"In": listed, "NotIn": not listed, "Exists": present, "DoesNotExist": not present}[term["operator"]]:
            return False
    return selector.get("matchLabels", {}).items() <= labels.items()


def _allowed(
    direction: str, pod: Object, pods: Sequence[Object], namespaces: Mapping[str, Object], policies: Sequence[Object]
) -> Iterator[str]:
    """Yield a match for each kind of packet that the pod may receive or send. An empty match is every packet."""
    _, other, key = _SIDES[direction]
    namespace = pod["metadata"]["namespace"]
    specs = [
        policy["spec"]
        for policy in policies
        if policy["metadata"]["namespace"] == namespace
        and direction in policy["spec"]["policyTypes"]
        and selects(policy["spec"].get("podSelector", {}), _labels(pod))
    ]
    if not specs:
        yield ""
    for rule in (rule for spec in specs for rule in spec.get(direction.lower(), ())):
        for peer_match, peer in _peers(rule.get(key), other, namespace, pods, namespaces):
            for port_match in _ports(rule.get("ports"), pod if direction == "Ingress" else peer):
                yield f"{peer_match} {port_match}"


def _peers(
    peers: Sequence[Object] | None, field: str, home: str, pods: Sequence[Object], namespaces: Mapping[str, Object]
) -> Iterator[tuple[str, Object | None]]:
    """Yield a match for each peer, with its pod if it is one."""
    if not peers:
        yield "", None
        # A port's name has a meaning only with a pod.
        peers = [{"namespaceSelector": {}}]
    for peer in peers:
        if block := peer.get("ipBlock"):
            holes = "".join(f" ip {field} != {hole}" for hole in block.get("except", ()))
            if ":" not in block["cidr"]:
                yield f"ip {field} {block['cidr']}{holes}", None
            continue
        chosen = {home}
        if "namespaceSelector" in peer:
            chosen = {name for name, labels in namespaces.items() if selects(peer["namespaceSelector"], labels)}
        for pod in pods:
            if pod["metadata"]["namespace"] in chosen and selects(peer.get("podSelector", {}), _labels(pod)):
                yield f"ip {field} {_address(pod)}", pod


def _ports(ports: Sequence[Object] | None, receiver: Object | None) -> Iterator[str]:
    if not ports:
        yield ""
    for entry in ports or ():
        protocol, port = entry["protocol"].lower(), entry.get("port")
        if port is None:
            yield f"meta l4proto {protocol}"
        elif isinstance(port, int):
            yield f"{protocol} dport {port}" + (f"-{entry['endPort']}" if entry.get("endPort", port) != port else "")
        elif receiver:
            for declared in (
                spec for container in receiver["spec"]["containers"] for spec in container.get("ports", ())
            ):
                if (declared.get("name"), declared["protocol"]) == (port, entry["protocol"]):
                    yield f"{protocol} dport {declared['containerPort']}"


def _has_address(pod: Object) -> bool:
    """An ended pod still shows its address, which a new pod may have by now."""
    status = pod["status"]
    return "podIP" in status and status["phase"] in ("Pending", "Running") and not pod["spec"].get("hostNetwork")


def _address(pod: Object) -> str:
    return pod["status"]["podIP"]


def _labels(item: Object) -> Mapping[str, str]:
    return item["metadata"].get("labels", {})


def _events(kubeconfig: Path, path: str) -> Iterator[Object]:
    """Yield an event for each object that exists, then one for each change."""
    config = json.loads(kubeconfig.read_text(encoding="utf-8"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    server = http.client.HTTPSConnection(MASTER_ADDRESS, context=context)
    query = "watch=true&resourceVersion=0&timeoutSeconds=31536000"
    server.request("GET", f"{path}?{query}", headers={"Authorization": f"Bearer {config['users'][0]['user']['token']}"})
    for line in server.getresponse():
        event = json.loads(line)
        if event.get("type") not in ("ADDED", "MODIFIED", "DELETED"):
            raise ClusterFailed(f"the watch of {path} failed: {event}")
        yield event


def _enforce(kubeconfig: str, network: str, *nft: str) -> NoReturn:
    known: list[dict[str, Object]] = [{} for _ in _PATHS]
    changed = threading.Condition()

    def watch(path: str, objects: dict[str, Object]) -> None:
        try:
            for event in _events(Path(kubeconfig), path):
                with changed:
                    objects[event["object"]["metadata"]["uid"]] = event["object"]
                    if event["type"] == "DELETED":
                        del objects[event["object"]["metadata"]["uid"]]
                    changed.notify()
        except Exception:
            traceback.print_exc()
        # The rules would go stale. The node starts the enforcer again.
        os._exit(1)

    for path, objects in zip(_PATHS, known, strict=True):
        threading.Thread(target=watch, args=(path, objects), daemon=True).start()
    applied = ""
    with changed:
        while True:
            wanted = ruleset(network, *(list(objects.values()) for objects in known))
            if wanted != applied:
                run(*nft, "--file", "-", text=wanted)
                applied = wanted
            changed.wait()


if __name__ == "__main__":
    _enforce(*sys.argv[1:])
