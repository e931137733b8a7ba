"""pip installs from a git URL into environments that are not ours."""

import json
import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from elastic_train.events import read_all
from elastic_train.release import RELEASE, code_digest
from scripts.testbed.process_tree import MarkedProcess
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


def test_an_image_with_another_torch_and_its_own_constraints_keeps_its_packages_and_trains(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    programs, source = tmp_path / "image" / "bin", copy_source(tmp_path / "source")
    commit_all(source)
    output_of(sys.executable, "-m", "venv", programs.parent)
    # It takes 6 GB, and pytest keeps the folders of several sessions.
    request.addfinalizer(lambda: shutil.rmtree(programs.parent))
    # Python compiles the small part that is imported.
    install = (programs / "pip", "install", "--no-compile")
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    output_of(*install, f"pip=={version('pip')}")
    output_of(
        *install, "-c", OLDEST, f"torch=={OTHER_TORCH}", "numpy", "protobuf", "pytest", "pytest-timeout", "hypothesis"
    )
    before = versions(programs)
    # As in NVIDIA's images. It does not name torch, so only our range keeps that.
    monkeypatch.setenv("PIP_CONSTRAINT", str(OLDEST))

    output_of(*install, f"git+{source.as_uri()}")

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
