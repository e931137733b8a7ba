"""What a run refuses before it starts anything: one line that names the key, and nothing heavy imported."""

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from elastic_train.config import EnvironmentProblem, RunConfig, SchedulerConfig, load_config
from elastic_train.config.live import ConfigHistory
from elastic_train.orchestrator import addresses, run
from elastic_train.orchestrator.run import _with_seed
from elastic_train.release import code_digest, full_version
from tests.support.paths import CONFIGS
from tests.support.programs import run_program

# Tries one config after the other, each given as a mapping of keys to values.
PROGRAM = """
import json, pathlib, sys, types
from elastic_train.config import EnvironmentProblem, load_config
from elastic_train.orchestrator.run import run

folder = pathlib.Path(sys.argv[1])
view = types.SimpleNamespace(show_progress=print)
(folder / "run.toml").write_text("")
for overrides in json.loads(sys.argv[2]):
    loaded = load_config(folder / "run.toml", overrides, {})
    try:
        run(loaded.config, loaded.notes, name="run", run_dir=folder / "run", resume=folder / "none", view=view)
    except EnvironmentProblem as problem:
        heavy = sorted({"torch", "monarch", "torchft", "torchtitan", "datasets", "numpy"} & sys.modules.keys())
        print(json.dumps({"text": str(problem), "heavy": heavy, "made": (folder / "run").exists()}))
"""


@pytest.fixture(scope="module")
def taken_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.fixture(scope="module")
def refusals(taken_port: int, tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Any]]:
    folder = tmp_path_factory.mktemp("refused")
    (folder / "empty.txt").write_text("")
    (folder / "file").write_text("")
    reasons = {
        "port": {"lighthouse.port": str(taken_port)},
        "host": {"lighthouse.port": "29510", "lighthouse.host": '"192.0.2.1"'},
        "dataset": {"training.dataset": '"/no/such/data"'},
        "empty dataset": {"training.dataset": f'"{folder}/empty.txt"'},
        "validation dataset": {"validation.enable": "true", "validation.dataset": '"/no/validation"'},
        "tokenizer": {"model.hf_assets_path": '"/no/such/tokenizer"'},
        "backend": {"diloco.backend": '"nccl"'},
        "context": {"parallelism.context_parallel_degree": "2", "orchestrator.procs_per_replica": "2"},
        "resume": {},
    }
    done = run_program(PROGRAM, folder, json.dumps(list(reasons.values())), environ={"CUDA_VISIBLE_DEVICES": ""})
    assert (done.returncode, done.stderr) == (0, "")
    return dict(zip(reasons, map(json.loads, done.stdout.splitlines()), strict=True))


@pytest.mark.parametrize(
    ("reason", "text"),
    [
        ("port", "lighthouse.port = {port} cannot be used on 127.0.0.1 (Address already in use): choose another port"),
        ("backend", 'diloco.backend = "nccl" needs accelerators, and this machine shows none'),
        ("context", "parallelism.context_parallel_degree = 2 needs GPUs"),
        ("host", 'lighthouse.host = "192.0.2.1" cannot be used (Cannot assign requested address)'),
        ("dataset", 'training.dataset "/no/such/data"'),
        ("empty dataset", "holds nothing: its files are empty"),
        ("validation dataset", 'validation.dataset "/no/validation"'),
        ("tokenizer", 'model.hf_assets_path "/no/such/tokenizer" is no folder with a tokenizer.json'),
        ("resume", "none: there is no such run folder or checkpoint to resume from"),
    ],
)
def test_unusable_config_is_refused_in_one_line_before_any_heavy_import(
    refusals: dict[str, dict[str, Any]], taken_port: int, reason: str, text: str
) -> None:
    refusal = refusals[reason]

    assert text.format(port=taken_port) in refusal["text"]
    assert "\n" not in refusal["text"]
    assert refusal["heavy"] == []
    assert not refusal["made"]


def test_replicas_share_a_seed_that_was_drawn_once() -> None:
    without = RunConfig()
    drawn = [_with_seed(without).debug.seed for _ in range(4)]

    assert without.debug.seed is None
    assert len(set(drawn)) > 1
    assert all(seed is not None and 0 <= seed < 2**31 for seed in drawn)


def test_a_seed_that_was_given_stays() -> None:
    config = _with_seed(RunConfig())

    assert _with_seed(config) is config


def test_the_imports_go_on_while_orphans_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[str] = []

    @contextmanager
    def fork_server(*_: object) -> Iterator[None]:
        seen.append("imports")
        yield

    def await_orphans(config: RunConfig, resume: Path, say: Callable[[str], None], clock: object) -> None:
        say("waiting")
        say("still waiting")

    monkeypatch.setattr(run, "_run_fork_server", fork_server)
    monkeypatch.setattr(run, "await_orphans", await_orphans)
    view: Any = SimpleNamespace(show_progress=seen.append)
    with pytest.raises(EnvironmentProblem, match="no such run folder"):
        run._check_and_run(
            RunConfig(), (), "run", tmp_path / "run", tmp_path / "none", view, None, b"", None, ConfigHistory()
        )
    assert seen == ["waiting", "imports", "still waiting"]
    assert not (tmp_path / "run").exists()


def test_a_run_notes_its_code_before_it_checks_or_prepares_anything(monkeypatch: pytest.MonkeyPatch) -> None:
    def cached(*_: object) -> list[int]:
        return [function.cache_info().currsize for function in (full_version, code_digest)]

    full_version.cache_clear()
    code_digest.cache_clear()
    monkeypatch.setattr(run, "_check_and_run", cached)
    monkeypatch.setattr(run, "serving_if_slow", nullcontext)
    config = RunConfig(scheduler=SchedulerConfig(kind="process"))

    assert run.run(config, (), name="run", run_dir=None, resume=None, view=None) == [1, 1]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Checks and prepares a run of an example. Returns the config and the notes that its manager would get."""

    async def manage(config: RunConfig, history: Any, data: Any, code: bytes, notes: tuple[str, ...], *_: Any) -> Any:
        return config, "\n".join(notes)

    for name in ("serving_if_slow", "_run_fork_server", "stderr_to", "relayed_console", "keep_segments"):
        monkeypatch.setattr(run, name, lambda *_: nullcontext())
    for name in ("choose_temporary_folder", "bypass_proxy", "raise_open_file_limit", "monarch_env.configure"):
        monkeypatch.setattr(f"elastic_train.orchestrator.run.{name}", lambda *_: "")
    monkeypatch.setattr(run, "_run", manage)

    def started(flags: dict[str, str]) -> Any:
        config = load_config(CONFIGS / "llama3_tiny.toml", flags | {"job.dump_folder": str(tmp_path)}, {}).config
        return run.run(config, (), name="tiny", run_dir=tmp_path / "run", resume=None, view=Mock())

    return started


def test_a_run_starts_although_its_lighthouse_does_not_answer_yet(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "_PATIENCE_S", 0.0)

    with closing(addresses.ReservedPort("127.0.0.1", 0)) as port:
        _, notes = start({"lighthouse.address": f"http://127.0.0.1:{port.number}"})

    assert "the replicas will wait for the sync coordinator" in notes


def test_an_example_on_one_document_evaluates_nothing_but_stores_its_config(start: Any, tmp_path: Path) -> None:
    (tmp_path / "one.txt").write_text("A single document.")

    config, _ = start({"training.dataset": str(tmp_path / "one.txt")})

    assert not config.validation.enable
    assert load_config(tmp_path / "run" / "config.toml", {}, {}).config.validation.enable
