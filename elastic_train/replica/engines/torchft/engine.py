"""The torchft engine: torchft's own DiLoCo behind :class:`elastic_train.diloco.engine.OuterSync`.

``torchft.local_sgd.DiLoCo`` hooks into ``optimizer.step()``. This engine instead drives its fragments after the LR
schedule has stepped. So a donor's state is always that of a whole inner step, and the last interval can be short.

It exists for comparison, and differs from the elastic engine in these ways:

- Survivors wait for a dead replica for ``lighthouse.heartbeat_timeout_ms``, and for a joiner's transfer.
- A failed sync discards the interval. Survivors reset parameters, data positions and learning rate, but not their inner
  moments. With several fragments they reset only the one that syncs, and still repeat the data.
- A joiner repeats its donor's pseudo-gradient once. All participants weigh the same, also one without labels.
- It has no fences and no vote between replicas. A death in the reduction can leave only some survivors committed.
- The last sync overlaps too, so the run's last ``diloco.overlap_steps`` inner steps are not in its result.
- A joiner gets the frozen parameters with the rest: torchft's transfer cannot ask what it lacks.
- It needs equal hardware, and does not check that.
- It knows quorums by number alone. After a restart of the Lighthouse, syncs can fail until the number is new.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed import ReduceOp
from torchft.local_sgd import DiLoCo
from torchft.manager import Manager

from elastic_train import runtime
from elastic_train.config import DilocoConfig
from elastic_train.diloco.engine import COLD_START_STEP, FaultHook, NoPeerState, OuterSync, Sync, SyncFailed, SyncKind
from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.model_tensors import frozen_parameters, persistent_buffers, trained_tensors
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.outer_optimizer import PLAIN_MEAN, OuterOptimizer
from elastic_train.tensors.hashes import combine_hashes, hash_tensors
from elastic_train.tensors.shards import export_optimizer, export_tensors, load_optimizer, load_tensors


@dataclass(frozen=True, kw_only=True)
class SyncHooks:
    """The torchft engine's calls into the trainer."""

    on_fault_point: FaultHook
    progress: Callable[[], torch.Tensor]
    """Returns the data read since the last commit (``PositionTable.delta``), int64 ``[virtual_shards, 7]``. Called
    after the quorum, which may have replaced this replica's state.
    """
    on_state: Callable[[], None]
    """Called after a peer's state is loaded, before any data is exchanged."""
    participants: Callable[[], Sequence[int]] = tuple
    """Returns the slots in this replica's quorum."""


class _Preparation(NamedTuple):
    """Seconds that a sync waited for its quorum, and then took to start the reduction."""

    wait_s: float
    work_s: float


class _Fragments(DiLoCo):
    """torchft's DiLoCo without its own state export, which returns live DTensors."""

    def _register_state_dict_fn(self) -> None:
        return None


class _TrainedPart(nn.Module):
    """Shows torchft, which syncs ``named_parameters``, a fragment's persistent buffers and no frozen parameter."""

    def __init__(self, fragment: nn.Module) -> None:
        super().__init__()
        self.fragment = fragment
        # torchft cannot sync a fragment without any tensor.
        is_empty = not trained_tensors(fragment)
        self._filler = [("filler", torch.zeros(1, device=next(fragment.parameters()).device))] if is_empty else []

    def named_parameters(self, *_: Any, **__: Any) -> Iterator[tuple[str, Any]]:
        return iter(self._filler or trained_tensors(self.fragment))


def _outer_groups(fragment: nn.Module) -> list[dict[str, Any]]:
    """Return the outer optimizer's groups: the parameters, and the buffers if there are any."""
    groups: list[dict[str, Any]] = [{"params": [p for p in fragment.parameters() if p.requires_grad]}]
    if buffers := [buffer for _, buffer in persistent_buffers(fragment)]:
        groups.append({"params": buffers, **asdict(PLAIN_MEAN)})
    return groups


class TorchftEngine(OuterSync):
    """torchft's DiLoCo: uniform mean over the quorum, Nesterov SGD on the anchor by ``torch.optim.SGD``."""

    def __init__(
        self,
        manager: Manager,
        fragments: Sequence[nn.Module],
        inner_optimizer: torch.optim.Optimizer,
        config: DilocoConfig,
        schedule: OuterSchedule,
        *,
        pin_memory: bool,
        hooks: SyncHooks,
    ) -> None:
        """
        Args:
            manager: in synchronous quorum mode, its own step at ``COLD_START_STEP`` or, for a joiner, 0. It is a
                member from here on.
            fragments: modules that together hold every parameter once, in the order in which they sync.
            inner_optimizer: torchft's DiLoCo only stores it; its hooks are not used.
            pin_memory: pin the host copy of the anchor, on accelerators.
        """
        self._manager = manager
        self._config = config
        self._hooks = hooks
        self._interval = Interval(schedule)
        self._outer_optimizers = [
            torch.optim.SGD(
                _outer_groups(fragment),
                lr=config.outer_lr,
                momentum=config.outer_momentum,
                nesterov=config.outer_nesterov,
                weight_decay=config.outer_weight_decay,
            )
            for fragment in fragments
        ]
        self._diloco = _Fragments(
            manager,
            [_TrainedPart(fragment) for fragment in fragments],
            inner_optimizer,
            self._outer_optimizers,
            sync_every=config.sync_every,
            pin_memory=pin_memory,
            fragment_sync_delay=config.overlap_steps,
            fragment_update_alpha=config.merge_alpha,
        )
        self._modules = list(fragments)
        self._failures = 0
        self._state_loaded = False
        self._preparation: _Preparation | None = None
        """Set while the reduction runs."""

    @property
    def outer_step(self) -> int:
        return max(self._manager.current_step() - COLD_START_STEP, 0)

    @property
    def _fragment_id(self) -> int:
        return self.outer_step % len(self._modules)

    @property
    def next_step(self) -> int:
        return self._interval.next_step

    @property
    def due(self) -> bool:
        return self._interval.full

    def open_membership(self) -> None:
        return

    def enter(self) -> None:
        self._manager.start_quorum()

    def join(self) -> Sync:
        # Reset the step: a replica that was late at the cold start would otherwise not heal.
        self._manager.load_state_dict({"step": 0, "batches_committed": 0})
        self._prepare()
        return self.sync()

    def step_ended(self, trained: Trained) -> None:
        self._interval.add(trained)
        overlap = self._config.overlap_steps
        if overlap and self._interval.done == self._interval.quota - overlap:
            self._prepare()

    def leave_out(self, steps: int) -> None:
        self._interval.leave_out(steps, at_least=self._config.overlap_steps + 1)

    def settled(self) -> None:
        return

    def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
        frozen = dict(frozen_parameters(nn.ModuleList(self._modules)))
        return combine_hashes(gather(hash_tensors(self.anchor() | {f"frozen.{name}": frozen[name] for name in frozen})))

    def close(self) -> None:
        self._manager.shutdown(wait=False)

    def _prepare(self) -> None:
        began = runtime.monotonic()
        self._state_loaded = False
        self._manager.start_quorum()
        wait_s = runtime.monotonic() - began
        if self._manager.current_step() < COLD_START_STEP:
            error = self._manager.errored()
            reason = f"the transfer failed: {error.original_exception}" if error else "no replica has one"
            raise NoPeerState(f"met the other replicas, but got no state from a peer: {reason}")
        if self._state_loaded:
            self._hooks.on_state()
        self._diloco._fragments[self._fragment_id].prepare_sync()
        self._hooks.on_fault_point("reduce")
        self._preparation = _Preparation(wait_s, runtime.monotonic() - began - wait_s)

    def sync(self) -> Sync:
        if self._preparation is None:
            self._prepare()
        assert self._preparation is not None
        preparation, self._preparation = self._preparation, None
        return self._finish(preparation)

    def anchor(self) -> dict[str, torch.Tensor]:
        return {
            f"{i}.{name}": tensor
            for i, fragment in enumerate(self._diloco._fragments)
            for name, tensor in fragment.original_parameters.items()
        }

    def write_anchor(self) -> None:
        for fragment in self._diloco._fragments:
            fragment.restore_parameters()

    def momentum(self) -> dict[str, torch.Tensor]:
        return {
            f"{i}.{name}": optimizer.state[parameter]["momentum_buffer"]
            for i, (module, optimizer) in enumerate(zip(self._modules, self._outer_optimizers, strict=True))
            for name, parameter in module.named_parameters()
            if optimizer.state.get(parameter)
        }

    def export_state(self) -> dict[str, object]:
        return {
            "anchor": export_tensors(self.anchor().items()),
            "momentum": [export_optimizer(optimizer) for optimizer in self._outer_optimizers],
        }

    def load_state(self, state: dict[str, object]) -> None:
        self._state_loaded = True
        load_tensors(self.anchor().items(), state["anchor"])  # type: ignore[arg-type]
        for optimizer, source in zip(self._outer_optimizers, state["momentum"], strict=True):  # type: ignore[call-overload]
            load_optimizer(optimizer, source)

    def _finish(self, preparation: _Preparation) -> Sync:
        began = runtime.monotonic()
        fragment_id = self._fragment_id
        fragment = self._diloco._fragments[fragment_id]
        progress = self._hooks.progress().to(self._device)
        self._manager.allreduce(progress, reduce_op=ReduceOp.SUM).wait()
        outer = OuterOptimizer.of(self._config).after(self.outer_step // len(self._modules))
        self._outer_optimizers[fragment_id].param_groups[0]["momentum"] = outer.momentum
        committed = fragment.perform_sync()
        error = self._manager.errored()
        self._failures = 0 if committed else self._failures + 1
        cause = None if committed else str(error.original_exception if error else "a rank voted no")
        # Syncs fail on all replicas at once. They give up in turn, so that one keeps the run's state.
        max_failures = self._config.max_retries + (self._manager.participating_rank() or 0)
        if self._failures > max_failures:
            raise SyncFailed(f"{self._failures} syncs failed in a row, the last: {cause}")
        if self._config.merge_alpha and self.outer_step == self._interval.schedule.outer_steps:
            # The merge left a share of this replica's own parameters, and the last checkpoint would store them.
            self.write_anchor()
        tokens = self._interval.pending_tokens
        self._interval.clear_pending()
        self._interval.begin(self.outer_step)
        return Sync(
            kind=SyncKind.COMMITTED if committed else SyncKind.FAILED,
            outer_step=self.outer_step,
            participants=tuple(sorted(self._hooks.participants())),
            progress=progress.cpu(),
            tokens=tokens if committed else 0,
            wait_s=preparation.wait_s,
            reduce_s=preparation.work_s + runtime.monotonic() - began,
            bytes=sum(t.numel() * t.element_size() for t in fragment.original_parameters.values()),
            cause=cause,
        )

    @property
    def _device(self) -> torch.device:
        """The device for tensors of the cross-replica group: that of the parameters."""
        return next(self._modules[0].parameters()).device
