"""The training of ``bench_continuing``: replicas that take turns in one process, on a model of transformers."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

from elastic_train.config import RunConfig
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.data.files.text_json_and_csv import cut
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.host_cache.stored_texts import open_parts
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer

_DOCUMENT_CHARS = 16_384
_HELD_OUT_EVERY = 10
_EVALUATED_TOKENS = 512
"""In one forward pass."""


class TooLittleText(ValueError):
    """The text has fewer sequences than the training or the evaluation needs."""


class Text(NamedTuple):
    """Sequences of token ids, one in each row. A row has one token more than the model reads."""

    training: torch.Tensor
    held_out: torch.Tensor


def embedded_documents() -> list[str]:
    """Return the documents of the embedded corpus."""
    return open_parts([ensure_corpus().documents])["text"].to_pylist()


def documents_in(folder: Path | None) -> list[str]:
    """Return the files below ``folder``, or else Python's language reference. Long texts become several documents."""
    if folder is None:
        texts = list(topics.values())
    else:
        texts = [file.read_text("utf-8", errors="replace") for file in sorted(folder.rglob("*")) if file.is_file()]
    return [part for text in texts for part in cut(text.splitlines(keepends=True), _DOCUMENT_CHARS)]


def tokenized(documents: Sequence[str], tokenizer: Any, seq_len: int, held_out_tokens: int) -> Text:
    """Hold out every tenth document, and return both parts as sequences. Those held out are a fixed random sample.

    Raises:
        TooLittleText: for ``held_out_tokens``.
    """
    ids = tokenizer(list(documents), add_special_tokens=False, verbose=False)["input_ids"] if documents else []

    def sequences(*, is_held_out: bool) -> torch.Tensor:
        part = (row for number, row in enumerate(ids) if (number % _HELD_OUT_EVERY == 0) == is_held_out)
        tokens = torch.tensor(list(chain.from_iterable((*row, tokenizer.eos_token_id) for row in part)))
        return tokens[: len(tokens) - len(tokens) % (seq_len + 1)].view(-1, seq_len + 1)

    held_out = _sample(sequences(is_held_out=True), -(-held_out_tokens // seq_len), seed=0)
    return Text(sequences(is_held_out=False), held_out)


@dataclass(frozen=True)
class Learner:
    """A model and its tokenizer."""

    model: Any
    tokenizer: Any

    @classmethod
    def load(cls, name: str) -> Learner:
        """Load the model in a folder, or of a name on the Hugging Face hub."""
        model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        return cls(model, AutoTokenizer.from_pretrained(name))

    @classmethod
    def tiny(cls) -> Learner:
        """Return Llama 3's flavor ``tiny`` with random weights, and the embedded tokenizer."""
        shape = FLAVORS["llama3"]["tiny"]
        sizes = LlamaConfig(
            vocab_size=shape.vocabulary,
            hidden_size=shape.dim,
            intermediate_size=shape.hidden,
            num_hidden_layers=shape.layers,
            num_attention_heads=shape.heads,
        )
        torch.manual_seed(0)
        return cls(AutoModelForCausalLM.from_config(sizes), AutoTokenizer.from_pretrained(ensure_corpus().tokenizer))

    def weights(self) -> torch.Tensor:
        """Return a flat copy of the parameters."""
        return parameters_to_vector(self.model.parameters()).detach()

    @torch.no_grad()
    def set_weights(self, weights: torch.Tensor) -> None:
        """Copy what `weights` returned into the parameters."""
        parameters = list(self.model.parameters())
        for parameter, values in zip(parameters, weights.split([each.numel() for each in parameters]), strict=True):
            parameter.copy_(values.view_as(parameter))

    @torch.no_grad()
    def evaluate(self, sequences: torch.Tensor) -> float:
        """Return the mean loss of the sequences' tokens."""
        batches = sequences.split(max(1, _EVALUATED_TOKENS // sequences.shape[1]))
        return sum(self._loss(batch).item() * len(batch) for batch in batches) / len(sequences)

    def train(self, config: RunConfig, sequences: torch.Tensor) -> None:
        """Train as the config's replicas would, with AdamW and a linear decay. Each sequence is read at most once.

        For one seed, a step has the same sequences however many replicas share them.

        Raises:
            TooLittleText: for the config's steps.
        """
        steps, replicas, interval = config.training.steps, config.orchestrator.replicas, config.diloco.sync_every
        size = config.training.local_batch_size
        batches = _sample(sequences, steps * replicas * size, config.debug.seed or 0).view(steps, replicas, size, -1)
        rates = list(_rates(config))
        optimizers = [self._inner_optimizer(config) for _ in range(replicas)]
        outer, anchor = OuterOptimizer.of(config.diloco), self.weights()
        momentum = torch.zeros_like(anchor)
        for syncs, first in enumerate(range(0, steps, interval)):
            update = torch.zeros_like(anchor)
            for replica, optimizer in enumerate(optimizers):
                self.set_weights(anchor)
                for step in range(first, min(steps, first + interval)):
                    self._step(optimizer, batches[step, replica], rates[step], config.training.max_norm)
                update.add_(anchor - self.weights(), alpha=1 / replicas)
            next_momentum = torch.empty_like(momentum)
            outer.after(syncs).step(update, anchor, momentum, anchor_out=update, momentum_out=next_momentum)
            anchor, momentum = update, next_momentum
        self.set_weights(anchor)

    def _inner_optimizer(self, config: RunConfig) -> torch.optim.Optimizer:
        settings, embedding = config.optimizer, self.model.get_input_embeddings().weight
        decaying, others = list[torch.Tensor](), list[torch.Tensor]()
        for parameter in self.model.parameters():
            decays = settings.decay_norms_and_embeddings or (parameter.ndim > 1 and parameter is not embedding)
            (decaying if decays else others).append(parameter)
        groups = [{"params": decaying, "weight_decay": settings.weight_decay}, {"params": others, "weight_decay": 0}]
        return torch.optim.AdamW(groups, betas=(settings.beta1, settings.beta2), eps=settings.eps, fused=True)

    def _step(self, optimizer: torch.optim.Optimizer, batch: torch.Tensor, rate: float, max_norm: float) -> None:
        for group in optimizer.param_groups:
            group["lr"] = rate
        self._loss(batch).backward()
        clip_grad_norm_(self.model.parameters(), max_norm)
        optimizer.step()
        optimizer.zero_grad()

    def _loss(self, batch: torch.Tensor) -> torch.Tensor:
        logits = self.model(batch[:, :-1], use_cache=False).logits
        return cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())


def _rates(config: RunConfig) -> Iterator[float]:
    steps, rate = config.training.steps, config.optimizer.lr
    warmup = min(steps, config.lr_scheduler.warmup_steps)
    for step in range(steps):
        yield rate * ((step + 1) / warmup if step < warmup else (steps - step) / (steps - warmup))


def _sample(sequences: torch.Tensor, count: int, seed: int) -> torch.Tensor:
    if count > len(sequences):
        raise TooLittleText(f"{count} sequences are needed, and the text has {len(sequences)} for that")
    return sequences[random.Random(seed).sample(range(len(sequences)), count)]
