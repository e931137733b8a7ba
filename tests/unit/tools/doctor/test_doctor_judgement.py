"""What facts are worth: each judgement by itself, on facts that no machine here has."""

import dataclasses
import os
import ssl
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from packaging.requirements import Requirement

from elastic_train.config import RunConfig, load_config
from elastic_train.machine_limits import HostMemory
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.visible_devices import Accelerators
from elastic_train.tools.doctor import batch_system, hardware, machine, paths, versions
from elastic_train.tools.doctor.batch_system import SchedulerReply
from elastic_train.tools.doctor.finding import Finding, Level
from elastic_train.tools.doctor.hardware import RdmaPort
from elastic_train.tools.doctor.machine import UNLIMITED, Limits
from elastic_train.tools.doctor.paths import FolderFacts
from elastic_train.tools.doctor.probe import Accelerator, Probe, parsed

GPU = Accelerator(name="AMD Instinct MI300X", memory=206_000_000_000)
CPU_ONLY = Probe(failures={}, torch="2.13.0+cpu")
NONE = Accelerators("CUDA_VISIBLE_DEVICES", ())
PLENTY = HostMemory(total=10**15, available=10**15)


def accelerated(count: int = 8, gpu: Accelerator = GPU) -> Probe:
    return Probe(failures={}, torch="2.13.0", rocm="7.0", collectives="2.26.6", accelerators=(gpu,) * count)


@pytest.fixture
def make(tmp_path):
    def make(**overrides: str) -> RunConfig:
        file = tmp_path / "run.toml"
        file.write_text("")
        return load_config(file, {name.replace("__", "."): text for name, text in overrides.items()}, {}).config

    return make


def large(make: Any, kind: str = "ssh", **overrides: str) -> RunConfig:
    """Llama 3 8B, four replicas of eight ranks."""
    hosts = {"scheduler__hosts": '["a", "b", "c", "d"]'} if kind == "ssh" else {}
    made: RunConfig = make(
        model__flavor='"8B"',
        orchestrator__replicas="4",
        orchestrator__procs_per_replica="8",
        training__seq_len="8192",
        training__local_batch_size="1",
        scheduler__kind=f'"{kind}"',
        **hosts,
        **overrides,
    )
    return made


def levels(found: Iterable[Finding]) -> list[Level]:
    return [each.level for each in found]


def only(found: Iterable[Finding]) -> Finding:
    (one,) = found
    return one


class TestLibraries:
    NEEDS = (Requirement("torch>=2.13,<2.14"), Requirement("rich>=15,<16"))

    def test_what_fits_is_told_in_a_line(self) -> None:
        found = only(versions.judge_libraries(self.NEEDS, {"torch": "2.13.0+rocm7.0", "rich": "15.0.1"}))
        assert (found.level, found.text) == (Level.OK, "torch 2.13.0+rocm7.0")

    def test_another_version_is_an_error_with_the_one_to_install(self) -> None:
        found = only(versions.judge_libraries(self.NEEDS, {"torch": "2.14.0", "rich": "15.0.1"}))
        assert found.level is Level.ERROR
        assert found.text == "torch 2.14.0 is not <2.14,>=2.13"
        assert found.remedy == "pip install 'torch<2.14,>=2.13'"

    def test_what_is_not_there_is_an_error(self) -> None:
        found = only(versions.judge_libraries(self.NEEDS, {"torch": "2.13.0", "rich": None}))
        assert (found.level, found.text) == (Level.ERROR, "rich is not installed")

    def test_the_package_says_what_it_needs_and_leaves_extras_out(self) -> None:
        needs = versions.wanted()
        assert needs is not None
        names = {each.name for each in needs[1]}
        assert {"torch", "torchmonarch"} <= names
        assert "pytest" not in names

    def test_an_old_python_is_an_error(self) -> None:
        assert levels(versions.judge_python(">=3.11", has="3.10.4")) == [Level.ERROR]
        assert levels(versions.judge_python(">=3.11", has="3.12.0rc1")) == [Level.OK]

    def test_a_library_that_cannot_be_loaded_is_an_error(self) -> None:
        probe = Probe(failures={"monarch.actor": "ImportError: libcuda.so.1"}, torch="2.13.0+cpu")
        found = list(versions.judge_imports(probe))
        assert levels(found) == [Level.ERROR, Level.OK]
        assert "libcuda.so.1" in found[0].text

    def test_a_rocm_build_says_so(self) -> None:
        assert only(versions.judge_imports(accelerated())).text == "torch 2.13.0 for ROCm 7.0, RCCL 2.26.6"


class TestAccelerators:
    def test_none_is_no_fault(self) -> None:
        assert levels(hardware.judge_accelerators(NONE, CPU_ONLY, None)) == [Level.OK]

    def test_none_is_an_error_where_nccl_is_wanted(self, make) -> None:
        config = make(diloco__backend='"nccl"')
        assert levels(hardware.judge_accelerators(NONE, CPU_ONLY, config)) == [Level.ERROR]

    def test_the_controller_of_a_cluster_needs_none(self, make) -> None:
        assert levels(hardware.judge_accelerators(NONE, CPU_ONLY, large(make))) == [Level.OK]

    def test_those_that_torch_does_not_see_are_an_error(self) -> None:
        found = list(hardware.judge_accelerators(Accelerators("HIP_VISIBLE_DEVICES", ("0", "1")), CPU_ONLY, None))
        assert found[0].level is Level.ERROR
        assert "torch sees 0 of 2" in found[0].text
        assert "built for CPU" in found[0].remedy

    def test_too_few_for_all_replicas_here_are_an_error(self, make) -> None:
        config = large(make, kind="local")
        devices = Accelerators("HIP_VISIBLE_DEVICES", tuple(map(str, range(8))))
        told, refused = hardware.judge_accelerators(devices, accelerated(8), config)
        assert told.text == "8 x AMD Instinct MI300X with 206.0 GB"
        assert (refused.level, "need 32 accelerators" in refused.text) == (Level.ERROR, True)

    def test_too_few_for_a_host_are_a_warning(self, make) -> None:
        devices = Accelerators("HIP_VISIBLE_DEVICES", tuple(map(str, range(4))))
        assert levels(hardware.judge_accelerators(devices, accelerated(4), large(make))) == [Level.OK, Level.WARNING]


class TestRdma:
    ACTIVE = RdmaPort(name="mlx5_0:1", state="ACTIVE", link="InfiniBand", rate="400 Gb/sec (4X NDR)")

    def test_ports_are_read_from_the_kernels_files(self, tmp_path: Path) -> None:
        port = tmp_path / "mlx5_0" / "ports" / "1"
        port.mkdir(parents=True)
        for name, text in {"state": "4: ACTIVE", "link_layer": "InfiniBand", "rate": "400 Gb/sec (4X NDR)"}.items():
            (port / name).write_text(f"{text}\n")
        assert hardware.rdma_ports(tmp_path) == (self.ACTIVE,)
        assert hardware.rdma_ports(tmp_path / "none") == ()

    def test_a_port_that_is_down_is_a_warning(self) -> None:
        down = dataclasses.replace(self.ACTIVE, name="mlx5_1:1", state="DOWN")
        found = list(hardware.judge_rdma((self.ACTIVE, down), accelerated(), None))
        assert levels(found) == [Level.OK, Level.WARNING]
        assert "mlx5_1:1 is DOWN" in found[1].text

    def test_none_is_a_warning_only_with_accelerators_on_several_hosts(self, make) -> None:
        assert levels(hardware.judge_rdma((), accelerated(), large(make))) == [Level.WARNING]
        assert levels(hardware.judge_rdma((), CPU_ONLY, large(make))) == [Level.OK]
        assert levels(hardware.judge_rdma((), accelerated(), make())) == [Level.OK]


class TestMachine:
    FINE = Limits(open_files=65536, threads=UNLIMITED, locked_bytes=UNLIMITED)

    def test_what_is_plenty_is_ok(self) -> None:
        assert levels(machine.judge_limits(self.FINE, has_rdma=True)) == [Level.OK]

    @pytest.mark.parametrize(
        ("limit", "has_rdma"),
        [({"open_files": 1024}, False), ({"threads": 500}, False), ({"locked_bytes": 65536}, True)],
    )
    def test_what_is_little_is_a_warning_with_a_command(self, limit: dict[str, int], has_rdma: bool) -> None:
        found = only(machine.judge_limits(dataclasses.replace(self.FINE, **limit), has_rdma=has_rdma))
        assert found.level is Level.WARNING
        assert found.remedy.startswith("ulimit -")

    def test_locked_memory_is_for_rdma(self) -> None:
        assert levels(machine.judge_limits(dataclasses.replace(self.FINE, locked_bytes=65536), has_rdma=False)) == [
            Level.OK
        ]

    def test_a_containers_shared_memory_is_too_little_for_ranks_that_talk(self, make) -> None:
        little = 64 << 20
        assert levels(machine.judge_shared_memory(little, None)) == [Level.WARNING]
        assert levels(machine.judge_shared_memory(little, make(orchestrator__procs_per_replica="2"))) == [Level.WARNING]
        assert levels(machine.judge_shared_memory(little, make())) == [Level.OK]
        assert levels(machine.judge_shared_memory(16 << 30, None)) == [Level.OK]
        assert levels(machine.judge_shared_memory(None, None)) == [Level.WARNING]

    def test_pods_have_a_shared_memory_of_their_own(self, make) -> None:
        image = {"scheduler__kubernetes__image": '"x:1"'}
        little, asked = 64 << 20, {"scheduler__kubernetes__shared_memory": '"64Gi"'}
        found = only(machine.judge_shared_memory(little, large(make, kind="kubernetes", **image, **asked)))
        assert (found.level, found.text) == (Level.OK, "pods have 64Gi")
        assert levels(machine.judge_shared_memory(16 << 30, large(make, kind="kubernetes", **image))) == [Level.WARNING]

    def test_a_clock_that_nothing_keeps_matters_to_several_hosts(self, make) -> None:
        assert levels(machine.judge_clock(True, None)) == [Level.OK]
        for state in (False, None):
            assert levels(machine.judge_clock(state, large(make))) == [Level.WARNING]
            assert levels(machine.judge_clock(state, make())) == [Level.OK]

    def test_the_kernel_is_asked(self) -> None:
        assert machine.is_clock_synced() in (True, False, None)
        assert machine.limits().open_files > 0
        assert machine.shared_memory_bytes(Path("/no/such/place")) is None


def test_a_run_that_compiles_needs_a_folder_in_which_programs_run(make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=os.ST_NOEXEC * (path == Path("/tmp"))))

    def judged(config: RunConfig, accelerated: bool = False, **environ: str) -> list[Level]:
        return levels(machine.judge_compile_cache(config, accelerated=accelerated, environ=environ))

    assert judged(make()) == []
    assert judged(make(), True) == judged(make(compile__enable="true")) == [Level.ERROR]
    assert judged(large(make, compile__enable="true")) == [Level.WARNING]
    assert judged(make(), True, TORCHINDUCTOR_CACHE_DIR="/not/yet") == [Level.OK]
    assert judged(make(), True, TMPDIR="/var/tmp", TRITON_CACHE_DIR="/tmp/not/yet") == [Level.OK, Level.ERROR]


class TestNetwork:
    def test_this_machine_is_reached_at_loopback_by_its_own_replicas(self, make) -> None:
        assert "127.0.0.1 (lo)" in only(machine.judge_addresses(make())).text

    def test_an_address_of_another_machine_is_an_error(self, make) -> None:
        config = large(make, kind="slurm", orchestrator__advertise_host='"192.0.2.7"')
        found = list(machine.judge_addresses(config))[-1]
        assert found.level is Level.ERROR
        assert found.text.startswith('orchestrator.advertise_host = "192.0.2.7" cannot be used')

    def test_the_environment_is_reported(self) -> None:
        found = list(machine.judge_environment({"TMPDIR": "/no/such", "HTTP_PROXY": "x", "OMP_NUM_THREADS": "7"}))
        assert levels(found) == [Level.OK, Level.WARNING, Level.OK]
        assert "gives each rank 7" in found[0].text

    def test_few_ports_for_connections_are_a_warning(self, tmp_path: Path) -> None:
        ports = tmp_path / "range"
        ports.write_text("60000 60999\n")
        assert levels(machine.judge_ports(ports)) == [Level.WARNING]


class TestCluster:
    def test_the_remote_shell_must_be_there(self, make) -> None:
        config = large(make, scheduler__ssh_command='"/no/ssh -q"')
        found = only(batch_system.judge_scheduler(config))
        assert (found.level, found.text) == (Level.ERROR, "scheduler.ssh_command: there is no /no/ssh")
        assert levels(batch_system.judge_scheduler(config, which=lambda name: name)) == [Level.OK]

    @pytest.mark.parametrize(
        ("answer", "reply"),
        [
            (None, [(Level.OK, "a replica's job would be taken")]),
            (JobRefused("Invalid account"), [(Level.ERROR, "SLURM would not take a replica's job: Invalid account")]),
            (QueueUnreachable("away"), []),
        ],
        ids=["taken", "refused", "unknown"],
    )
    def test_slurm_is_asked_whether_it_would_take_a_job(self, make, monkeypatch, answer, reply) -> None:
        asked: list[RunConfig] = []

        def dry_run_job(config: RunConfig) -> None:
            asked.append(config)
            if answer is not None:
                raise answer

        monkeypatch.setattr(batch_system, "dry_run_job", dry_run_job)
        config = large(make, kind="slurm")
        assert [(found.level, found.text) for found in batch_system.judge_job(config)] == reply
        assert asked == [config]
        assert list(batch_system.judge_job(make())) == []
        assert asked == [config]

    def test_without_a_config_it_tells_what_there_is(self) -> None:
        found = only(batch_system.judge_scheduler(None, which=lambda name: name if name == "sbatch" else None))
        assert (found.level, found.text) == (Level.OK, "commands found: sbatch")

    def test_hosts_are_judged_by_what_they_said(self) -> None:
        answers = [
            SchedulerReply(host="a", version="1"),
            SchedulerReply(host="b", version="2"),
            SchedulerReply(host="c", failure="no answer within 10 s"),
            SchedulerReply(host="d", version="1", skew_s=-7.25),
        ]
        found = list(batch_system.judge_hosts(answers, needs="1"))
        assert levels(found) == [Level.ERROR, Level.ERROR, Level.WARNING, Level.OK]
        assert "b has elastic_train 2" in found[0].text
        assert "c: no answer within 10 s" in found[1].text
        assert "the clock of d is 7.2 s behind" in found[2].text
        assert found[3].text == "3 of 4 hosts answer"


class TestFiles:
    def folder(self, **facts: Any) -> FolderFacts:
        usual = {"is_writable": True, "free_bytes": 10**15, "filesystem": "lustre"}
        return FolderFacts(wanted=Path("/x/outputs"), there=Path("/x"), **{**usual, **facts})

    def test_a_folder_on_a_shared_file_system_is_ok(self, make) -> None:
        assert levels(paths.judge_folder(self.folder(), large(make))) == [Level.OK]

    def test_one_that_other_hosts_do_not_see_is_a_warning_for_several(self, make) -> None:
        found = paths.judge_folder(self.folder(filesystem="ext4"), large(make))
        assert levels(found) == [Level.OK, Level.WARNING]
        assert levels(paths.judge_folder(self.folder(filesystem="ext4"), make())) == [Level.OK]

    def test_one_that_cannot_be_written_is_an_error(self, make) -> None:
        found = only(paths.judge_folder(self.folder(is_writable=False), make()))
        assert (found.level, "/x is not writable" in found.text) == (Level.ERROR, True)

    def test_little_room_for_checkpoints_is_a_warning(self, make) -> None:
        found = list(paths.judge_folder(self.folder(free_bytes=10**11), large(make)))
        assert levels(found) == [Level.OK, Level.WARNING]
        assert "a checkpoint takes up to 160.6 GB, and 100.0 GB are free" in found[1].text

    def test_the_nearest_folder_that_is_there_is_looked_at(self, tmp_path: Path) -> None:
        found = paths.folder_facts(tmp_path / "not" / "there")
        assert (found.there, found.is_writable) == (tmp_path, True)
        assert found.free_bytes > 0

    def test_a_file_in_the_way_is_no_folder(self, tmp_path: Path) -> None:
        (tmp_path / "file").write_text("")
        assert not paths.folder_facts(tmp_path / "file").is_writable

    def test_the_file_system_is_that_of_the_longest_mount_point(self, tmp_path: Path) -> None:
        mounts = tmp_path / "mountinfo"
        mounts.write_text(
            "22 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n"
            "30 22 0:40 / /scratch rw shared:5 - lustre mds@tcp:/s rw\n"
            "31 22 0:41 / /scratch\\0402 rw - tmpfs none rw\n"
        )
        for path, kind in {"/home/x": "ext4", "/scratch/runs": "lustre", "/scratch 2/x": "tmpfs"}.items():
            assert paths.filesystem_of(Path(path), mounts) == kind

    def test_data_and_tokenizer_that_are_not_there_are_errors(self, make) -> None:
        config = make(training__dataset='"/no/data"', model__hf_assets_path='"/no/tokenizer"')
        assert only(paths.judge_data(config)).text.startswith('training.dataset "/no/data" does not exist')
        assert only(paths.judge_tokenizer(config)).level is Level.ERROR

    def test_validation_data_is_told_by_its_own_key(self, make) -> None:
        config = make(validation__enable="true", validation__dataset='"/no/data"')
        found = list(paths.judge_data(config))
        assert levels(found) == [Level.OK, Level.ERROR]
        assert "validation.dataset" in found[1].text

    def test_a_hub_is_not_asked(self, make) -> None:
        assert "was not contacted" in only(paths.judge_data(make(training__dataset='"org/name"'))).text

    def test_what_is_read_of_a_folder_is_told(self, make, tmp_path: Path) -> None:
        folder = tmp_path / "data"
        folder.mkdir()
        for name in ("a.txt", "b.pdf"):
            (folder / name).write_text("12345")
        text = only(paths.judge_data(make(training__dataset=f'"{folder}"'))).text
        assert text == f"training: {folder} (1 file, 5 B; not read: 1 file of another format (b.pdf))"

    def test_files_for_tls_that_are_missing_are_an_error(self, make, tmp_path: Path) -> None:
        names = {f"peer_ckpt__tls_{name}": f'"{tmp_path / name}"' for name in ("certificate", "key", "authority")}
        assert ssl.HAS_TLSv1_3
        found = only(paths.judge_tls(make(**names)))
        assert (found.level, "cannot be read" in found.text) == (Level.ERROR, True)


class TestCapacity:
    def test_a_model_that_fits(self, make) -> None:
        found = only(hardware.judge_device(large(make), accelerated()))
        assert (found.level, found.text) == (Level.OK, "a rank needs about 43.1 GB of 206.0 GB")

    @pytest.mark.parametrize(
        ("memory", "kind", "level"),
        [
            (40_000_000_000, "local", Level.ERROR),
            (40_000_000_000, "ssh", Level.WARNING),
            (45_000_000_000, "local", Level.WARNING),
        ],
    )
    def test_one_that_does_not(self, make, memory: int, kind: str, level: Level) -> None:
        small = accelerated(gpu=Accelerator(name="small", memory=memory))
        found = only(hardware.judge_device(large(make, kind=kind), small))
        assert found.level is level
        assert 'activation_checkpoint.mode = "full"' in found.remedy

    def test_a_host_must_hold_all_that_runs_on_it(self, make) -> None:
        config = large(make, kind="local")
        need = HostMemory(total=10**12, available=10**12)
        assert levels(hardware.judge_host(config, accelerated(), need)) == [Level.ERROR]
        tight = HostMemory(total=2 * 10**12, available=10**12)
        assert levels(hardware.judge_host(config, accelerated(), tight)) == [Level.WARNING]
        assert levels(hardware.judge_host(config, accelerated(), PLENTY)) == [Level.OK]

    def test_without_accelerators_the_host_holds_the_model_too(self, make) -> None:
        config = make(model__flavor='"8B"', orchestrator__replicas="1", training__local_batch_size="1")
        # One rank: 32 bytes for each parameter and 8 for a slow peer; 16 more for the model itself.
        without_model = HostMemory(total=400 * 10**9, available=400 * 10**9)
        assert levels(hardware.judge_host(config, accelerated(1), without_model)) == [Level.OK]
        assert levels(hardware.judge_host(config, CPU_ONLY, without_model)) == [Level.ERROR]

    def test_other_hosts_are_not_measured_by_this_one(self, make) -> None:
        nothing = HostMemory(total=1, available=1)
        assert levels(hardware.judge_host(large(make), CPU_ONLY, nothing)) == [Level.OK]


def test_what_libraries_print_before_it_is_no_part_of_the_answer() -> None:
    probe = parsed('a warning\n{"failures": {}, "accelerators": [{"name": "x", "memory": 5}], "torch": "2"}\n')
    assert probe == Probe(failures={}, torch="2", accelerators=(Accelerator(name="x", memory=5),))


@pytest.mark.parametrize(
    ("build", "refused"),
    [({"cuda": "13.0"}, True), ({"cuda": "13.0", "reconfigurable": True}, False), ({"rocm": "7.1"}, False)],
)
def test_nccl_on_cuda_needs_reconfigurable_groups(make, build, refused):
    probe = Probe(failures={}, accelerators=(GPU,) * 8, **build)

    found = hardware.judge_accelerators(NONE, probe, large(make, **{"diloco.backend": "nccl"}))

    assert (Level.ERROR in levels(found)) is refused
