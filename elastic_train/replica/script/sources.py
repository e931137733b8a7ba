"""A script's files: the script, and the modules beside it that it imports. They travel as ``own_code.archive`` says."""

from __future__ import annotations

import ast
import io
import linecache
import multiprocessing.spawn
import sys
import tokenize
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from elastic_train.config import ConfigError
from elastic_train.replica.own_code import archive


def pack_script(script: Path) -> bytes:
    """Return the archive of a script. Nothing of it is run.

    Raises:
        ConfigError: it cannot be read, is no Python, or is too large.
    """
    try:
        if not script.is_file() or script.stat().st_size > archive.MAX_BYTES:
            raise ConfigError(f"{script} is no Python script: name the file that you would give to torchrun")
        unread = list(_imports_of(script))
    except (SyntaxError, ValueError, RecursionError) as error:
        raise ConfigError(f"{script} is not valid Python: {error}") from None
    # Python looks beside the target of a link.
    folder, files = script.resolve().parent, {script.name: script}
    while unread:
        for file in _files_of(folder, unread.pop()):
            if (name := str(file.relative_to(folder))) not in files:
                files[name] = file
                # The script may never import this one.
                with suppress(SyntaxError, ValueError, RecursionError):
                    unread += _imports_of(file, package=file.parent.relative_to(folder).parts)
    return archive.pack_files(files)


def sent_files_note(code: bytes) -> str:
    """Name the files of an archive, and the folders of those that lie deeper."""
    with zipfile.ZipFile(io.BytesIO(code)) as packed:
        names = sorted({"".join(name.partition("/")[:2]) for name in packed.namelist()})
    return f"the hosts are sent the Python code in {', '.join(names)}: they must have any other file that it reads"


def _imports_of(file: Path, package: Sequence[str] = ()) -> Iterator[list[str]]:
    """Yield the parts of each name that a file may import."""
    for node in ast.walk(ast.parse(file.read_bytes(), file.name)):
        if isinstance(node, ast.Import):
            yield from (alias.name.split(".") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package[: len(package) + 1 - node.level] if node.level else ()
            yield from ([*above, *filter(None, (node.module or "").split(".")), alias.name] for alias in node.names)


def _files_of(folder: Path, parts: Sequence[str]) -> Iterator[Path]:
    for part in parts:
        if (folder / part / "__init__.py").is_file():
            yield from archive.package_files(folder / part)
        elif (folder / f"{part}.py").is_file():
            yield folder / f"{part}.py"
            return
        folder /= part


def run_script(command: Sequence[str], code: bytes) -> None:
    """Run the archive's script as ``python`` would, under the path that it has on the controller's machine."""
    script = Path(command[0])
    folder = script.resolve().parent
    with zipfile.ZipFile(io.BytesIO(code)) as packed:
        files = {name: packed.read(name) for name in packed.namelist()}
    content = files.pop(script.name)
    sys.path.insert(0, str(folder))
    # A module may look for other files beside its own, so the copies are only for a host that lacks the originals.
    if not all(_has_content(folder / name, module) for name, module in files.items()):
        archive.use(code)
    lines = io.TextIOWrapper(io.BytesIO(content), tokenize.detect_encoding(io.BytesIO(content).readline)[0]).readlines()
    linecache.cache[str(script)] = (len(content), None, lines, str(script))
    sys.argv[:] = command
    # What a spawned worker of multiprocessing sends back names the script by the second.
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    main.__file__ = str(script)
    if not _has_content(script, content):
        _spawn_from_copy(code, script.name)
    exec(compile(content, script, "exec", dont_inherit=True), vars(main))


def _spawn_from_copy(code: bytes, name: str) -> None:
    """Let the workers that multiprocessing spawns import the archive's script, which this host lacks."""
    describe = multiprocessing.spawn.get_preparation_data

    def describe_with_copy(worker: str) -> dict[str, Any]:
        return describe(worker) | {"init_main_from_path": str(archive.unpack(code) / name)}

    multiprocessing.spawn.get_preparation_data = describe_with_copy  # type: ignore[assignment]


def _has_content(file: Path, content: bytes) -> bool:
    try:
        return file.read_bytes() == content
    except OSError:
        return False
