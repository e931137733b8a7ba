"""Runs a check in one process for each accelerator, so that a crash or a hang ends no other check.

As a program it is one of those processes. It answers in a file, because libraries print too.
"""

from __future__ import annotations

import faulthandler
import importlib
import json
import os
import pickle
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from elastic_train.machine_limits import usable_cores
from elastic_train.process_setup import nccl_variables
from elastic_train.replica.health.error_text import one_line
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.tools.doctor.device_check.process_tree import ProcessTree
from elastic_train.tools.doctor.device_check.trial import CheckFailed, CheckSkipped, DeviceTrial, Figures, exit_text

if TYPE_CHECKING:
    import torch
    import torch.distributed as dist

LOOPBACK = "127.0.0.1"
TIMEOUT_S = 60.0

_ARGUMENTS_FILE = "arguments.pickle"
_STACKS_AT = 0.9
"""Fraction of the time limit after which a process logs where its threads are."""
_AFTER_FAILURE_S = 20.0
"""How long the other processes may go on after one has failed."""


@dataclass(frozen=True, kw_only=True)
class CheckedRank:
    """One process of a check."""

    number: int
    count: int
    device: torch.device
    store: dist.Store
    """Shared by the processes."""
    state_bytes: int
    """Size of a state whose sync or transfer is timed."""

    @property
    def numel(self) -> int:
        """Parameters of such a state. Each has two moments, an anchor and a momentum."""
        return self.state_bytes // 16

    def wait_for_all(self, point: str) -> None:
        """Return when all processes have come to this point."""
        self.store.set(f"{point} {self.number}", "")
        self.store.wait([f"{point} {number}" for number in range(self.count)])

    @contextmanager
    def loopback_store(self) -> Iterator[int]:
        """Yield the port of a store at which the processes can form a group. All must enter the block."""
        from elastic_train.exchange.store import open_store

        if self.number == 0:
            store = open_store(LOOPBACK, timedelta(seconds=TIMEOUT_S))
            self.store.set("port", str(store.port))
        self.wait_for_all("started")
        yield int(self.store.get("port"))
        # The end of a group or of its store would fail the last operation of a slower process.
        self.wait_for_all("ended")


def on_each_device(
    trial: DeviceTrial,
    function: str,
    *,
    count: int,
    state_bytes: int = 0,
    argument: object = None,
    as_replicas: bool = True,
) -> None:
    """Call ``module.function`` of this package in ``count`` processes, and collect their figures.

    Args:
        argument: the function gets it after its ``CheckedRank``, unless it is None.
        as_replicas: NCCL connects the processes as it does a run's replicas: at once, and not by NVLink.

    Raises:
        CheckFailed: one of them failed, crashed or did not end in time.
        CheckSkipped: all of them lack what the check tries.
    """
    threads = {"OMP_NUM_THREADS": trial.environment.get("OMP_NUM_THREADS", str(max(1, usable_cores() // count)))}
    limit_s = trial.timeout_s
    words = (function, trial.folder, count, state_bytes, limit_s)
    trial.folder.mkdir(exist_ok=True)
    (trial.folder / _ARGUMENTS_FILE).write_bytes(pickle.dumps(() if argument is None else (argument,)))

    def start(number: int) -> AbstractContextManager[ProcessTree]:
        for_nccl = nccl_variables(f"check-device-{number}", trial.environment) if as_replicas else {}
        return trial.start_module(f"rank_{number}", __name__, number, *words, variables=threads | for_nccl)

    with ExitStack() as stack:
        trees = [stack.enter_context(start(number)) for number in range(count)]

        def answers_so_far() -> list[Figures | None]:
            return [_answer(trial.folder, number, tree.process.poll()) for number, tree in enumerate(trees)]

        # The others may be waiting for a rank that has failed.
        has_ended = trial.wait_until(lambda: None not in (so_far := answers_so_far()) or _failed(so_far))
        trial.timeout_s = min(trial.timeout_s, trial.seconds + _AFTER_FAILURE_S)
        trial.wait_until(lambda: None not in answers_so_far())
        so_far = answers_so_far()
    late = {"stopped": "another rank had failed"} if has_ended else {"error": f"it did not end within {limit_s:g} s"}
    answers = [late if answer is None else answer for answer in so_far]
    if all("skipped" in answer for answer in answers):
        raise CheckSkipped(answers[0]["skipped"])
    trial.figures["ranks"] = answers
    if failed := _failed(answers):
        trial.logs += [trees[number].console for number in failed]
        others = f" ({len(failed)} of {count} ranks failed)" if len(failed) > 1 else ""
        raise CheckFailed(f"rank {failed[0]}: {answers[failed[0]]['error']}{others}")


def _failed(answers: Sequence[Figures | None]) -> list[int]:
    return [number for number, answer in enumerate(answers) if answer and "error" in answer]


def _answer(folder: Path, number: int, code: int | None) -> Figures | None:
    if code is None:
        return None
    if code:
        return {"error": f"it ended with {exit_text(code)}"}
    answer: Figures = json.loads(_answer_file(folder, number).read_bytes())
    return answer


def _answer_file(folder: Path, number: int) -> Path:
    return folder / f"rank_{number}.json"


def _examine(function: str, folder: Path, number: int, count: int, state_bytes: int) -> Figures:
    import torch
    import torch.distributed as dist

    from elastic_train.device import detect

    platform = detect()
    device = (
        torch.device("cpu")
        if platform.kind == "cpu"
        else torch.device(platform.type, number % torch.cuda.device_count())
    )
    platform.module.set_device(device)
    store = dist.FileStore(str(folder / "store"), count)
    module, _, name = function.partition(".")
    check = getattr(importlib.import_module(f"{__package__}.{module}"), name)
    rank = CheckedRank(number=number, count=count, device=device, store=store, state_bytes=state_bytes)
    figures: Figures = check(rank, *pickle.loads((folder / _ARGUMENTS_FILE).read_bytes()))
    # An accelerator's errors surface only here.
    platform.module.synchronize(device)
    return figures


def _main() -> None:
    number, function, folder, count, state_bytes, timeout_s = sys.argv[1:]
    faulthandler.enable()
    faulthandler.dump_traceback_later(_STACKS_AT * float(timeout_s))
    try:
        answer = _examine(function, Path(folder), int(number), int(count), int(state_bytes))
    except CheckSkipped as reason:
        answer = {"skipped": str(reason)}
    except Exception as error:
        traceback.print_exc()
        answer = {"error": str(error) if isinstance(error, CheckFailed) else one_line(error)}
    write_atomically(_answer_file(Path(folder), int(number)), json.dumps(answer).encode())
    sys.stdout.flush()
    # The threads of a failed collective would delay the exit.
    os._exit(0)


if __name__ == "__main__":
    _main()
