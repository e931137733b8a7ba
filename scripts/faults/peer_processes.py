"""The child processes of the trials of checkpoints: their start, their answers and their errors."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import signal
from collections.abc import Iterator
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerContext
from typing import Any

import torch


class PeerFailed(RuntimeError):
    """A child process failed, or is gone."""


def peer_context(*modules: str) -> ForkServerContext:
    """Starts processes that have these modules loaded already, and torch with them."""
    # Fork alone would copy the threads' locks of this process; the server has none.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(modules))
    return context


def answer_of(connection: Connection, label: str, within_s: float) -> Any:
    """Return the next message of a process in :func:`child_setup`. Raise PeerFailed if it failed."""
    if not connection.poll(within_s):
        raise PeerFailed(f"{label} did not answer in {within_s:.0f} s")
    try:
        answer = connection.recv()
    except (EOFError, OSError) as error:
        raise PeerFailed(f"{label} is gone") from error
    if isinstance(answer, PeerFailed):
        raise answer
    return answer


@contextlib.contextmanager
def child_setup(connection: Connection, label: str) -> Iterator[None]:
    """Set up a child process, and send its errors over ``connection`` to its parent."""
    # Ctrl-C reaches every process of a terminal. The parent ends this one.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # The parent is gone, or has already received this process's error.
    with contextlib.suppress(EOFError, OSError):
        try:
            torch.set_num_threads(1)
            # A later collection would copy the memory of all objects inherited from the fork server.
            gc.collect()
            gc.freeze()
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
            yield
        except (EOFError, BrokenPipeError):
            raise
        except Exception as error:
            connection.send(PeerFailed(f"{label}: {str(error) or type(error).__name__}"))
