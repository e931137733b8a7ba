"""Start and observe the same training under each method of fault tolerance."""

from __future__ import annotations

import contextlib
import shutil
import signal
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import psutil

from elastic_train.events import Record, read_all, read_records
from elastic_train.machine_limits import usable_cores
from elastic_train.orchestrator.monarch_env import trainer_environment
from scripts.benchmarks.checkpoint_progress import RESUMED, TRAINED, evaluations_path, progress_path, tokens_contained
from scripts.benchmarks.goodput import goodput
from scripts.benchmarks.kill_schedule import Kill
from scripts.faults.faulted_run import Target
from scripts.testbed.launched_run import LaunchedRun, config_path, process_of_rank
from scripts.testbed.process_tree import MarkedProcess

ELASTIC, STOCK_TORCHFT, TORCHRUN_CHECKPOINT = "elastic", "stock_torchft", "torchrun_checkpoint"
PLAIN_HSDP, TORCHFT_HSDP = "plain_hsdp", "torchft_hsdp"

FLAGS: Mapping[str, Sequence[str]] = {
    ELASTIC: (),
    STOCK_TORCHFT: (
        *("--diloco.engine", "torchft"),
        *("--diloco.weighting", "uniform"),
        *("--peer_ckpt.transport", "http"),
        *("--recovery.standby", "false"),
    ),
    TORCHRUN_CHECKPOINT: (),
}
"""Each arm's flags for ``elastic-train run``."""

CHECKPOINT_STEPS = 20
HEARTBEAT_TIMEOUT_MS = 1000
"""Ten of torchft's heartbeats. With its default of 5 s, the survivors would wait that long after each death."""

_POLL_S = 0.02
_SLOW_POLL_S = 0.5
"""For reading logs while the arm is timed: it may need all cores."""
_END_S = 60.0
_SHARED_MEMORY = Path("/dev/shm")
_SAME_PROCESS_S = 1.0
"""Tolerance for a process's creation time. The log's value comes from a separate reading."""


class Training:
    """A training that runs until it is ended, and appends a line to a file for each step."""

    process: MarkedProcess

    def __init__(self, process: MarkedProcess, metrics: Path) -> None:
        self.process = process
        self._metrics = metrics
        self._logged: dict[int, Record] = {}
        self._metrics_offset = 0

    @property
    def has_ended(self) -> bool:
        return self.process.process.poll() is not None

    def wait_for(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait for the condition, the timeout or the end of the training. Return whether the condition holds."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            if self.has_ended or (left := deadline - time.monotonic()) <= 0:
                return False
            time.sleep(min(left, _SLOW_POLL_S))
        return True

    def logged_steps(self) -> dict[int, Record]:
        """The earliest line of each step."""
        while True:
            records, offset = read_records(self._metrics, self._metrics_offset)
            if offset == self._metrics_offset:
                return self._logged
            self._metrics_offset = offset
            for record in records:
                if record["t"] < self._logged.setdefault(record["step"], record)["t"]:
                    self._logged[record["step"]] = record


class Arm(Training, ABC):
    """The training of one method, which can be killed."""

    def __init__(self, process: MarkedProcess, run_dir: Path) -> None:
        super().__init__(process, run_dir / "metrics.jsonl")
        self._run_dir = run_dir

    def kill(self, kill: Kill, until: float) -> list[float]:
        """Kill the process and return the Unix time in a list, which is empty if no process appeared in time."""
        while not self.has_ended and time.time() < until:
            process = self.rank_process(kill.replica, kill.rank)
            if process is not None:
                with contextlib.suppress(psutil.NoSuchProcess):
                    killed = time.time()
                    process.kill()
                    return [killed]
            time.sleep(_POLL_S)
        return []

    @abstractmethod
    def evaluations(self) -> list[Record]:
        """Its held-out losses so far, each with ``t``, ``inner_step``, ``loss`` and ``duration_s``."""

    @abstractmethod
    def first_step(self) -> float | None:
        """When its first inner step ended, unix seconds; None: it has not."""

    @abstractmethod
    def rank_process(self, replica: int, rank: int) -> psutil.Process | None:
        """The process of this rank; None: there is none at the moment."""

    @abstractmethod
    def resumed(self) -> int:
        """How often processes have replaced dead ones and trained."""

    @abstractmethod
    def tokens(self, until: float, kills: Sequence[float]) -> int:
        """Tokens that count at a moment: they are in the global model, and were not lost.

        Args:
            until: unix seconds.
            kills: when processes were killed, unix seconds.
        """

    @abstractmethod
    def stop(self) -> list[str]:
        """Stop the training as a user would, and return any problems."""


class RunArm(Arm):
    """A run of the product."""

    process: LaunchedRun

    def __init__(self, process: LaunchedRun) -> None:
        super().__init__(process, process.run_dir)

    def evaluations(self) -> list[Record]:
        return [event for event in self.process.events() if event["event"] == "validated"]

    def first_step(self) -> float | None:
        return next((event["t"] for event in self.process.events() if event["event"] == "first_step"), None)

    def rank_process(self, replica: int, rank: int) -> psutil.Process | None:
        process = process_of_rank(self.process.events(), replica, rank)
        if process is None:
            return None
        pid, created = process
        handle = _living(pid)
        return handle if handle is not None and abs(handle.create_time() - created) < _SAME_PROCESS_S else None

    def resumed(self) -> int:
        return sum(e["event"] == "first_step" and e["incarnation"] > 0 for e in self.process.events())

    def tokens(self, until: float, kills: Sequence[float]) -> int:
        began = self.first_step()
        return 0 if began is None else goodput(self.process.events(), until - began).tokens

    def stop(self) -> list[str]:
        self.process.process.send_signal(signal.SIGTERM)
        try:
            code = self.process.wait(_END_S)
        except TimeoutError:
            return [f"it had not ended {_END_S:g} s after SIGTERM"]
        problems = [] if code == 130 else [f"exit code {code} after SIGTERM: {self.process.tail(1)}"]
        return [*problems, *(f"left behind: {leak}" for leak in self.process.end())]


class BaselineArm(Arm):
    """A training under torchrun."""

    def __init__(self, process: MarkedProcess, run_dir: Path, ranks: int) -> None:
        """
        Args:
            run_dir: has the files of ``scripts.benchmarks.checkpoint_progress``.
            ranks: ranks that correspond to one replica.
        """
        super().__init__(process, run_dir)
        self._progress = progress_path(run_dir)
        self._ranks = ranks

    def evaluations(self) -> list[Record]:
        return read_all(evaluations_path(self._run_dir))

    def first_step(self) -> float | None:
        return next((record["t"] for record in read_all(self._progress) if record["kind"] == TRAINED), None)

    def stop(self) -> list[str]:
        self.process.end()
        return []

    def _descendant(self, **variables: int) -> psutil.Process | None:
        """The first process below it that has these variables in its environment."""
        with contextlib.suppress(psutil.Error):
            for child in psutil.Process(self.process.process.pid).children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    if all(child.environ().get(name) == str(value) for name, value in variables.items()):
                        return _living(child.pid)
        return None


class CheckpointArm(BaselineArm):
    """torchrun with a training that goes back to its last checkpoint."""

    def rank_process(self, replica: int, rank: int) -> psutil.Process | None:
        return self._descendant(RANK=replica * self._ranks + rank)

    def resumed(self) -> int:
        lives = [record for record in read_all(self._progress) if record["kind"] == RESUMED]
        return max(0, len(lives) - 1)

    def tokens(self, until: float, kills: Sequence[float]) -> int:
        return tokens_contained(read_all(self._progress), kills, until)


class TorchftArm(BaselineArm):
    """torchft's HSDP, with a torchrun for each replica."""

    def rank_process(self, replica: int, rank: int) -> psutil.Process | None:
        return self._descendant(REPLICA_GROUP_ID=replica, RANK=rank)

    def resumed(self) -> int:
        return sum(record["kind"] == RESUMED for record in read_all(self._progress))

    def tokens(self, until: float, kills: Sequence[float]) -> int:
        return max((record["tokens"] for record in read_all(self._progress) if record["t"] <= until), default=0)

    def stop(self) -> list[str]:
        problems = super().stop()
        # Its makers would have checkpoints for this case, so the time of a second beginning would be unfair.
        if any(record["kind"] == RESUMED and record["step"] == 1 for record in read_all(self._progress)):
            problems.append("its last replica was killed before another had healed, so it began anew: kill less often")
        return problems


@contextmanager
def start_arm(
    name: str,
    target: Target,
    run_dir: Path,
    *,
    max_restarts: int,
    checkpoint_steps: int = CHECKPOINT_STEPS,
    heartbeat_timeout_ms: int = HEARTBEAT_TIMEOUT_MS,
) -> Iterator[Arm]:
    """Start an arm. Only its folder remains after the context.

    Args:
        target: with the arm's flags.
        max_restarts: how often torchrun may restart.
        checkpoint_steps: of ``TORCHRUN_CHECKPOINT``.
        heartbeat_timeout_ms: of ``TORCHFT_HSDP``.
    """
    if name in (ELASTIC, STOCK_TORCHFT):
        with LaunchedRun(target.config, run_dir, target.flags) as run:
            yield RunArm(run)
        return
    # On a disk each checkpoint would be waited for longer.
    scratch = Path(tempfile.mkdtemp(prefix="checkpoints-", dir=_SHARED_MEMORY if _SHARED_MEMORY.is_dir() else None))
    try:
        training = (str(config_path(target.config)), "--run_dir", str(run_dir))
        if name == TORCHFT_HSDP:
            command = [
                *(sys.executable, "-m", "scripts.benchmarks.torchft_job", "--replicas", str(target.replicas)),
                *("--heartbeat_timeout_ms", str(heartbeat_timeout_ms), "--"),
                *_torchrun("torchft_trainer", target.ranks, max_restarts),
                *(*training, "--scratch", str(scratch)),
            ]
        else:
            interval = 0 if name == PLAIN_HSDP else checkpoint_steps
            command = [
                *_torchrun("checkpoint_trainer", target.replicas * target.ranks, max_restarts),
                *(*training, "--checkpoints", str(scratch), "--interval", str(interval)),
            ]
        environment = trainer_environment(
            replicas=target.replicas, procs=target.ranks, cores=usable_cores(), interface="lo"
        )
        # The agent's own store keeps the addresses of dead ranks, at which a restart then fails and is repeated.
        environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        console = run_dir.parent / f"{run_dir.name}.console"
        with MarkedProcess([*command, "--", *target.flags], console, environment) as process:
            yield (TorchftArm if name == TORCHFT_HSDP else CheckpointArm)(process, run_dir, target.ranks)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def _torchrun(module: str, ranks: int, max_restarts: int) -> list[str]:
    return [
        *(sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"),
        *("--nproc-per-node", str(ranks), "--max-restarts", str(max_restarts), "--monitor-interval", "0.1"),
        *("-m", f"scripts.benchmarks.{module}"),
    ]


def _living(pid: int) -> psutil.Process | None:
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        if process.status() != psutil.STATUS_ZOMBIE:
            return process
    return None
