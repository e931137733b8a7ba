"""torchtitan's training step in its parts, for an engine that decides itself which passes a step has."""

from __future__ import annotations

from elastic_train import runtime

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from collections.abc import Iterable, Sequence
from itertools import islice

import torch
from torchtitan.trainer import Trainer

from elastic_train.data.loader import Batch
from elastic_train.diloco.gradients.hooks import Clipping


class StepParts:
    """What ``Trainer.train_step`` does around the optimizer. All ranks of a replica call each method together."""

    def __init__(self, trainer: Trainer, data_ranks: int) -> None:
        """``data_ranks`` is the number of the replica's ranks that have different tokens."""
        self._trainer = trainer
        self._data_ranks = data_ranks
        self._read_s = 0.0
        self.passes: int = trainer.gradient_accumulation_steps
        dims = trainer.parallel_dims
        self.divisible_rows: int = 1 if dims.pp_enabled else trainer.config.training.local_batch_size
        """The sequences of a pass that may be trained in several. A pipeline's stages are built for all of them."""
        self.clipping = Clipping(trainer.config.training.max_norm, dims.world_size // dims.pp)
        has_loss = not dims.pp_enabled or trainer.pp_has_last_stage
        # Tensor parallel ranks each have the loss of the same tokens.
        self._loss_share = data_ranks * dims.pp / dims.world_size if has_loss else 0.0

    def read(self, batches: Iterable[Batch]) -> list[list[Batch]]:
        """Return the batches of each of a step's passes. A pipeline takes several in one."""
        began, remaining = runtime.monotonic(), iter(batches)
        by_pass = [
            list(islice(remaining, self._trainer.num_pipeline_parallel_microbatches)) for _ in range(self.passes)
        ]
        self._read_s += runtime.monotonic() - began
        return by_pass

    def run_pass(self, batches: Sequence[Batch], divisor: torch.Tensor) -> torch.Tensor | None:
        """Add the gradients of the summed loss over ``divisor``. Return this rank's share of that, if it has one."""
        trainer = self._trainer
        inputs = [{name: self._to_device(tensor) for name, tensor in tensors.items()} for tensors, _ in batches]
        labels = [self._to_device(tensor) for _, tensor in batches]
        trainer.metrics_processor.ntokens_since_last_log += sum(tensor.numel() for tensor in labels)
        is_pipelined = trainer.parallel_dims.pp_enabled
        loss = trainer.forward_backward_step(
            input_dict=inputs if is_pipelined else inputs[0],
            labels=labels if is_pipelined else labels[0],
            global_valid_tokens=divisor,
        )
        return loss.detach() * self._loss_share if self._loss_share else None

    def log(self, loss: float, max_loss: float, grad_norm: float, rates: dict[str, float]) -> None:
        """Log the trainer's step if that is due. ``rates`` are its learning rates by the names of their metrics."""
        trainer, metrics = self._trainer, self._trainer.metrics_processor
        metrics.data_loading_times.append(self._read_s)
        self._read_s = 0.0
        if metrics.should_log(trainer.step):
            extra = {"n_tokens_seen": trainer.ntokens_seen * self._data_ranks, **rates}
            metrics.log(trainer.step, loss, max_loss, grad_norm, extra_metrics=extra)

    def _to_device(self, tensor: torch.Tensor) -> torch.Tensor:
        """A blocking copy would wait for the pass before, and the device would then idle while the next is launched."""
        device = self._trainer.device
        return tensor if device.type == "cpu" else tensor.pin_memory().to(device, non_blocking=True)
