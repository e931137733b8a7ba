import pytest

from elastic_train.config import ConfigError, load_config
from elastic_train.config.kubernetes_forms import Toleration, Volume, toleration, volume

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
    "termination_grace_s": ("5", "scheduler.kubernetes.termination_grace_s = 5 must not be shorter than recovery."),
}


@pytest.fixture
def load(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text("")
    return lambda flags: load_config(file, flags, {}).config


@pytest.mark.parametrize("key", WRONG)
def test_a_wrong_key_is_one_line(load, key):
    text, said = WRONG[key]
    with pytest.raises(ConfigError) as refused:
        load(GOOD | {f"scheduler.kubernetes.{key}": text})
    assert said in str(refused.value)
    assert ";" not in str(refused.value)


def test_two_volumes_at_one_path(load):
    with pytest.raises(ConfigError, match="mounts more than one volume at /data"):
        load(GOOD | {"scheduler.kubernetes.volumes": '["a:/data", "/b:/data:ro"]'})


def test_its_keys_have_no_meaning_elsewhere(load):
    with pytest.raises(ConfigError, match=r'has no meaning with scheduler\.kind = "local"'):
        load({"scheduler.kubernetes.resources": '["amd.com/gpu=8"]'})


def test_the_forms():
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
def test_resources(load, resource):
    assert load(GOOD | {"scheduler.kubernetes.resources": f'["{resource}"]'}).scheduler.kubernetes.resources == (
        resource,
    )
