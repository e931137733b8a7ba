"""The first process of the Kubernetes testbed's master or of a node. It starts their services and keeps them running.

``scripts/testbed/kubernetes.py`` starts it in new namespaces. A machine's files are in memory, so its end leaves none.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from scripts.testbed.kubernetes_programs import IMAGE, ClusterFailed, run

MASTER = "master"
MASTER_ADDRESS = "10.200.0.1"
IN_MEMORY = ("/run", "/var/lib", "/var/log")
"""Folders that each machine has for itself. They hide what the real machine has there."""

_START_S = 120.0
_POLL_S = 0.2
_KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
_CONTAINERD = """\
version = 2
root = "/run/images"
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image}"
# Root without CAP_SYS_RESOURCE cannot lower the score.
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{programs}/debian/usr/lib/cni"
conf_dir = "/run/cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
"""


def node_address(node: str) -> str:
    """Return the address of ``n1``, ``n2`` and so on."""
    return f"10.200.0.{10 + int(node[1:])}"


def pod_network(node: str) -> str:
    """Return the addresses of a node's pods."""
    return f"10.201.{int(node[1:])}.0/24"


def kubeconfig(token: str) -> str:
    """Return a kubeconfig. The server's certificate is not checked: only the cluster is in its network."""
    cluster = {"server": f"https://{MASTER_ADDRESS}", "insecure-skip-tls-verify": True}
    return json.dumps(
        {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "testbed",
            "contexts": [{"name": "testbed", "context": {"cluster": "testbed", "user": "testbed"}}],
            "clusters": [{"name": "testbed", "cluster": cluster}],
            "users": [{"name": "testbed", "user": {"token": token}}],
        }
    )


def wait_for(condition: Callable[[], object], failure: str, timeout_s: float = _START_S) -> None:
    """Wait until ``condition`` returns a true value. A command that fails in it counts as false.

    Raises:
        ClusterFailed: the time is over.
    """
    deadline, last_error = time.monotonic() + timeout_s, ""
    while True:
        try:
            if condition():
                return
        except ClusterFailed as error:
            last_error = f" ({error})"
        if time.monotonic() > deadline:
            raise ClusterFailed(f"{failure} after {timeout_s:g} s{last_error}")
        time.sleep(_POLL_S)


class _Service(NamedTuple):
    log: str
    words: tuple[str, ...]


class _Machine:
    def __init__(self, name: str, directory: Path, programs: Path, cgroup: str) -> None:
        self._name = name
        self._directory = directory
        self._programs = programs
        self._cgroup = cgroup
        self._services: dict[int, _Service] = {}

    def boot(self) -> NoReturn:
        socket.sethostname(self._name)
        for folder in IN_MEMORY:
            run("mount", "--types", "tmpfs", "tmpfs", folder)
        # A kubelet waits 20 s for its node's name if a DNS server is listed and does not answer.
        run("mount", "--bind", "/dev/null", "/etc/resolv.conf")
        os.chdir("/run")
        run("ip", "link", "set", "lo", "up")
        _write("/proc/sys/net/ipv4/ip_forward", "1")
        if self._name == MASTER:
            self._start_master()
        else:
            self._start_node()
        while True:
            # As the first process it also collects the orphans of others.
            pid, _ = os.wait()
            if service := self._services.pop(pid, None):
                time.sleep(1)
                self._serve(*service.words, log=service.log)

    def _serve(self, *words: str, log: str = "") -> None:
        log = log or words[0]
        file = self._directory / "log" / f"{self._name}-{log}.log"
        output = [
            (os.POSIX_SPAWN_OPEN, 1, str(file), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
        self._services[os.posix_spawnp(words[0], words, os.environ, file_actions=output)] = _Service(log, words)

    def _start_master(self) -> None:
        run("ip", "link", "add", "br0", "type", "bridge")
        # A bridge otherwise takes its lowest port's address, which changes when a node goes.
        run("ip", "link", "set", "br0", "address", "02:00:00:00:00:01", "up")
        run("ip", "address", "add", f"{MASTER_ADDRESS}/24", "dev", "br0")
        # The address of the service "kubernetes". The server listens there itself, which saves kube-proxy.
        run("ip", "address", "add", "10.96.0.1/32", "dev", "lo")
        run("openssl", "genrsa", "-out", "accounts.key", "2048")
        self._serve("etcd", "--data-dir=/run/etcd", "--log-level=error")
        self._serve(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            # etcd 3.4 does not tell the cache how current it is, so new watches would time out.
            "--watch-cache=false",
            "--secure-port=443",
            f"--advertise-address={MASTER_ADDRESS}",
            "--cert-dir=/run",
            f"--token-auth-file={self._directory / 'tokens.csv'}",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
            "--allow-privileged",
            "--kubelet-preferred-address-types=InternalIP",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        )
        admin = f"--kubeconfig={self._directory / 'kubeconfig'}"
        wait_for(lambda: run("kubectl", admin, "get", "--raw=/readyz"), "the API server is not ready")
        keys = ("--root-ca-file=apiserver.crt", "--service-account-private-key-file=accounts.key")
        self._serve("kube-controller-manager", admin, "--leader-elect=false", *keys)
        self._serve("kube-scheduler", admin, "--leader-elect=false")

    def _start_node(self) -> None:
        wait_for(lambda: run("ip", "link", "show", "eth0"), "the node has no link to the master")
        run("ip", "address", "add", f"{node_address(self._name)}/24", "dev", "eth0")
        run("ip", "link", "set", "eth0", "up")
        run("ip", "route", "add", "default", "via", MASTER_ADDRESS)
        self._start_enforcer()
        self._start_containerd()
        self._start_kubelet()

    def _start_enforcer(self) -> None:
        libraries = os.pathsep.join(map(str, self._programs.glob("debian/**/lib/*-linux-*")))
        nft = ("env", f"LD_LIBRARY_PATH={libraries}", f"{self._programs}/debian/usr/sbin/nft")
        arguments = (str(self._directory / "kubeconfig"), pod_network(self._name), *nft)
        self._serve(sys.executable, "-m", "scripts.testbed.kubernetes_policies", *arguments, log="policies")

    def _start_containerd(self) -> None:
        # With ptp the node routes every packet of a pod, also to its neighbour, so the enforcer's rules see them all.
        ipam = {
            "type": "host-local",
            "dataDir": "/run/addresses",
            "ranges": [[{"subnet": pod_network(self._name)}]],
            "routes": [{"dst": "0.0.0.0/0"}],
        }
        Path("cni").mkdir()
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": ipam}]}
        _write("cni/pods.conflist", json.dumps(network))
        _write("containerd.toml", _CONTAINERD.format(image=IMAGE, programs=self._programs))
        self._serve("containerd", "--config=containerd.toml")
        load = ("ctr", "--namespace=k8s.io", "images", "import", self._programs / "image.tar")
        wait_for(lambda: run(*load), "containerd does not take the image")

    def _start_kubelet(self) -> None:
        # A kubelet would set these for the whole real machine. It reads files with its values instead.
        for name, value in _KUBELET_SYSCTLS.items():
            _write(Path(name).name, f"{value}\n")
            run("mount", "--bind", Path(name).name, f"/proc/sys/{name}")
        config: dict[str, Any] = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": f"/{self._cgroup}/{self._name}",
            "failCgroupV1": False,
            "failSwapOn": False,
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "makeIPTablesUtilChains": False,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"memory.available": "100Mi"},
            "resolvConf": "",
            "volumePluginDir": "/run/volume-plugins",
        }
        _write("kubelet.json", json.dumps(config))
        account = f"--kubeconfig={self._directory / f'{self._name}.kubeconfig'}"
        self._serve("kubelet", "--config=kubelet.json", account, "--root-dir=/run/kubelet")


def _write(path: str, text: str) -> None:
    Path(path).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit("this changes mounts and network, so it needs namespaces: use python -m scripts.testbed.kubernetes")
    _Machine(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]), sys.argv[4]).boot()
