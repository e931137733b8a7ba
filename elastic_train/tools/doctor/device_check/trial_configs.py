"""The configs of the runs that ``check-device`` makes on this machine.

They take from the user's config only how it computes. Its data, weights, folders, hosts and services stay untouched.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Literal

from elastic_train.config import (
    ActivationCheckpointConfig,
    DebugConfig,
    DilocoConfig,
    LighthouseConfig,
    MetricsConfig,
    ModelConfig,
    OrchestratorConfig,
    RecoveryConfig,
    RunConfig,
    TrainingConfig,
    ValidationConfig,
)
from elastic_train.config.checks import check
from elastic_train.config.model.flavors import EMBEDDED_VOCABULARY
from elastic_train.config.model.schema import is_wrapped, shape_of
from elastic_train.tools.doctor.device_check.trial import CheckSkipped

SURVIVAL_REPLICAS = 3

_ENDLESS = 1_000_000
"""Steps of a run that is killed when it has shown enough. One that ended would write its whole state."""

SMALL = RunConfig(
    model=ModelConfig(flavor="tiny"),
    training=TrainingConfig(local_batch_size=2, seq_len=128),
    activation_checkpoint=ActivationCheckpointConfig(mode="none"),
)
"""Stands in for a config that is not given."""


def model_config(config: RunConfig, accelerators: int) -> RunConfig:
    """Return a run of the config's model with as many replicas as the accelerators hold, or with two on a CPU.

    A replica with more ranks than there are accelerators loses FSDP's ranks, and layers in proportion.

    Raises:
        CheckSkipped: its other degrees need more accelerators too.
    """
    local_config = _on_this_machine(config)
    procs = config.orchestrator.procs_per_replica
    candidates = [local_config] if procs <= accelerators or not accelerators else _smaller(local_config, accelerators)
    problems = []
    for candidate in candidates:
        ranks = candidate.orchestrator.procs_per_replica
        replicas = accelerators // ranks if accelerators else min(2, config.orchestrator.replicas)
        filled = replace(
            with_replicas(candidate, replicas),
            training=replace(candidate.training, global_batch_size=_batch(config, candidate)),
        )
        if not (candidate_problems := check(filled)):
            return filled
        problems += candidate_problems
    raise CheckSkipped(
        f"a replica of {procs} ranks does not fit {accelerators} GPUs, also not with fewer ranks "
        f"({problems[0].text}): give a smaller layout by flags"
    )


def with_replicas(config: RunConfig, replicas: int) -> RunConfig:
    """Return the config with that many replicas, all of which a sync needs."""
    return replace(
        config,
        orchestrator=replace(config.orchestrator, replicas=replicas),
        lighthouse=replace(config.lighthouse, min_replicas=replicas),
    )


def survival_config(backend: Literal["gloo", "nccl"], accelerators: int) -> RunConfig:
    """Return a run of three small replicas, which share out the accelerators."""
    return replace(
        SMALL,
        # The embeddings fill several buckets, so that the others wait inside an operation when one is killed.
        model=replace(SMALL.model, vocab_size=16_384),
        training=replace(SMALL.training, steps=_ENDLESS, local_batch_size=1),
        # On a CPU the sleep leaves cores to the replica that returns.
        debug=DebugConfig(min_step_s=0.1),
        orchestrator=OrchestratorConfig(
            replicas=SURVIVAL_REPLICAS, procs_per_replica=max(1, accelerators // SURVIVAL_REPLICAS)
        ),
        diloco=DilocoConfig(backend=backend, sync_every=3, bucket_mb=1),
        recovery=RecoveryConfig(forgive_after_s=0.01),
    )


def _on_this_machine(config: RunConfig) -> RunConfig:
    """Return the config with the embedded corpus, random weights, a sync every few steps, and no end."""
    training, diloco = config.training, config.diloco
    vocabulary = max(shape_of(config.model).vocabulary, EMBEDDED_VOCABULARY)
    computing = ("local_batch_size", "seq_len", "max_norm", "enable_cpu_offload", "dtype", "mixed_precision_param")
    return RunConfig(
        metrics=MetricsConfig(log_freq=1),
        model=replace(
            config.model, vocab_size=vocabulary, hf_assets_path="", tokenizer_path=None, unused_tensors_path=None
        ),
        optimizer=config.optimizer,
        training=TrainingConfig(
            **{key: getattr(training, key) for key in computing}, loss=training.loss, steps=_ENDLESS
        ),
        parallelism=config.parallelism,
        activation_checkpoint=config.activation_checkpoint,
        compile=config.compile,
        comm=config.comm,
        # The starting weights are always evaluated.
        validation=ValidationConfig(
            enable=config.validation.enable or config.validation.holdout > 0, dataset="stdlib", steps=1, freq=_ENDLESS
        ),
        debug=replace(config.debug, min_step_s=0.0),
        orchestrator=OrchestratorConfig(
            procs_per_replica=config.orchestrator.procs_per_replica,
            start_timeout_s=config.orchestrator.start_timeout_s,
        ),
        lighthouse=LighthouseConfig(join_timeout_ms=config.lighthouse.join_timeout_ms),
        diloco=replace(
            diloco,
            sync_every=diloco.fragments * max(2, diloco.overlap_steps + 1),
            # A run that changes to DiLoCo tries both ways.
            gradient_steps=diloco.gradient_steps and 2,
            interval="steps",
            grace_s=None,
            manager_port=0,
        ),
        peer_ckpt=replace(config.peer_ckpt, advertise_host="", tls_certificate="", tls_key="", tls_authority=""),
        recovery=replace(config.recovery, standby=False),
    )


def _smaller(config: RunConfig, accelerators: int) -> Iterator[RunConfig]:
    """Yield the config with fewer and fewer ranks. Each rank keeps about its share of the parameters."""
    shape, degrees = shape_of(config.model), config.parallelism
    sharing = config.orchestrator.procs_per_replica // degrees.data_parallel_replicate_degree
    for ranks in range(accelerators, 0, -1):
        layers = max(min(shape.layers, shape.layers * ranks // sharing), shape.dense_layers + 1)
        # No key takes layers from a wrapped model.
        layers = shape.layers if is_wrapped(config.model) else layers
        yield replace(
            config,
            model=replace(config.model, n_layers=layers),
            parallelism=replace(degrees, data_parallel_replicate_degree=1, data_parallel_shard_degree=-1),
            orchestrator=replace(config.orchestrator, procs_per_replica=ranks),
            diloco=replace(config.diloco, fragments=config.diloco.fragments if layers == shape.layers else 1),
        )


def _batch(given: RunConfig, tried: RunConfig) -> int:
    """Accumulate two passes at most. The second has the peak of memory, with the gradients of the first."""
    accumulates = given.training.global_batch_size > given.training.local_batch_size * given.data_parallel_degree
    return 2 * tried.training.local_batch_size * tried.data_parallel_degree if accumulates else -1
