import pytest

from elastic_train.config import ConfigError
from elastic_train.config.scheduler.kubernetes_forms import Toleration, Volume, toleration, volume
from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.config.scheduler.kubernetes_template import TEMPLATE_LIMIT, parse_template, with_template_inside
from tests.support.config_texts import load

pytestmark = pytest.mark.usefixtures("in_tmp_path")

GOOD = {"scheduler.kind": "kubernetes", "scheduler.kubernetes.image": "image:1"}

WRONG = {
    "image": ("", 'scheduler.kind = "kubernetes" needs a container image in scheduler.kubernetes.image'),
    "namespace": ("My_Space", 'scheduler.kubernetes.namespace = "My_Space" is not the name of a namespace'),
    "resources": ('["nvidia.com/gpu: 8"]', 'scheduler.kubernetes.resources: "nvidia.com/gpu: 8" is not understood'),
    "controller_resources": ('["memory=many"]', 'scheduler.kubernetes.controller_resources: "memory=many"'),
    "shared_memory": ("64 GB", 'scheduler.kubernetes.shared_memory = "64 GB" is not a size'),
    "volumes": ('["data"]', 'scheduler.kubernetes.volumes: "data" is not understood: write claim:/path'),
    "tolerations": ('["gpu:Sometimes"]', 'scheduler.kubernetes.tolerations: "gpu:Sometimes" is not understood'),
    "node_selector": ('["pool"]', 'scheduler.kubernetes.node_selector: "pool" is not understood: write key=value'),
    "labels": ('["a=b c"]', 'scheduler.kubernetes.labels: "a=b c" is not understood'),
    "image_pull_secrets": ('["Reg"]', 'scheduler.kubernetes.image_pull_secrets: "Reg" is not the name of an object'),
    "service_account": ("Me", 'scheduler.kubernetes.service_account: "Me" is not the name of an object'),
    "pod_template_text": ("kind: Job", "scheduler.kubernetes.pod_template_text is a Job"),
    "termination_grace_s": ("5", "scheduler.kubernetes.termination_grace_s = 5 must not be shorter than recovery."),
}


@pytest.mark.parametrize("key", WRONG)
def test_a_wrong_value_is_refused_with_one_message(key):
    text, complaint = WRONG[key]
    with pytest.raises(ConfigError) as refused:
        load(flags=GOOD | {f"scheduler.kubernetes.{key}": text})
    assert complaint in str(refused.value)
    assert ";" not in str(refused.value)


def test_two_volumes_at_one_path_are_refused():
    with pytest.raises(ConfigError, match="mounts more than one volume at /data"):
        load(flags=GOOD | {"scheduler.kubernetes.volumes": '["a:/data", "/b:/data:ro"]'})


def test_kubernetes_keys_are_refused_with_another_scheduler():
    with pytest.raises(ConfigError, match=r'has no meaning with scheduler\.kind = "local"'):
        load(flags={"scheduler.kubernetes.resources": '["amd.com/gpu=8"]'})


def test_tolerations_and_volumes_are_parsed():
    assert toleration("a.b/c=d:NoExecute") == Toleration("a.b/c", "d", "NoExecute")
    assert toleration("c=:NoSchedule") == Toleration("c", "", "NoSchedule")
    assert toleration("c") == Toleration("c", None, "")
    assert volume("claim:/a:ro") == Volume("claim", "/a", True)
    assert volume("/node:/a") == Volume("/node", "/a", False)
    assert volume("claim:/a").is_claim
    assert not volume("/node:/a").is_claim


@pytest.mark.parametrize(
    "resource", ["nvidia.com/gpu=8", "amd.com/gpu=8", "memory=900Gi", "cpu=500m", "hugepages-2Mi=1Gi"]
)
def test_valid_resources_are_accepted(resource):
    assert load(
        flags=GOOD | {"scheduler.kubernetes.resources": f'["{resource}"]'}
    ).config.scheduler.kubernetes.resources == (resource,)


@pytest.mark.parametrize(
    ("key", "entry", "complaint"),
    [
        ("resources", "gpu=1", "a device such as"),
        ("resources", "pods=1", "a device such as"),
        ("resources", "requests.cpu=1", "a device such as"),
        ("resources", "memory=8ki", "name=quantity"),
        ("resources", "nvidia.com/gpu=500m", "whole number"),
        ("resources", "nvidia.com/gpu=1.5", "whole number"),
        ("labels", "a..b/c=1", "key=value"),
        ("volumes", "/a/../b:/b", 'without ".."'),
        ("volumes", "a:/dev/shm", "both mount /dev/shm"),
    ],
)
def test_values_that_the_server_would_reject_are_refused_at_load(key, entry, complaint):
    with pytest.raises(ConfigError, match=complaint):
        load(flags=GOOD | {f"scheduler.kubernetes.{key}": f'["{entry}"]', "scheduler.kubernetes.shared_memory": "1Gi"})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_template_is_read_as_kubectl_and_editors_save_it(tmp_path, encoding):
    text = "---\nkind: Pod\nmetadata:\n  creationTimestamp: null\n  annotations: {since: 2026-01-02, by: Zoë}\n"
    file = tmp_path / "pod.yaml"
    file.write_text(f"{text}spec:\n  containers:\n  - workingDir: /w\nstatus: {{}}\n---\n", encoding, newline="\r\n")
    inside = with_template_inside(KubernetesConfig(pod_template=str(file)))
    assert inside.pod_template == ""
    assert parse_template(inside.pod_template_text) == {
        "metadata": {"annotations": {"since": "2026-01-02", "by": "Zoë"}},
        "spec": {"containers": [{"name": "worker", "workingDir": "/w"}]},
    }


WRONG_TEMPLATES = {
    "cannot be read: No such file": None,
    "exactly one YAML mapping": "# nothing",
    "is not YAML: .*line 2": "spec:\n\tcontainers: []",
    "is a Deployment": "kind: Deployment",
    '"containers" at its top': "containers: []",
    "metadata.ownerReferences": "metadata: {ownerReferences: []}",
    'for "a": put it in quotes': "metadata: {labels: {a: true}}",
    'variable "A": put it in quotes': "spec: {containers: [{env: [{name: A, value: 1}]}]}",
    '"env" in container worker that is not a list': "spec: {containers: [{env: {A: b}}]}",
    "without a name": "spec: {volumes: [{emptyDir: {}}]}",
    '"worker" twice': "spec: {containers: [{}, {name: worker}]}",
    'container "main" but none called "worker"': "spec: {containers: [{name: main, image: i}]}",
    "command or args": "spec: {containers: [{args: [a]}]}",
    'volume "config"': "spec: {volumes: [{name: config}]}",
    "aliases expanded": "spec: &a {a: *a}",
    "nested too deeply": "spec:\n" + "- " * 2000,
    "bytes: move": "#" * (TEMPLATE_LIMIT + 1),
}


@pytest.mark.parametrize("complaint", WRONG_TEMPLATES)
def test_a_wrong_template_names_the_file_and_the_cause(tmp_path, complaint):
    file = tmp_path / "pod.yaml"
    if (text := WRONG_TEMPLATES[complaint]) is not None:
        file.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=rf'pod_template = ".*pod\.yaml" .*{complaint}'):
        with_template_inside(KubernetesConfig(pod_template=str(file)))
