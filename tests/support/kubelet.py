"""What starts the pods of the tests' API server: their commands are processes here, in the namespaces that are nodes.

It is scheduler and kubelet in one: a node has one pod at a time, pods keep off nodes that their affinity avoids,
variables come from the Secret and the pod's own fields, and a pod that is deleted hears of it before it is killed. Its
hook for that would reach every process of this machine, so what it does is done to the pod's own processes instead.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

from scripts.testbed.namespaces import Node, command_in
from scripts.testbed.process_tree import MarkedProcess
from tests.support.kube_api import KubeApi, Object

_POLL_S = 0.1


class Kubelet:
    """For all nodes of a cluster."""

    def __init__(self, api: KubeApi, nodes: Sequence[Node], folder: Path) -> None:
        self._api = api
        self._nodes = {node.name: node for node in nodes}
        self._folder = folder
        self.pods: dict[str, MarkedProcess] = {}
        """Those whose command runs."""
        self.leaks: list[psutil.Process] = []
        """What was left when a pod's command had ended."""
        self._warned: set[str] = set()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._serve)

    @contextlib.contextmanager
    def serving(self) -> Iterator["Kubelet"]:
        """Starts and ends pods until the end, and then whatever is left of them."""
        self._thread.start()
        try:
            yield self
        finally:
            self._stopping.set()
            self._thread.join()
            for process in self.pods.values():
                process.end()

    def kill(self, pod: str) -> None:
        """The node of a pod loses its power: nothing there says a word, and the API server does not know it yet."""
        for process in self.pods[pod].processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def _serve(self) -> None:
        while not self._stopping.wait(_POLL_S):
            for pod in self._api.all_of("pods"):
                name = pod["metadata"]["name"]
                if name in self.pods:
                    self._look_after(name, pod)
                elif "nodeName" not in pod["spec"]:
                    self._start(name, pod)
            # Deleted without any grace.
            for name in set(self.pods) - set(self._api.names("pods")):
                self.pods.pop(name).end()

    def _start(self, name: str, pod: Object) -> None:
        taken = {other["spec"].get("nodeName") for other in self._api.all_of("pods") if _is_on_its_node(other)}
        free = [node for node in self._nodes if node not in taken]
        free.sort(key=_avoided(pod).__contains__)
        if not free:
            return
        pod["spec"]["nodeName"] = free[0]
        (container,) = pod["spec"]["containers"]
        command = [word.replace("$$", "$") for word in container["command"]]
        self.pods[name] = MarkedProcess(
            [*command_in(free[0]), *command], self._folder / f"{name}.console", self._variables(pod, container)
        )
        self._api.run_pod(name, free[0])

    def _variables(self, pod: Object, container: Object) -> dict[str, str]:
        secrets = {secret["metadata"]["name"]: secret["stringData"] for secret in self._api.all_of("secrets")}
        variables: dict[str, str] = {}
        for source in container["envFrom"]:
            variables |= secrets[source["secretRef"]["name"]]
        for entry in container["env"]:
            variables[entry["name"]] = _field(pod, entry["valueFrom"]["fieldRef"]["fieldPath"])
        return variables

    def _look_after(self, name: str, pod: Object) -> None:
        process = self.pods[name]
        self._api.logs[name] = process.console.read_text(errors="replace")
        is_deleted = "deletionTimestamp" in pod["metadata"]
        if process.process.poll() is None:
            if is_deleted and name not in self._warned:
                self._warned.add(name)
                _warn(process)
            return
        self.leaks += process.end()
        del self.pods[name]
        code = process.process.returncode
        ended = {"exitCode": code if code >= 0 else 128 - code, "reason": "Completed" if code == 0 else "Error"}
        self._api.end_pod(
            name,
            {
                "phase": "Succeeded" if code == 0 else "Failed",
                "containerStatuses": [{"name": "worker", "state": {"terminated": ended}}],
            },
        )


def _warn(pod: MarkedProcess) -> None:
    """What the hook does in a container: every process but the first is told to end."""
    for process in pod.processes():
        if process.pid != pod.process.pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGTERM)


def _is_on_its_node(pod: Object) -> bool:
    return bool(pod["status"]["phase"] in ("Pending", "Running"))


def _avoided(pod: Object) -> set[str]:
    affinity: dict[str, Any] = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
    terms = affinity.get("preferredDuringSchedulingIgnoredDuringExecution", [])
    return {name for term in terms for field in term["preference"]["matchFields"] for name in field["values"]}


def _field(pod: Object, path: str) -> str:
    if path == "spec.nodeName":
        return str(pod["spec"]["nodeName"])
    return str(pod["metadata"]["labels"][path.removeprefix("metadata.labels['").removesuffix("']")])
