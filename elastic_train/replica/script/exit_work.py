"""What Python does at a script's exit, in a process that must live on: threads, exit handlers, objects and files."""

from __future__ import annotations

import atexit
import gc
import io
import os
import stat
import sys
import threading
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, ModuleType

_DEFINITIONS = (ModuleType, type, FunctionType, BuiltinFunctionType)


class _OfMonarch:
    """Equal to each of Monarch's exit handlers, which no module exposes. They would end the rank's actors."""

    __hash__ = object.__hash__

    def __eq__(self, handler: object) -> bool:
        module, name = (str(getattr(handler, attribute, "")) for attribute in ("__module__", "__name__"))
        return module.partition(".")[0] == "monarch" or name == "shutdown_tokio_runtime"


def join_threads() -> None:
    """Let the executors finish their tasks, and wait for all threads that are no daemons.

    Of the rank's own threads only those of executors are no daemons, and they are idle outside of a step.
    """
    threading._shutdown()  # type: ignore[attr-defined]


def drop_exit_handlers() -> None:
    """Let ``do_exit_work`` run none."""
    atexit._clear()


def do_exit_work() -> None:
    """Run the exit handlers, among them those of logging and multiprocessing. Then release what the script holds."""
    atexit.unregister(_OfMonarch())  # type: ignore[arg-type]
    atexit._run_exitfuncs()
    variables = vars(sys.modules["__main__"])
    # A destructor may still use modules, classes, functions, and the variables that were set before its object.
    for name in reversed(list(variables)):
        if not (name.startswith("__") or issubclass(type(variables[name]), _DEFINITIONS)):
            variables[name] = None
    gc.collect()
    _close_files()
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()  # type: ignore[union-attr]


def _close_files() -> None:
    """Close the files that other modules or a traceback still hold open for writing. The rank's own have no objects."""
    files = [each for each in gc.get_objects() if issubclass(type(each), io.IOBase) and _writes_to_disk(each)]
    for file in sorted(files, key=_layer_of):
        with suppress(OSError, ValueError):
            file.close()


def _layer_of(file: io.IOBase) -> int:
    """Text goes into a compressor such as gzip's, and that into a buffer."""
    return 0 if isinstance(file, io.TextIOBase) else 2 if isinstance(file, io.BufferedWriter | io.BufferedRandom) else 1


def _writes_to_disk(file: io.IOBase) -> bool:
    try:
        is_buffered = file.writable() and not isinstance(file, io.RawIOBase)
        return is_buffered and file.fileno() > 2 and stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    except Exception:  # of any class that a library has derived
        return False
