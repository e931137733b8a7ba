"""What is made for a cluster, checked against the cluster's own schemas."""

from dataclasses import replace
from typing import Any

import kubernetes_validate
import pytest

from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.orchestrator.scheduler.kubernetes import objects
from elastic_train.orchestrator.scheduler.queue import JobRequest
from tests.support.kube_api import SCHEMA

FULL = KubernetesConfig(
    namespace="train",
    image="registry.example/elastic:1",
    image_pull_policy="Always",
    image_pull_secrets=("registry",),
    resources=("nvidia.com/gpu=8", "memory=900Gi", "cpu=64"),
    shared_memory="64Gi",
    volumes=("data:/data:ro", "/local/nvme:/scratch"),
    environment_from=("s3",),
    tolerations=("nvidia.com/gpu=present:NoSchedule", "spot:NoExecute", "any"),
    node_selector=("pool=gpu",),
    labels=("kueue.x-k8s.io/queue-name=team",),
    priority_class="high",
    service_account="reader",
    host_network=True,
)
OWNER = objects.Owner(api_version="v1", kind="Pod", name="controller", uid="u1")


def request(**changes: Any) -> JobRequest:
    fields = {
        "name": "replica-0-abc123-1",
        "hosts": 2,
        "command": ("/usr/bin/python3", "-m", "worker", "$(HOME)", "$HOME"),
        "environment": {"TOKEN": "s3cret", "OTHER": "1"},
    }
    return JobRequest(**(fields | changes))  # type: ignore[arg-type]


def check(resource: objects.Object) -> None:
    kubernetes_validate.validate(resource, SCHEMA, strict=True)


@pytest.mark.parametrize("settings", [KubernetesConfig(image="i"), FULL], ids=["least", "full"])
def test_pods_and_their_secret_fit_the_schema(settings):
    pods = objects.pods(settings, request(avoid=("node-3", "node-4")), "run", OWNER)
    assert len(pods) == 2
    for resource in [*pods, objects.secret(request(), "run", OWNER)]:
        check(resource)


@pytest.mark.parametrize("version", ["1.28", "1.33"])
def test_pods_fit_older_clusters(version):
    for pod in objects.pods(FULL, request(avoid=("node-3",)), "run", None):
        kubernetes_validate.validate(pod, version, strict=True)


def test_the_schema_rejects_an_unknown_field():
    pod = objects.pods(FULL, request(), "run", None)[0]
    pod["spec"]["restartPolicies"] = "Never"
    with pytest.raises(kubernetes_validate.ValidationError):
        check(pod)


def test_a_pod_has_every_setting_of_the_config():
    pod = objects.pods(FULL, request(avoid=("node-3", "node-4")), "run-1", OWNER)[1]
    spec = pod["spec"]
    (container,) = spec["containers"]
    assert pod["metadata"]["name"] == "replica-0-abc123-1-1"
    assert pod["metadata"]["ownerReferences"] == [
        {"apiVersion": "v1", "kind": "Pod", "name": "controller", "uid": "u1", "controller": True}
    ]
    assert pod["metadata"]["labels"] == {
        "app.kubernetes.io/name": "elastic-train",
        "app.kubernetes.io/component": "worker",
        "elastic-train/run": "run-1",
        "elastic-train/job": "replica-0-abc123-1",
        "elastic-train/parts": "2",
        "elastic-train/part": "1",
        "kueue.x-k8s.io/queue-name": "team",
    }
    amounts = {"nvidia.com/gpu": "8", "memory": "900Gi", "cpu": "64"}
    assert container["resources"] == {"requests": amounts, "limits": amounts}
    assert container["imagePullPolicy"] == "Always"
    assert container["envFrom"] == [{"secretRef": {"name": "s3"}}, {"secretRef": {"name": "replica-0-abc123-1"}}]
    assert container["volumeMounts"] == [
        {"name": "volume-0", "mountPath": "/data", "readOnly": True},
        {"name": "volume-1", "mountPath": "/scratch"},
        {"name": "shm", "mountPath": "/dev/shm"},
    ]
    assert spec["volumes"] == [
        {"name": "volume-0", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "volume-1", "hostPath": {"path": "/local/nvme"}},
        {"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": "64Gi"}},
    ]
    assert spec["tolerations"] == [
        {"key": "nvidia.com/gpu", "operator": "Equal", "value": "present", "effect": "NoSchedule"},
        {"key": "spot", "operator": "Exists", "effect": "NoExecute"},
        {"key": "any", "operator": "Exists"},
    ]
    assert spec["restartPolicy"] == "Never"
    assert spec["nodeSelector"] == {"pool": "gpu"}
    assert (spec["priorityClassName"], spec["serviceAccountName"]) == ("high", "reader")
    assert spec["automountServiceAccountToken"] is False
    assert (spec["hostNetwork"], spec["dnsPolicy"]) == (True, "ClusterFirstWithHostNet")
    assert spec["imagePullSecrets"] == [{"name": "registry"}]
    assert spec["terminationGracePeriodSeconds"] == 60


def test_nodes_that_failed_are_avoided_by_their_names_one_in_each_requirement():
    pod = objects.pods(FULL, request(avoid=("node-3", "node-4")), "run", None)[0]
    fields = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in ("node-3", "node-4")]
    assert pod["spec"]["affinity"]["nodeAffinity"] == {
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": {"matchFields": fields}}]
    }
    assert "affinity" not in objects.pods(FULL, request(), "run", None)[0]["spec"]


def test_the_secret_is_in_no_pod_and_the_command_is_taken_literally():
    pod = objects.pods(FULL, request(), "run", None)[0]
    assert "s3cret" not in repr(pod)
    assert objects.secret(request(), "run", None)["stringData"] == {"TOKEN": "s3cret", "OTHER": "1"}
    # The API server makes one dollar of two, and of $(NAME) a variable.
    assert pod["spec"]["containers"][0]["command"][-2:] == ["$$(HOME)", "$$HOME"]


def test_each_pod_gets_its_index_and_its_node_as_variables():
    for pod in objects.pods(FULL, request(), "run", None):
        fields = {
            entry["name"]: entry["valueFrom"]["fieldRef"]["fieldPath"] for entry in pod["spec"]["containers"][0]["env"]
        }
        assert fields == {
            objects.PART_VARIABLE: "metadata.labels['elastic-train/part']",
            objects.NODE_VARIABLE: "spec.nodeName",
        }
    parts = [pod["metadata"]["labels"]["elastic-train/part"] for pod in objects.pods(FULL, request(), "run", None)]
    assert parts == ["0", "1"]


def test_a_mesh_has_the_pods_as_its_template_in_both_forms():
    wrapped = objects.mesh(FULL, request(), "run", OWNER)
    bare = objects.mesh(FULL, request(), "run", OWNER, bare=True)
    assert wrapped["metadata"]["name"] == "replica0abc1231"
    assert wrapped["spec"]["replicas"] == 2
    assert bare["spec"]["podTemplate"] == wrapped["spec"]["podTemplate"]["spec"]
    check({"apiVersion": "v1", "kind": "Pod", **wrapped["spec"]["podTemplate"]})
    part = wrapped["spec"]["podTemplate"]["spec"]["containers"][0]["env"][0]
    assert part["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.labels['apps.kubernetes.io/pod-index']"


@pytest.mark.parametrize(
    ("name", "label"),
    [("20261201-llama3_debug", "20261201-llama3-debug"), ("_x.", "x"), ("ü" + "a" * 80, "a" * 63), ("", "")],
)
def test_names_become_labels(name, label):
    assert objects.label_of(name) == label


TEMPLATE = """
metadata:
  labels: {team: a, elastic-train/run: theirs}
  annotations: {networks: rdma}
spec:
  runtimeClassName: nvidia
  restartPolicy: Always
  automountServiceAccountToken: false
  tolerations: [{key: theirs, operator: Exists}]
  topologySpreadConstraints: [{topologyKey: rack, maxSkew: 2, whenUnsatisfiable: DoNotSchedule}]
  securityContext: {fsGroup: 7, seccompProfile: {type: Localhost, localhostProfile: ours.json}}
  volumes: [{name: shm, hostPath: {path: /dev/shm}}, {name: cache, emptyDir: {}}]
  initContainers: [{name: fetch, image: tools}]
  containers:
  - {name: proxy, image: proxy}
  - image: theirs
    env: [{name: NCCL_DEBUG, value: INFO}, {name: ELASTIC_TRAIN_NODE, value: theirs}]
    resources: {limits: {rdma/hca: 1, cpu: 1}}
    volumeMounts: [{name: cache, mountPath: /cache}]
  - name: controller
    env: [{name: ROLE, value: controller}]
"""


def test_a_template_adds_its_fields_and_ours_win():
    plain = objects.pods(FULL, request(), "run", None)[0]["spec"]
    pod = objects.pods(replace(FULL, pod_template_text=TEMPLATE), request(), "run", None)[0]
    check(pod)
    spec = pod["spec"]
    worker, proxy = spec["containers"]
    assert pod["metadata"]["labels"].items() >= {"team": "a", "elastic-train/run": "run"}.items()
    assert pod["metadata"]["annotations"] == {"networks": "rdma"}
    assert (spec["runtimeClassName"], spec["restartPolicy"], worker["image"]) == ("nvidia", "Never", FULL.image)
    assert proxy == {"name": "proxy", "image": "proxy"}
    part, node = plain["containers"][0]["env"]
    assert worker["env"] == [{"name": "NCCL_DEBUG", "value": "INFO"}, node, part]
    assert worker["resources"]["limits"].items() >= {"rdma/hca": 1, "cpu": "64"}.items()
    assert spec["volumes"] == [plain["volumes"][2], {"name": "cache", "emptyDir": {}}, *plain["volumes"][:2]]
    assert spec["tolerations"] == [{"key": "theirs", "operator": "Exists"}, *plain["tolerations"]]
    assert [constraint["topologyKey"] for constraint in spec["topologySpreadConstraints"]] == ["rack"]


def test_the_controller_gets_the_template_without_the_workers_devices():
    ours = {"metadata": {}, "spec": {"containers": [{"name": "controller", "image": "ours"}]}}
    spec = objects.finished_pod(replace(FULL, pod_template_text=TEMPLATE), ours)["spec"]
    controller = spec["containers"][0]
    assert [entry["name"] for entry in controller["env"]] == ["NCCL_DEBUG", "ELASTIC_TRAIN_NODE", "ROLE"]
    assert "resources" not in controller
    assert "automountServiceAccountToken" not in spec


def test_restricted_covers_all_containers_and_is_not_the_default():
    assert "securityContext" not in repr(objects.pods(FULL, request(), "run", None))
    settings = replace(FULL, pod_template_text=TEMPLATE, pod_security="restricted", run_as_user=1000)
    spec = objects.mesh(settings, request(), "run", None, bare=True)["spec"]["podTemplate"]
    assert spec["securityContext"] == {
        "runAsNonRoot": True,
        "runAsUser": 1000,
        "fsGroup": 7,
        "seccompProfile": {"type": "Localhost", "localhostProfile": "ours.json"},
    }
    contexts = [container["securityContext"] for container in (*spec["containers"], *spec["initContainers"])]
    assert contexts == [{"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}] * 3
