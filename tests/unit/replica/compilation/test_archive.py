"""An archive holds a cache's files, fits another folder, and is refused if it is damaged or of another rank."""

import io
import json
import pickle
import tempfile
import zipfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given

from elastic_train.replica.compilation import archive
from elastic_train.replica.compilation.archive import Archive, DamagedArchive, cache_files, stored_serial
from tests.support.mutations import damaged, fuzz

NAME = "rank_0.0123456789abcdef"
HEAD_BYTES = 36


def filled(folder: Path, files: Mapping[str, bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def zipped(files: Mapping[str, bytes], origin: bytes) -> bytes:
    """An archive's content without its checksum, as another program might have written it."""
    body = io.BytesIO()
    with zipfile.ZipFile(body, "w") as members:
        members.comment = origin
        for name, content in files.items():
            members.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
    return bytes(HEAD_BYTES) + body.getvalue()


def test_paths_in_the_files_follow_the_folder_also_in_pickles(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    tuner = {"filename": f"{old}/ab/kernel.py"}
    filled(old, {"fxgraph/entry": pickle.dumps(pickle.dumps(tuner)), "ab/k.so": b"\x7fELF", "locks/k.lock": b""})
    (tmp_path / NAME).write_bytes(Archive.pack(NAME, 7, old, cache_files(old)).content)

    Archive.read(tmp_path / NAME).unpack(new)

    assert sorted(str(path.relative_to(new)) for path in new.glob("*/*")) == ["ab/k.so", "fxgraph/entry"]
    assert pickle.loads(pickle.loads((new / "fxgraph/entry").read_bytes())) == {"filename": f"{new}/ab/kernel.py"}
    assert (stored_serial(tmp_path / NAME), stored_serial(tmp_path / "missing")) == (7, 0)


def test_triton_finds_a_kernel_for_an_h100_in_another_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import triton
    import triton.language as tl
    from triton.backends.compiler import GPUTarget

    @triton.jit
    def double(values):  # type: ignore[no-untyped-def]
        tl.store(values, tl.load(values) * 2)

    hits = []

    def cubin(folder: Path) -> bytes:
        monkeypatch.setenv("TRITON_CACHE_DIR", str(folder / "triton"))
        source = triton.compiler.ASTSource(double, {"values": "*fp32"})
        return bytes(triton.compile(source, target=GPUTarget("cuda", 90, 32)).kernel)

    monkeypatch.setitem(globals(), "tl", tl)
    monkeypatch.setattr(triton.knobs.compilation, "listener", lambda cache_hit, **_: hits.append(cache_hit))
    old, new = tmp_path / "old", tmp_path / "new"
    compiled = cubin(old)
    Archive.pack(NAME, 1, old, cache_files(old)).unpack(new)
    old.rename(tmp_path / "gone")

    assert cubin(new) == compiled
    assert hits == [False, True]
    assert not list(new.rglob("*.ptx"))
    # Triton 3.7 passes over a missing file of a group, and 3.8 compiles again.
    (group,) = new.rglob("__grp__*")
    assert all(Path(child).exists() for child in json.loads(group.read_bytes())["child_paths"].values())


def test_an_archive_of_another_name_is_refused(tmp_path: Path) -> None:
    content = Archive.pack(NAME, 1, tmp_path, []).content
    with pytest.raises(DamagedArchive, match="wrong checksum"):
        Archive.of(NAME.replace("rank_0", "rank_1"), content)


@pytest.mark.parametrize(
    ("file", "size", "longer", "reason"),
    [("../up", 1, b"", "outside"), ("a", 101, b"", "more than 100 bytes"), ("a", 1, b"/", "another length")],
)
def test_an_archive_that_does_not_fit_the_folder_is_not_unpacked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, size: int, longer: bytes, reason: str
) -> None:
    monkeypatch.setattr(archive, "LIMIT_BYTES", 100)
    folder = tmp_path / "cache"
    with pytest.raises(DamagedArchive, match=reason):
        Archive(NAME, 1, zipped({file: bytes(size)}, bytes(folder) + longer)).unpack(folder)
    assert not (tmp_path / "up").exists()
    assert not folder.exists()


VALID = Archive.pack(NAME, 3, Path(__file__).parent, [Path(__file__).name]).content


@fuzz()
@given(damaged(VALID))
def test_fuzz_any_change_of_an_archive_is_detected(content: bytes) -> None:
    with suppress(DamagedArchive):
        assert Archive.of(NAME, content).content == VALID


@fuzz(200)
@given(damaged(zipped({"a/b": b"x" * 50, "c": b"y"}, b"/" * 100)))
def test_fuzz_any_zip_is_unpacked_or_refused(content: bytes) -> None:
    with tempfile.TemporaryDirectory() as name, suppress(DamagedArchive, OSError):
        Archive(NAME, 1, content).unpack(Path(f"{name}/".ljust(100, "_")))
