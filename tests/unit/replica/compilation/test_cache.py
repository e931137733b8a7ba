"""What one incarnation of a rank leaves to the next. The tests write the compiler's files themselves."""

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest
import torch
from torch._inductor.runtime.cache_dir_utils import default_cache_dir

from elastic_train.clock import SystemClock
from elastic_train.config import RunConfig
from elastic_train.events import EventWriter, Record, read_all
from elastic_train.replica.compilation import cache
from elastic_train.replica.compilation.archive import cache_files
from elastic_train.replica.compilation.cache import CompileCache, archive_name, compiles, has_own_cache
from scripts.testbed.simulated_device.machine import SimulatedMachine
from tests.support.waiting import wait_until

INDUCTOR, TRITON = "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"


class Rank:
    def __init__(self, host: Path, number: int, **environ: str) -> None:
        self.archive = host / "compile" / archive_name(0, 0)
        self.environ = environ
        self._log = host / f"{number}.jsonl"
        self.cache = CompileCache(EventWriter(self._log, SystemClock()))
        self.cache.open(self.archive, number, environ)

    @property
    def files(self) -> set[str]:
        return set(cache_files(Path(self.environ[INDUCTOR])))

    def write(self, sizes: Mapping[str, int]) -> None:
        for name, size in sizes.items():
            Path(self.environ[INDUCTOR], name).write_bytes(bytes(size))

    def compile(self, sizes: Mapping[str, int]) -> Record:
        """Make a step that compiles, and return its event."""
        before = len(self.events)
        self.write(sizes)
        torch.compiler.reset()
        torch.compile(torch.cos, backend="eager")(torch.ones(1))
        self.cache.pack_if_compiled()
        wait_until(lambda: len(self.events) > before)
        return self.events[-1]

    @property
    def events(self) -> list[Record]:
        return read_all(self._log)


def test_the_next_incarnation_has_what_was_complete_and_nothing_that_was_half_written(tmp_path: Path) -> None:
    first = Rank(tmp_path, 9)
    event = first.compile({"whole.so": 10})
    first.write({"half.so": 5})
    first.cache.pack_if_compiled()
    second = Rank(tmp_path, 10)

    assert (event["cached"], event["serial"], event["archive"]) == (False, 1, first.archive.name)
    assert second.files == {"whole.so"}
    assert not Path(first.environ[INDUCTOR]).exists()
    assert [second.compile({})[field] for field in ("cached", "serial")] == [True, 1]
    assert second.compile({"evaluation.so": 1})["serial"] == 2


def test_a_damaged_archive_costs_a_compilation_and_is_replaced(tmp_path: Path) -> None:
    first = Rank(tmp_path, 0)
    first.compile({"a": 10})
    first.archive.write_bytes(first.archive.read_bytes()[:-1])
    second = Rank(tmp_path, 1)

    assert second.files == set()
    assert not second.compile({"b": 1})["cached"]
    assert Rank(tmp_path, 2).files == {"b"}


def test_an_archive_does_not_outgrow_its_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "LIMIT_BYTES", 100)
    rank = Rank(tmp_path, 0)
    steps = [{"old": 60}, {"new": 60}, {"huge": 101}, {"last": 10}]

    assert [rank.compile(sizes)["serial"] for sizes in steps] == [1, 2, 2, 3]
    assert Rank(tmp_path, 1).files == {"new", "last"}


def test_a_rank_trains_without_a_folder_and_without_room_for_its_archive(tmp_path: Path) -> None:
    rank = Rank(tmp_path, 0)
    rank.archive.mkdir()
    assert rank.compile({"a": 1})["serial"] == 0
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "compile").touch()
    homeless = Rank(tmp_path / "other", 0)
    assert homeless.environ == {}
    assert "archive" not in homeless.compile({})


def test_the_users_cache_folders_are_respected(tmp_path: Path) -> None:
    assert Rank(tmp_path, 0, **{TRITON: "/mine"}).environ[TRITON] == "/mine"
    ours = Rank(tmp_path, 1).environ
    assert Path(ours[TRITON]).parent == Path(ours[INDUCTOR])
    assert has_own_cache({INDUCTOR: "/mine"})
    assert not has_own_cache({})
    # As in a process that has inherited its environment from one with torch.
    assert not has_own_cache({INDUCTOR: default_cache_dir()})


def test_ranks_and_unlike_processors_have_archives_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    names, processor = [archive_name(0, 0), archive_name(1, 0)], dict(torch.cpu.get_capabilities())
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: processor | {"num_logical_cores": 999})
    assert archive_name(0, 0) == names[0]
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: processor | {"avx1024": True})
    assert len({*names, archive_name(0, 0)}) == 3


def name_on_second_accelerator() -> str:
    assert compiles(RunConfig())
    name = archive_name(1, 1)
    torch.cuda.set_device(1)
    torch.ones(1, device="cuda").item()
    return name


@pytest.mark.slow
def test_an_accelerator_always_compiles_and_its_name_needs_no_context(
    simulated: Callable[..., SimulatedMachine],
) -> None:
    assert not compiles(RunConfig())
    assert simulated().call(name_on_second_accelerator) != archive_name(1, 1)
