"""Finds the files that a script's loop adds to, and those of them that each of its starts would empty."""

from __future__ import annotations

import ast
import builtins
import csv
import gc
import io
import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path, PosixPath
from typing import IO, Any

from elastic_train import runtime
from elastic_train.replica.script.running_source import having
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.variables import attributes_of, script_frames

_OF_FIRST = re.compile("is_first|rank|main|master")
_OF_GZIP = b"\x1f\x8b"
_CSV_WRITER = type(csv.writer(io.StringIO()))


def file_of(value: Any) -> IO[Any] | None:
    """Return the regular file that it is, or that it writes as CSV; None unless that is open for writing."""
    value = attributes_of(value).get("writer") if type(value) is csv.DictWriter else value
    if type(value) is _CSV_WRITER:
        value = next((each.__self__ for each in gc.get_referents(value) if hasattr(each, "__self__")), None)
    if type(value) not in (io.TextIOWrapper, io.BufferedWriter) or value.closed or not value.writable():
        return None
    file: IO[Any] = value
    return file if isinstance(name := getattr(file, "name", None), str) and os.path.isfile(name) else None


@contextmanager
def muted(files: Iterable[IO[Any]]) -> Iterator[None]:
    """Drop what this thread adds to these files, and to those that it opens with "a"."""
    real_open, thread, is_over = io.open, runtime.current_thread(), runtime.Event()
    diversions: dict[Path, _Diversion] = {}

    def open_muted(file: Any, mode: str = "r", *arguments: Any, **named: Any) -> IO[Any]:
        # A module that is imported now may keep this function.
        if "a" not in mode or isinstance(file, int) or runtime.current_thread() is not thread or is_over.is_set():
            return real_open(file, mode, *arguments, **named)
        path = Path(os.fsdecode(file)).absolute()
        if path not in diversions:
            diversions[path] = undo.enter_context(closing(_Diversion(path)))
        diversions[path].add(opened := real_open(file, mode, *arguments, **named))
        return opened

    with ExitStack() as undo:
        undo.callback(is_over.set)
        for each in (file for file in files if not file.closed):
            undo.enter_context(closing(_Diversion(Path(each.name)))).add(each)
        for module in (io, builtins):
            undo.callback(setattr, module, "open", vars(module)["open"])
            vars(module)["open"] = open_muted
        yield


class _Diversion:
    """Lets the handles of one path write to a temporary file, which the script can also sync and read."""

    def __init__(self, path: Path) -> None:
        self._path, self._is_new = path, not path.exists()
        self._own = ExitStack()
        self._stand_in = self._own.enter_context(io.FileIO(_temporary_descriptor(), "r+"))
        self._handles: list[tuple[IO[Any], io.FileIO]] = []
        self._start = 0

    def add(self, file: IO[Any]) -> None:
        file.flush()
        if file.readable() and not self._handles:
            self._start = self._stand_in.write(self._path.read_bytes())
        self._handles.append((file, self._own.enter_context(io.FileIO(os.dup(file.fileno()), "a"))))
        os.dup2(self._stand_in.fileno(), file.fileno(), inheritable=False)

    def close(self) -> None:
        with self._own:
            kept = [(file, real) for file, real in self._handles if not file.closed]
            for file, real in kept:
                file.flush()
                os.dup2(real.fileno(), file.fileno(), inheritable=False)
            self._stand_in.seek(self._start)
            written = self._stand_in.readall()
            # A file that stays open needs its first line, or gzip's header.
            if kept and (self._is_new or written.startswith(_OF_GZIP)):
                kept[0][1].write(written)
            elif self._is_new and self._path.is_file() and not self._path.stat().st_size:
                # The script may write a first line only if the file is not there.
                self._path.unlink(missing_ok=True)


def _temporary_descriptor() -> int:
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def emptied_name(file: IO[Any]) -> str:
    """Return it if the file was opened with "w", and is the same for all processes."""
    return os.path.basename(file.name) if "w" in getattr(file, "mode", "") and not is_of_process(file.name) else ""


def is_of_process(path: str) -> bool:
    """Return whether its name seems to be made of the pid, the time or random numbers."""
    name, files = os.path.basename(path), [each.f_code.co_filename for each in script_frames()]
    return bool(re.search(rf"\d{{3}}|\b{os.getpid()}\b", name)) and not having(name, files)


def certain_lines(lines: Iterable[ast.stmt]) -> Iterator[ast.Expr | ast.Assign]:
    """Yield those that run for certain, or whenever the run starts or is resumed."""
    for line in lines:
        match line:
            case ast.If(ast.Name() | ast.Attribute() | ast.Compare() as test) if _OF_FIRST.search(ast.unparse(test)):
                yield from certain_lines(line.body)
            case ast.If() if any(isinstance(each, ast.Return) for each in ast.walk(line)):
                return
            case ast.With(items, body):
                yield from certain_lines([*(ast.Expr(each.context_expr) for each in items), *body])
            case ast.Expr(value) | ast.Assign(_, value) if not isinstance(value, ast.IfExp):
                yield line


def path_text(node: ast.expr, value_of: Callable[[ast.expr], Any]) -> str:
    """Return the path that it computes from known values; empty if it has any other."""
    join: Callable[[list[str]], str] = "".join
    match node:
        case ast.BinOp(left, ast.Div() | ast.Add() as operator, right):
            parts, join = [left, right], _joined if isinstance(operator, ast.Div) else join
        case ast.Call(function, [_, *_] as parts) if ast.unparse(function).endswith(("path.join", "Path")):
            join = _joined
        case ast.JoinedStr(parts):
            pass
        case ast.FormattedValue(part, -1, None):
            parts = [part]
        case _:
            return str(known) if type(known := value_of(node)) in (str, PosixPath) else ""
    texts = [path_text(each, value_of) for each in parts]
    return join(texts) if all(texts) else ""


def _joined(parts: list[str]) -> str:
    return os.path.join(*parts)


def opened_path(call: ast.Call, mode: str) -> ast.expr | None:
    """Return the one that it opens in this mode."""
    match call.func:
        case ast.Attribute(path, "write_text") if mode == "w":
            return path
        case ast.Attribute(path, "open"):
            others = call.args
        case function if name_of(function) == "open" and call.args:
            path, *others = call.args
        case _:
            return None
    modes = [*others[:1], *(each.value for each in call.keywords if each.arg == "mode")]
    return path if any(isinstance(each, ast.Constant) and str(each.value).startswith(mode) for each in modes) else None
