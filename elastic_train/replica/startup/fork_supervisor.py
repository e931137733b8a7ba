"""Keeps this host's fork server running, from which ranks are forked (``replica/startup/fork_server.py``).

It belongs to the process below which the ranks run: the controller, or on another host each allocation's worker. It
starts first, so that its imports overlap the data's preparation and the Lighthouse's start. ReplicaActors wait for it
up to ``recovery.start_hang_timeout_s``. Without it a rank does its own imports, and a note gives the reason.
"""

from __future__ import annotations

import logging
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from elastic_train import runtime
from elastic_train.config import RunConfig
from elastic_train.config.model.schema import TRANSFORMERS
from elastic_train.process_setup import HASH_SEED_VARIABLE, hash_seed
from elastic_train.replica.startup.fork_folder import GIVEN_UP, SERVER_VARIABLE

logger = logging.getLogger(__name__)

_TRIES = 3
_GONE_S = 10.0
_TITAN_TRAINER, _SCRIPT_TRAINER = "elastic_train.replica.trainer", "elastic_train.replica.script.thread"
_OF_EVERY_RANK = (
    "elastic_train.replica.orphan",
    "elastic_train.replica.compilation.cache",
    "elastic_train.replica.health.exception_causes",
    "elastic_train.replica.health.wait_log",
    "elastic_train.replica.health.stacks",
    "elastic_train.exchange.store",
)
RANK_MODULES = (_TITAN_TRAINER, *_OF_EVERY_RANK, "datasets")
"""Modules that a rank needs. None may import Monarch, whose threads would be missing in a fork."""
SCRIPT_MODULES = (_SCRIPT_TRAINER, *_OF_EVERY_RANK, "elastic_train.api.script", "torch._dynamo")
"""Those of a script's rank. The first optimizer of a process imports the last, which takes seconds.

None may import a library of Hugging Face. Those read their variables at the import, and a script may set them first.
"""


def trainer_module(config: RunConfig) -> str:
    """Return the module of what trains a run's ranks."""
    return _SCRIPT_TRAINER if config.job.script else _TITAN_TRAINER


def rank_modules(config: RunConfig) -> tuple[str, ...]:
    """Return the modules that a run's ranks need, so that a restart imports little."""
    if config.job.script:
        return SCRIPT_MODULES
    return (*RANK_MODULES, *(["transformers.modeling_utils"] if config.model.name == TRANSFORMERS else []))


def _script_variables() -> dict[str, str]:
    """Return the variables that a script's ranks need from their start."""
    # With the second, torch looks for GPUs without starting their driver, so the script can still choose among them.
    return {HASH_SEED_VARIABLE: hash_seed(), "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}


class ForkSupervisor:
    """Starts a fork server, and another one when it has died; leaving the context ends it. Ranks outlive it."""

    def __init__(
        self,
        environment: Mapping[str, str],
        *,
        accelerators: bool,
        output: int = 2,
        modules: Sequence[str] = RANK_MODULES,
    ) -> None:
        """Let every process that is started from now on find the server.

        Args:
            environment: variables that ranks have besides those of this process.
            accelerators: whether the ranks have any.
            output: file descriptor that gets what the server prints.
            modules: what it imports.
        """
        # A Unix socket's path may have about 100 characters; mkdtemp makes it private.
        self._folder = Path(tempfile.mkdtemp(prefix="elastic_train-"))
        self._socket = self._folder / "fork.sock"
        self._environment = environment
        self._accelerators = "yes" if accelerators else "no"
        self._output = output
        self._modules = modules
        self._lock = runtime.Lock()
        self._closed = False
        self._server: subprocess.Popen[bytes] | None = None
        # The kernel ends the server with the thread that has started it.
        self._thread = runtime.Thread(target=self._keep_running, name="fork server", daemon=True)
        # Not only for the server: a rank needs them too if it must do without one.
        variables = {SERVER_VARIABLE: str(self._socket), **(_script_variables() if _SCRIPT_TRAINER in modules else {})}
        self._replaced = {name: os.environ.get(name) for name in variables} | {SERVER_VARIABLE: None}
        os.environ.update(variables)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the server."""
        for name, value in self._replaced.items():
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value
        with self._lock:
            self._closed = True
            if self._server is not None:
                self._server.kill()
        self._thread.join(_GONE_S)
        shutil.rmtree(self._folder, ignore_errors=True)

    def _keep_running(self) -> None:
        failures = 0
        while failures < _TRIES and self._start():
            assert self._server is not None
            status = self._server.wait()
            if self._closed:
                break
            # A server that never got ready will probably fail again, unless it was killed.
            failures = 0 if self._socket.exists() else failures + 1
            self._socket.unlink(missing_ok=True)
            logger.warning("the fork server ended (%d); ranks live on", status)
        if not self._closed:
            logger.error("there is no fork server any more: each rank imports its libraries by itself")
            # The folder stays, as ranks compile in it.
            with suppress(OSError):
                self._socket.with_name(GIVEN_UP).touch()

    def _start(self) -> bool:
        """Start the server. Return False if that fails, or after ``close``."""
        # -P: no file in the current folder may shadow a library.
        program = [sys.executable, "-P", "-m", "elastic_train.replica.startup.fork_server"]
        with self._lock:
            if self._closed:
                return False
            try:
                self._server = subprocess.Popen(
                    [*program, str(self._socket), str(os.getpid()), self._accelerators, *self._modules],
                    stdin=subprocess.DEVNULL,
                    stdout=self._output,
                    stderr=self._output,
                    # torchft reads its log level at its import, which here precedes ``monarch_env.configure``.
                    env={"RUST_LOG": "warn", **os.environ, **self._environment},
                    process_group=0,
                )
            except OSError as error:
                logger.error("the fork server cannot be started: %s", error)
                return False
            return True
