from pathlib import Path

import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.orchestrator.visible_devices import find

CUDA = "2.13.0"


@pytest.fixture
def devices(tmp_path: Path) -> Path:
    folder = tmp_path / "dev"
    folder.mkdir()
    for name in ("nvidia0", "nvidia1", "nvidia2", "nvidia3", "nvidiactl", "nvidia-uvm", "null"):
        (folder / name).touch()
    return folder


def test_without_accelerators_no_variable_is_set(tmp_path: Path) -> None:
    accelerators = find({}, devices=tmp_path, nodes=tmp_path, torch_version=CUDA)
    accelerators.check(8, 8)
    assert accelerators.share(0, 2) == {}


def test_each_replica_gets_its_own_accelerators(devices: Path) -> None:
    accelerators = find({}, devices=devices, nodes=devices, torch_version=CUDA)
    accelerators.check(2, 2)
    assert [accelerators.share(slot, 2) for slot in range(2)] == [
        {"CUDA_VISIBLE_DEVICES": "0,1"},
        {"CUDA_VISIBLE_DEVICES": "2,3"},
    ]


@pytest.mark.parametrize(
    ("visible", "shares"), [("7,6,5,4", ["7,6", "5,4"]), ("GPU-a,GPU-b,GPU-c,GPU-d", ["GPU-a,GPU-b", "GPU-c,GPU-d"])]
)
def test_visible_accelerators_are_divided_among_the_replicas(devices: Path, visible: str, shares: list[str]) -> None:
    accelerators = find({"CUDA_VISIBLE_DEVICES": visible}, devices=devices, nodes=devices, torch_version=CUDA)
    assert [accelerators.share(slot, 2)["CUDA_VISIBLE_DEVICES"] for slot in range(2)] == shares


def test_accelerators_that_the_user_hid_stay_hidden(devices: Path) -> None:
    accelerators = find({"CUDA_VISIBLE_DEVICES": ""}, devices=devices, nodes=devices, torch_version=CUDA)
    accelerators.check(2, 2)
    assert accelerators.share(0, 2) == {}


@pytest.mark.parametrize("environ", [{}, {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}])
def test_too_few_accelerators_are_refused_with_advice(devices: Path, environ: dict[str, str]) -> None:
    with pytest.raises(EnvironmentProblem, match=r"need 6 GPUs, and there are 4 .*orchestrator\.replicas"):
        find(environ, devices=devices, nodes=devices, torch_version=CUDA).check(3, 2)


def test_an_amd_machine_counts_its_gpus_and_not_its_cpus(devices: Path, tmp_path: Path) -> None:
    (devices / "kfd").touch()
    for node, simds in enumerate((0, 304, 304)):
        folder = tmp_path / "nodes" / str(node)
        folder.mkdir(parents=True)
        (folder / "properties").write_text(f"cpu_cores_count {0 if simds else 96}\nsimd_count {simds}\n")
    accelerators = find({}, devices=devices, nodes=tmp_path / "nodes", torch_version="2.13.0+rocm7.0")
    assert [accelerators.share(slot, 1) for slot in range(2)] == [
        {"HIP_VISIBLE_DEVICES": "0"},
        {"HIP_VISIBLE_DEVICES": "1"},
    ]


def test_cpu_build_of_torch_needs_no_accelerators(devices: Path) -> None:
    accelerators = find({"CUDA_VISIBLE_DEVICES": "0"}, devices=devices, nodes=devices, torch_version="2.13.0+cpu")
    accelerators.check(3, 2)
    assert accelerators.share(0, 2) == {}


@pytest.mark.parametrize(
    ("visible", "ids"),
    [
        ({"ROCR": "4,5,GPU-c"}, ("0", "1", "2")),
        ({"ROCR": ""}, ()),
        ({"ROCR": "4,5", "HIP": "1,2"}, ("1",)),
        ({"ROCR": "4,5", "CUDA": "4,5"}, ("0", "1")),
        ({"CUDA": "2, 3"}, ("2", "3")),
    ],
)
def test_hip_counts_among_what_rocr_leaves_visible(devices, visible, ids):
    (devices / "kfd").touch()
    environ = {f"{name}_VISIBLE_DEVICES": value for name, value in visible.items()}
    assert find(environ, devices=devices, nodes=devices, torch_version="2.13.0+rocm7.0").ids == ids


def test_ranks_on_cuda_get_expandable_segments(devices: Path) -> None:
    accelerators = find({}, devices=devices, nodes=devices, torch_version=CUDA)
    assert accelerators.allocator({}) == {"PYTORCH_ALLOC_CONF": "expandable_segments:True"}


@pytest.mark.parametrize("name", ["PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF"])
@pytest.mark.parametrize("value", ["max_split_size_mb:512", ""])
def test_an_allocator_setting_of_the_user_holds(devices: Path, name: str, value: str) -> None:
    assert find({}, devices=devices, nodes=devices, torch_version=CUDA).allocator({name: value}) == {}


def test_the_allocator_is_left_alone_on_rocm_and_on_a_cpu(devices: Path) -> None:
    assert find({}, devices=devices, nodes=devices, torch_version="2.13.0+cpu").allocator({}) == {}
    (devices / "kfd").touch()
    amd = find({"HIP_VISIBLE_DEVICES": "0"}, devices=devices, nodes=devices, torch_version="2.13.0+rocm7.2")
    assert (amd.ids, amd.allocator({})) == (("0",), {})
