"""transformers' ``Trainer``, with its loop on ``join``."""

from __future__ import annotations

import math
from typing import Any

import torch
import transformers
from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler
from transformers.trainer_callback import TrainerState
from transformers.trainer_utils import TrainOutput

from elastic_train.api.script import ScriptRun, join
from elastic_train.api.script_loop import first_replicas
from elastic_train.config import ConfigError

_NEVER_CALLED = (
    "training_step",
    "_get_train_sampler",
    "_run_epoch",
    "_prepare_for_training",
    "_wrap_model",
    "_clip_grad_norm",
    "_maybe_log_save_evaluate",
)
"""The methods of transformers' loop that decide what is trained, and that have no effect on this one."""


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """Takes the place of ``transformers.Trainer`` in a script for ``elastic-train launch``. Experimental.

    Model, data, collator, loss, optimizer, schedule, clipping and accumulation are those of its arguments. So is the
    length, unless ``launch`` is given one. Checkpoints and the times of evaluations are the run's.
    See docs/own-loop.md.
    """

    control: Any

    def train(self, resume_from_checkpoint: str | bool | None = None, *arguments: Any, **options: Any) -> TrainOutput:
        if resume_from_checkpoint:
            raise ConfigError("resume_from_checkpoint is not supported: give `elastic-train launch` --auto_resume")
        return super().train(None, *arguments, **options)

    def _inner_training_loop(self, *_: Any, **__: Any) -> TrainOutput:
        args = self.args
        if self.accelerator.scaler is not None or self.is_deepspeed_enabled or self.is_fsdp_enabled:
            raise ConfigError("elastic_train.Trainer supports neither fp16, deepspeed nor fsdp: use bf16, with DDP")
        if args.load_best_model_at_end or any(
            isinstance(callback, transformers.EarlyStoppingCallback) for callback in self.callback_handler.callbacks
        ):
            raise ConfigError(
                "elastic_train.Trainer supports neither load_best_model_at_end nor early stopping, as only one replica "
                "evaluates: keep checkpoints, and take the best with `elastic-train export --step`"
            )
        for name in _NEVER_CALLED:
            if getattr(getattr(self, name, None), "__func__", None) is not getattr(transformers.Trainer, name, None):
                raise ConfigError(
                    f"elastic_train.Trainer would ignore the override of {name}: move it into compute_loss, "
                    "create_optimizer, create_scheduler, the dataset or a callback, or write the loop with join"
                )
        # The run adds up the tokens of all ranks and replicas itself.
        args.average_tokens_across_devices = False
        loader, accumulate = self.get_train_dataloader(), args.gradient_accumulation_steps
        if type(self).get_train_dataloader is not Trainer.get_train_dataloader and not self._samples_plainly(loader):
            raise ConfigError(
                "elastic_train.Trainer would ignore the sampler or the batch size of get_train_dataloader: it trains "
                "each sample once in an epoch, so repeat or drop samples in the dataset, and set "
                "per_device_train_batch_size"
            )
        optimizer = self.create_optimizer()
        model = self.model_wrapped = self.accelerator.prepare_model(self.model)
        step_samples = args.per_device_train_batch_size * accumulate * args.world_size * first_replicas()
        epoch_steps = self.num_examples(loader) / step_samples
        with join(
            model,
            optimizer,
            clip=args.max_grad_norm or None,
            evaluate=None if self.eval_dataset is None else self._held_out_loss,
            steps=args.max_steps if args.max_steps > 0 else math.ceil(args.num_train_epochs * epoch_steps),
        ) as run:
            assert run.steps is not None
            run.state["schedule"] = self.create_scheduler(run.steps, optimizer)
            self._begin_callbacks(run.steps)
            batches = run.batches(
                loader.dataset,
                args.per_device_train_batch_size,
                accumulate=accumulate,
                collate_fn=loader.collate_fn,
                num_workers=args.dataloader_num_workers,
            )
            loss = self._train_on(run, model, batches, self.num_examples(loader))
        self.control = self.callback_handler.on_train_end(args, self.state, self.control)
        self.is_in_train = False
        return TrainOutput(run.step_number, loss, {"train_loss": loss})

    def _held_out_loss(self) -> float:
        return float(self.evaluate()["eval_loss"])

    def _samples_plainly(self, loader: Any) -> bool:
        """Return whether a loader's batches are those of the arguments, in some order."""
        # accelerate wraps the sampler of batches.
        batches = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)
        return (
            isinstance(getattr(batches, "sampler", None), RandomSampler | SequentialSampler | DistributedSampler)
            and getattr(batches, "batch_size", None) == self.args.per_device_train_batch_size
        )

    def _begin_callbacks(self, steps: int) -> None:
        self.state = TrainerState(
            max_steps=steps,
            is_local_process_zero=self.is_local_process_zero(),
            is_world_process_zero=self.is_world_process_zero(),
        )
        self.state.compute_steps(self.args, steps)
        self.callback_handler.optimizer, self.callback_handler.lr_scheduler = self.optimizer, self.lr_scheduler
        self.control = self.callback_handler.on_train_begin(self.args, self.state, self.control)

    def _train_on(self, run: ScriptRun, model: torch.nn.Module, batches: Any, samples: int) -> float:
        """Train to the end, and return the mean loss of this process's batches."""
        args, callbacks = self.args, self.callback_handler
        # The loss and its weight: in all, and when they were last logged.
        zeros = torch.zeros(2, dtype=torch.float64, device=args.device)
        sums = run.state["losses"] = {"all": zeros, "logged": zeros}
        begins_step = True
        model.train()
        for batch in batches:
            if begins_step:
                self.state.global_step = run.step_number - 1
                self.control = callbacks.on_step_begin(args, self.state, self.control)
            # None: the model's loss is a mean that ignores this count.
            _, labels = self.get_batch_samples(iter([batch]), 1, args.device)
            weight = 1 if labels is None else int(labels)
            with self.compute_loss_context_manager():
                divisor = None if labels is None else torch.as_tensor(max(1, weight), device=args.device)
                loss = weight * self.compute_loss(model, self._prepare_inputs(batch), num_items_in_batch=divisor)
            loss.backward()
            sums["all"] = sums["all"] + torch.stack([loss.detach(), loss.new_tensor(weight)])
            if begins_step := run.step(loss, weight):
                rate = self.lr_scheduler.get_last_lr()[0]
                self.lr_scheduler.step()
                self.state.global_step, self.state.epoch = run.step_number, run.samples / samples
                self.control = callbacks.on_step_end(args, self.state, self.control)
                if self.control.should_log:
                    self.log({"loss": _mean(sums["all"] - sums["logged"]), "learning_rate": rate})
                    sums["logged"] = sums["all"]
        return _mean(sums["all"])


def _mean(sums: torch.Tensor) -> float:
    return float(sums[0] / sums[1].clamp(min=1))
