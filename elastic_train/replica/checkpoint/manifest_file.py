"""A checkpoint's manifest: its metadata, and the size and checksum of each of its files."""

from __future__ import annotations

import dataclasses
import json
import math
import re
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import IO, Any, NamedTuple

import xxhash

from elastic_train.config.live import ConfigHistory
from elastic_train.futures import in_daemon_thread
from elastic_train.storage.store_path import Location, StorePath
from elastic_train.storage.store_transfer import WHOLE

MANIFEST = "MANIFEST.json"
MANIFEST_LIMIT = 8 << 20
"""In bytes. A file takes under 100, and each rank writes one file."""
TORCH_INDEX = ".metadata"
"""The file in which torch's distributed checkpoint lists the tensors."""
PIECE = 1 << 24
"""Bytes that are read, or written, at a time."""

Files = dict[str, dict[str, Any]]
"""The entries of a manifest, by file name."""

_FILE_NAME = re.compile(r"[^/\x00-\x1f\x7f-\x9f\ud800-\udfff]{1,255}")
_FULL_KEY = "whole"
"""The name of ``CheckpointInfo.full`` in a manifest."""
_REQUIRED_FACTS = {"step": int, "outer_step": int, "state_hash": str, _FULL_KEY: bool, "origin": dict}
_READERS = 4


class CorruptCheckpoint(ValueError):
    """A checkpoint has a missing or changed file, which the message names."""


class StageEnd(NamedTuple):
    """Names the last checkpoint of a script's stage, in whatever folder that is."""

    step: int
    state_hash: str


@dataclass(frozen=True, kw_only=True)
class CheckpointInfo:
    """The metadata of a checkpoint, available without reading its tensors."""

    step: int
    """Nominal inner step."""
    outer_step: int
    state_hash: str
    """Hash of the outer state over all ranks of the writing replica, as in ``sync_committed``."""
    full: bool
    """Whether a run can resume from it; otherwise it holds only the parameters."""
    is_interim: bool = False
    """Whether only the time since the checkpoint before was its reason. Then later ones replace it."""
    origin: Mapping[str, Any]
    """The ``training_identity`` of the run that wrote it."""
    tokens: int | None = None
    """Tokens in the model, from step 0 on; None if the checkpoint does not say."""
    losses: tuple[float, ...] = ()
    """The training losses of the last syncs, by which a resumed run notices a spike."""
    restores: int = 0
    """How often the run had gone back to a checkpoint. Each time begins another history."""
    history: ConfigHistory = dataclasses.field(default_factory=ConfigHistory)
    """The changes that the run had taken while it trained."""
    stage_ends: tuple[StageEnd, ...] = ()
    """Of the stages before the one that has written it. A resume needs those checkpoints too."""

    @property
    def stage_first_step(self) -> int:
        """The step after which its stage began."""
        return self.stage_ends[-1].step if self.stage_ends else 0


class CheckpointManifest(NamedTuple):
    """The content of a valid manifest."""

    info: CheckpointInfo
    files: Files


class Digest:
    """The size and checksum of the bytes that have passed."""

    def __init__(self) -> None:
        self._hash = xxhash.xxh3_64()
        self.size = 0

    def update(self, piece: bytes | memoryview) -> None:
        self._hash.update(piece)
        self.size += len(piece)

    def entry(self) -> dict[str, Any]:
        """Return them as a manifest has them."""
        return {"size": self.size, "xxh3": self._hash.hexdigest()}


def manifest_bytes(info: CheckpointInfo, files: Files) -> bytes:
    """Return the content of a manifest."""
    facts = {_FULL_KEY if name == "full" else name: value for name, value in dataclasses.asdict(info).items()}
    content = {"facts": facts, "files": dict(sorted(files.items()))}
    return json.dumps({**content, "checksum": _checksum_of(content)}, indent=1).encode()


def read_manifest(path: Location) -> CheckpointManifest:
    """Return a checkpoint's metadata and file list.

    Raises:
        CorruptCheckpoint: the manifest is unreadable or has changed.
    """
    manifest = path / MANIFEST
    try:
        if (size := regular_size(manifest)) is None:
            raise ValueError("it is not a regular file")
        if size > MANIFEST_LIMIT:
            raise ValueError(f"it has {size} bytes, and the limit is {MANIFEST_LIMIT}")
        content = json.loads(manifest.read_bytes())
        _require_fields("it", content, {"facts": dict, "files": dict, "checksum": str})
        intact = content.pop("checksum") == _checksum_of(content)
        if intact:
            _require_fields('"facts"', content["facts"], _REQUIRED_FACTS)
            content["facts"].setdefault("restores", 0)
            _require_fields('"facts"', content["facts"], {"restores": int})
            if content["facts"].get("tokens") is not None:
                _require_fields('"facts"', content["facts"], {"tokens": int})
            losses = content["facts"].get("losses", [])
            if type(losses) is not list or not all(type(loss) is float and math.isfinite(loss) for loss in losses):
                raise ValueError('"losses" is not a list of losses')
            history = ConfigHistory.from_json(content["facts"].get("history", dataclasses.asdict(ConfigHistory())))
            stage_ends = _stage_ends(content["facts"].get("stage_ends", []))
            for name, entry in content["files"].items():
                if not _FILE_NAME.fullmatch(name):
                    raise ValueError(f"{name[:80]!r} is not the name of a file in this folder")
                _require_fields(f"the entry of {name}", entry, {"size": int, "xxh3": str})
    except (OSError, ValueError) as error:
        raise CorruptCheckpoint(f"{manifest} cannot be read: {error}") from error
    except RecursionError as error:
        raise CorruptCheckpoint(f"{manifest} cannot be read: it is nested too deeply") from error
    if not intact:
        raise CorruptCheckpoint(f"{manifest} has a wrong checksum")
    facts = {name: content["facts"].get(name) for name in (*_REQUIRED_FACTS, "tokens", "restores")}
    facts["full"], facts["is_interim"] = facts.pop(_FULL_KEY), content["facts"].get("is_interim") is True
    info = CheckpointInfo(**facts, losses=tuple(losses), history=history, stage_ends=stage_ends)
    return CheckpointManifest(info, content["files"])


def index_name(files: Files) -> str:
    """Return the name of torch's index among a checkpoint's files. On a store it ends in the tag of its writer."""
    return next((name for name in files if name.startswith(TORCH_INDEX)), TORCH_INDEX)


def require_sizes(folder: Location, files: Files) -> None:
    """Raise CorruptCheckpoint unless the files are there with their sizes. That is far faster than checksums."""
    for name, entry in files.items():
        try:
            size = regular_size(folder / name)
        except OSError as error:
            raise CorruptCheckpoint(f"{folder / name} cannot be read: {error.strerror}") from error
        if size is None:
            # Reading a pipe or a device might never end.
            raise CorruptCheckpoint(f"{folder / name} is not a regular file")
        if size != entry["size"]:
            raise CorruptCheckpoint(f"{folder / name} has {size} bytes, not {entry['size']}")


def regular_size(path: Location) -> int | None:
    """Return the bytes of a file; None if it is something else. Raise OSError if it is not there."""
    if isinstance(path, StorePath):
        return path.size()
    status = path.stat()
    return status.st_size if stat.S_ISREG(status.st_mode) else None


def open_for_reading(path: Location, expected: Sequence[range] = WHOLE) -> IO[bytes]:
    """Open a file of which these spans will be read, in this order. From a store they are fetched ahead."""
    return path.open("rb", expected) if isinstance(path, StorePath) else path.open("rb")


def measure(folder: Location, names: Iterable[str], on_progress: Callable[[], None]) -> Files:
    """Read files in parallel, and return their entries. ``on_progress`` is called after each piece."""

    def read(name: str) -> tuple[str, dict[str, Any]]:
        digest = Digest()
        with open_for_reading(folder / name) as file:
            while piece := file.read(PIECE):
                digest.update(piece)
                on_progress()
        return name, digest.entry()

    # Taking from a list's iterator is atomic.
    unread = iter(list(names))
    readers = [in_daemon_thread(lambda: dict(map(read, unread))) for _ in range(_READERS)]
    return {name: entry for reader in readers for name, entry in reader.result().items()}


def _require_fields(subject: str, content: object, fields: Mapping[str, type]) -> None:
    """Raise ValueError unless ``content`` has these fields with these types. Integers must be counts."""
    if not isinstance(content, dict):
        raise ValueError(f"{subject} is not a JSON object")
    for name, kind in fields.items():
        value = content.get(name)
        if type(value) is not kind or (isinstance(value, int) and not 0 <= value < 2**63):
            raise ValueError(f'{subject} has no valid "{name}"')


def _stage_ends(ends: object) -> tuple[StageEnd, ...]:
    """Raise ValueError unless they have the form that ``manifest_bytes`` gives them."""
    if type(ends) is not list or not all(type(end) is list and list(map(type, end)) == [int, str] for end in ends):
        raise ValueError('"stage_ends" is not a list of steps with their hashes')
    return tuple(StageEnd(*end) for end in ends)


def _checksum_of(content: Any) -> str:
    return xxhash.xxh3_64(json.dumps(content, sort_keys=True).encode()).hexdigest()
