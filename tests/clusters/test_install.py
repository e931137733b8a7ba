"""pip installs from a git URL into environments that are not ours. One has torch for CUDA, and so the null device."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import pytest

from elastic_train.events import read_all
from elastic_train.release import RELEASE, code_digest
from scripts.testbed.process_tree import MarkedProcess
from tests.support.conda import conda_python
from tests.support.event_logs import check_invariants, named
from tests.support.guides import make_layered_venv
from tests.support.paths import ROOT
from tests.support.repositories import commit_all, copy_source
from tests.support.whole_runs import as_flags

INSTALL_S = 900
OTHER_TORCH = "2.14.1"
"""The first with reconfigurable groups, so the tests of the exchange between replicas run on it too."""
OLDEST = ROOT / "tests/data/oldest_versions.txt"
THROUGH_A_KILL = {
    "training.steps": 60,
    "faults.at": '["1.0@25:kill"]',
    "orchestrator.replicas": 2,
    "lighthouse.min_replicas": 2,
    "recovery.standby": "false",
}
FLOAT8 = ("--model.converters", "quantize.linear.float8", "--quantize.linear.float8.filter_fqns", "output")
EXCHANGE_TESTS = (
    "exchange",
    "diloco/common/test_peer_collectives.py",
    "diloco/updates/test_attempt.py",
    "peer_ckpt/test_channel.py",
)


@pytest.fixture(autouse=True)
def away_from_the_checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.chdir(tmp_path)


def output_of(*words: object, cwd: Path | None = None) -> str:
    completed = subprocess.run(
        list(map(str, words)), cwd=cwd, capture_output=True, text=True, timeout=INSTALL_S, check=False
    )
    assert completed.returncode == 0, completed.stdout[-5000:] + completed.stderr[-5000:]
    return completed.stdout


def versions(programs: Path) -> dict[str, str]:
    return {row["name"]: row["version"] for row in json.loads(output_of(programs / "pip", "list", "--format=json"))}


class Image(NamedTuple):
    programs: Path
    before: dict[str, str]
    """Its packages' versions before our install."""


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Image]:
    """The oldest Python and libraries with PyPI's torch for CUDA, into which pip has installed us."""
    folder = tmp_path_factory.mktemp("image")
    programs, source = folder / "image" / "bin", copy_source(folder / "source")
    commit_all(source)
    # Python compiles the small part that is imported.
    install = partial(output_of, programs / "pip", "install", "--no-compile", cwd=folder)
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        # It takes 6 GB, and pytest keeps the folders of several sessions.
        stack.callback(shutil.rmtree, folder)
        for name in ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE"):
            patch.delenv(name, raising=False)
        output_of(conda_python("3.11"), "-m", "venv", programs.parent)
        install(f"pip=={version('pip')}")
        install("-c", OLDEST, f"torch=={OTHER_TORCH}", "numpy", "protobuf", "pytest", "pytest-timeout", "hypothesis")
        before = versions(programs)
        with pytest.MonkeyPatch.context() as constrained:
            # As in NVIDIA's images. It does not name torch, so only our range keeps that.
            constrained.setenv("PIP_CONSTRAINT", str(OLDEST))
            install(f"git+{source.as_uri()}")
        yield Image(programs, before)


def test_an_image_with_another_torch_and_its_own_constraints_keeps_its_packages_and_trains(
    image: Image, tmp_path: Path
) -> None:
    programs, before = image

    assert before.items() <= versions(programs).items()
    assert before["torch"].startswith(OTHER_TORCH)
    command = [str(programs / "elastic-train"), "run", "llama3_tiny", "--run_dir", "run", *as_flags(THROUGH_A_KILL)]
    with MarkedProcess(command, tmp_path / "console") as run:
        assert run.wait(INSTALL_S) == 0, run.tail()
    events = read_all(tmp_path / "run" / "events.jsonl")
    check_invariants(events)
    assert len(named(events, "failure_detected")) == len(named(events, "heal_finished")) == 1
    losses = [event["loss"] for event in named(events, "validated")]
    assert losses[-1] < losses[0] - 0.3
    # The stored config has every key, which a resume and an export must read.
    output_of(programs / "elastic-train", "run", "run/config.toml", "--dry_run")
    tests = [f"tests/unit/{name}" for name in EXCHANGE_TESTS]
    output_of(programs / "python", "-m", "pytest", "-q", f"--basetemp={tmp_path / 'tests'}", *tests, cwd=ROOT)


# -- the null device, which needs that torch


def on_the_null_device(image: Image, replicas: int, *flags: str) -> dict:
    words = (image.programs / "python", "-m", "scripts.bench_device", "--replicas", replicas, "--json", *flags)
    return json.loads(output_of(*words, cwd=ROOT).splitlines()[-1])


def test_the_host_does_not_hold_up_the_gpu_of_an_8b_rank(image: Image) -> None:
    figures = on_the_null_device(image, 3, "--no_passes")

    sync, step, state_hash = figures["diloco"]["sync"], figures["gradients"]["step"], figures["gradients"]["state_hash"]
    # Each of a rank's 4.0 GB in buckets of 128 MiB.
    assert sync["peer_collectives"] == step["peer_collectives"] == 30
    assert 30 < sync["launches"] <= 1000
    assert 0 < sync["waits"] <= 20
    assert 0 < step["waits"] <= 3
    assert 0 < state_hash["launches"] <= 1000
    assert state_hash["waits"] == 1


@pytest.mark.extended
@pytest.mark.parametrize("has_float8", [False, True], ids=["bfloat16", "float8"])
def test_an_8b_rank_compiles_for_an_h100_once_and_stays_within_the_dry_runs_memory(image: Image, has_float8) -> None:
    if has_float8:
        output_of(image.programs / "pip", "install", "--no-compile", "-c", OLDEST, "torchao")

    figures = on_the_null_device(image, 1, "--averaging", "diloco", "--", *FLOAT8 * has_float8)["diloco"]

    first, restarted = figures["compiler"], figures["after_restart"]
    assert min(first["graphs_compiled"], first["kernels_compiled"], restarted["kernels_loaded"]) > 0
    assert (restarted["graphs_compiled"], restarted["kernels_compiled"]) == (0, 0)
    assert figures["step"]["waits"] == 0
    assert 0.8 < figures["peak_bytes"]["reserved"] / figures["peak_bytes"]["estimated"] <= 1


@pytest.mark.extended
def test_a_whole_8b_step_with_averaged_gradients_waits_three_times_and_fits_the_estimate(image: Image) -> None:
    figures = on_the_null_device(image, 1, "--averaging", "gradients")["gradients"]

    assert figures["step"]["waits"] <= 3
    assert 0.8 < figures["peak_bytes"]["reserved"] / figures["peak_bytes"]["estimated"] <= 1


def test_a_death_during_the_launch_of_a_collective_does_not_reach_nccls_double_free(image: Image) -> None:
    python = image.programs / "python"

    output_of(python, "-m", "scripts.testbed.null_device", "--", python, "-m", "tests.support.nccl_abort", cwd=ROOT)


@pytest.mark.extended
def test_a_script_with_ddp_of_two_ranks_runs_on_torchs_backend_for_nccl(image: Image, tmp_path: Path) -> None:
    python = image.programs / "python"
    settings = {"orchestrator.replicas": 1, "orchestrator.procs_per_replica": 2, "training.steps": 3}
    launch = ("-m", "elastic_train", "launch", "--run_dir", tmp_path / "run", *as_flags(settings))
    script = "tests/support/ddp_on_null_device.py"

    output_of(python, "-m", "scripts.testbed.null_device", "--", python, *launch, script, cwd=ROOT)

    events = read_all(tmp_path / "run" / "events.jsonl")
    assert {event["device"] for event in named(events, "first_step")} == {"cuda"}
    assert not named(events, "failure_detected")


def test_an_upgrade_takes_the_newer_commit_and_keeps_a_pre_release_of_torch(tmp_path: Path) -> None:
    programs, source = make_layered_venv(tmp_path / "venv"), copy_source(tmp_path / "source")
    # No index has a vendor's build, and pip knows a package only by its metadata.
    pre_release = "2.13.0a0+5228986c39.nv26.7"
    (metadata := next(programs.parent.glob("lib/*/site-packages")) / f"torch-{pre_release}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: torch\nVersion: {pre_release}\n")

    for day in ("20260102", "20260103"):
        commit = commit_all(source, date=f"{day}T000000Z")
        output_of(programs / "pip", "install", "--no-compile", "--upgrade", f"git+{source.as_uri()}")

        expected = f"{RELEASE}+{day}000000.g{commit[:8]}"
        assert output_of(programs / "elastic-train", "--version").split()[-1] == expected
        assert versions(programs).items() >= {("elastic_train", expected), ("torch", pre_release)}
    # So a host with this wheel may join a controller that runs from the checkout.
    ask = "from elastic_train.release import code_digest; print(code_digest())"
    assert output_of(programs / "python", "-c", ask).strip() == code_digest()
