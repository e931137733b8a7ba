"""Injects faults from inside a rank's process.

The plan is checked at named points of the training loop. A fault is logged before it fires. So a kill cannot lose the
event, and the next incarnation does not repeat the fault.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from elastic_train import runtime
from elastic_train.config.fault_spec import FaultSpec

if TYPE_CHECKING:
    from torch import Tensor, nn

GARBAGE = 1e4
"""Far beyond any trained weight, yet it overflows nothing in the inner steps until the sync."""


class InjectedError(RuntimeError):
    """Raised by a fault of kind ``exception``, and by a fault that fires before its target exists."""


class FaultPlan:
    """The faults of one rank. Each fires once, when the rank first passes its point at or after its step."""

    def __init__(
        self,
        specs: Iterable[FaultSpec],
        *,
        replica: int,
        rank: int,
        announce: Callable[[FaultSpec], object],
        supervisor_pid: int,
    ) -> None:
        """
        Args:
            specs: faults that have not fired yet in this run; those for other ranks are ignored.
            announce: writes the fault to the log; called before it acts.
            supervisor_pid: process of the ReplicaActor, on the same host.
        """
        self._address = (replica, rank)
        self._pending = [spec for spec in specs if (spec.replica, spec.rank) == self._address]
        self._announce = announce
        self.abort_groups = _too_early("a communication fault", "communicate over")
        """Aborts every process group of this rank, as a failing collective library does."""
        self.poison = _too_early("a NaN", "poison")
        """Makes this rank's contribution to the next average non-finite."""
        self.corrupt = _too_early("garbage", "corrupt")
        """Makes one of this rank's parameters huge, but leaves it finite."""
        self.flip_bit = _too_early("a bit flip", "flip a bit of")
        """Flips one bit of this rank's anchor, as failing memory does."""
        self.slow_down = _too_early("a slow rank", "slow down")
        """Makes every further inner step of this rank take longer."""
        self.slowness = 0.0
        """The trainer sleeps for this fraction of each inner step's duration."""
        self._supervisor_pid = supervisor_pid
        self._lock = runtime.Lock()

    def attach(
        self,
        model_parts: Iterable[nn.Module],
        anchor: Callable[[], Mapping[str, Tensor]],
        aborts: Iterable[Callable[[], None]],
    ) -> None:
        """Enable the faults that act on a built trainer. ``aborts`` abort its groups other than torch's own."""
        # The ReplicaActor imports this module, and must start without torch.
        import torch

        from elastic_train.tensors.shards import local

        def abort_groups() -> None:
            for abort in aborts:
                abort()
            if torch.distributed.is_initialized():
                torch.distributed.distributed_c10d._abort_process_group()

        def in_memory_order(shard: torch.Tensor) -> torch.Tensor:
            """A script's parameter may be in channels_last."""
            return shard.as_strided((shard.numel(),), (1,))

        def set_first_weight(value: float) -> None:
            shards = (local(p.detach()) for part in model_parts for p in part.parameters() if p.requires_grad)
            in_memory_order(next(shard for shard in shards if shard.numel()))[0] = value

        def flip_bit() -> None:
            first = next(tensor for tensor in anchor().values() if tensor.numel())
            in_memory_order(local(first)).view(torch.uint8)[2:3].bitwise_xor_(1 << 4)

        def slow_down() -> None:
            self.slowness = 1.0

        self.abort_groups, self.flip_bit, self.slow_down = abort_groups, flip_bit, slow_down
        self.poison, self.corrupt = partial(set_first_weight, torch.nan), partial(set_first_weight, GARBAGE)

    def arm(self, spec: FaultSpec) -> None:
        """Add a fault at run time. Called from another thread."""
        with self._lock:
            self._pending.append(spec)

    def fire_due(self, point: str, step: int) -> None:
        """Fire the fault that is due at ``point`` and nominal ``step``, if any. Called by the main thread."""
        with self._lock:
            due = next((spec for spec in self._pending if spec.point == point and spec.step <= step), None)
            if due is None:
                return
            self._pending.remove(due)
        self._announce(due)
        self._act(due)

    def _act(self, spec: FaultSpec) -> None:
        match spec.kind:
            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "stop":
                # Signal this thread, so that it stops at once. After a signal to the process it would run on.
                signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
            case "exit":
                os._exit(3)
            case "segfault":
                ctypes.string_at(0)
            case "exception":
                raise InjectedError(f"injected by {spec}")
            case "comms":
                self.abort_groups()
            case "hang":
                _hold_the_gil()
            case "nan":
                self.poison()
            case "garbage":
                self.corrupt()
            case "bitflip":
                self.flip_bit()
            case "slow":
                self.slow_down()
            case "replica_actor":
                os.kill(self._supervisor_pid, signal.SIGKILL)
            case "lighthouse" | "host":
                # The controller kills these when it reads the fault's event.
                return
            case other:
                raise ValueError(f"no way to inject a fault of kind {other!r} into a rank")


def _hold_the_gil() -> NoReturn:
    """Block all other Python threads of this process."""
    library = ctypes.PyDLL(None)  # unlike CDLL, it keeps the GIL while it calls
    while True:
        # A signal ends a sleep.
        library.sleep(24 * 3600)


def _too_early(fault: str, action: str) -> Callable[[], None]:
    def refuse() -> None:
        raise InjectedError(f"{fault} before there was anything to {action}")

    return refuse


_installed: list[FaultPlan] = []


def install(plan: FaultPlan) -> None:
    """Set the plan that receives faults from ``inject``. A process has one rank, so it has one plan."""
    _installed[:] = [plan]


def installed() -> FaultPlan | None:
    """Return the plan of the rank in this process; None before it is built."""
    return _installed[0] if _installed else None
