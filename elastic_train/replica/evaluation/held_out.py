"""The passes of an evaluation, by torchtitan's validator."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import torch

from elastic_train.data.mixing import names_of
from elastic_train.data.shards.opening import holdout_of
from elastic_train.diloco.int_record import float_bits, float_of
from elastic_train.replica.evaluation.batches import HeldOutData
from elastic_train.replica.evaluation.evaluator import MeanLoss
from elastic_train.replica.rank_context import RankContext
from elastic_train.tensors.shards import reshard

if TYPE_CHECKING:
    from torchtitan.components.validate import Validator


class HeldOutPasses:
    """Implements ``Measure``."""

    def __init__(
        self, context: RankContext, model_parts: Sequence[torch.nn.Module], validator: Validator, *, counts_data: bool
    ) -> None:
        """``counts_data`` is false on all but one of the ranks that read the same batches."""
        self._context = context
        self._model_parts = model_parts
        self._validator = validator
        self._counts_data = counts_data
        self._abort_reason: Callable[[], str] = str
        microbatch_size = validator.parallelism.pipeline_parallel_microbatch_size
        microbatches = validator.local_batch_size // microbatch_size if validator.parallel_dims.pp_enabled else 1
        loader, seq_len = validator.dl_config, context.config.training.seq_len
        sources = [source for source in loader.sources if not loader.held_out or holdout_of(source, seq_len).share]
        self._data = [
            HeldOutData(
                replace(loader, sources=(source,)),
                context.replica_group,
                lambda: self._abort_reason(),  # noqa: PLW0108
                microbatches=microbatches,
            )
            for source in sources
        ]
        self._names = names_of(context.config, sources) if len(loader.sources) > 1 else []

    def __call__(self, step: int, abort_reason: Callable[[], str]) -> MeanLoss | None:
        if not self._data:
            # No source could spare anything, as a note has said. Of a stream the controller could not know that.
            return None
        self._abort_reason, metrics = abort_reason, self._validator.metrics_processor
        with metrics.measure_separately():
            if not self._names:
                return MeanLoss(*self._validate_source(self._data[0], step))
            metrics.validates_one_source = True
            results = dict(zip(self._names, (self._validate_source(data, step) for data in self._data), strict=True))
            metrics.validates_one_source = False
            all_tokens = sum(tokens for _, tokens in results.values())
            mean = sum(loss * tokens for loss, tokens in results.values()) / all_tokens
            losses = {f"source_held_out_loss/{name}": loss for name, (loss, _) in results.items()}
            metrics.log_validation(mean, step, losses)
        sources = [{"name": name, "loss": loss, "tokens": tokens} for name, (loss, tokens) in results.items()]
        return MeanLoss(mean, all_tokens, sources)

    def _validate_source(self, data: HeldOutData, step: int) -> tuple[float, int]:
        """Return the mean loss, and its tokens."""
        validator = self._validator
        validator.dl_config = data
        try:
            validator.validate(self._model_parts, step)
        finally:
            for part in self._model_parts:
                part.train()
                reshard(part)
        has_loss = not validator.parallel_dims.pp_enabled or validator.pp_has_last_stage
        loss_bits = float_bits(validator.metrics_processor.validation_loss)
        by_rank = self._context.replica_group.gather(
            [int(has_loss), loss_bits, data.tokens if self._counts_data else 0]
        )
        return (
            next(float_of(bits) for is_valid, bits, _ in by_rank if is_valid),
            sum(tokens for _, _, tokens in by_rank),
        )
