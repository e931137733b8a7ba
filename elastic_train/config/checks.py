"""Checks between the keys of a config. A failed check stops the run before it starts.

The range of a single key is part of its type in the schema.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from operator import attrgetter
from urllib.parse import urlsplit

from elastic_train.config.derived import MAX_DONORS
from elastic_train.config.engines import engines_text
from elastic_train.config.errors import ConfigError
from elastic_train.config.fault_spec import FaultSpec, check_kind
from elastic_train.config.key_conditions import misplaced, unsupported
from elastic_train.config.keys import Problem, setting_text, value_of, value_text
from elastic_train.config.mixture import source_problems
from elastic_train.config.model.checks import size_problems, unbuildable, unsupported_layout
from elastic_train.config.model.schema import SCRIPTED, TRANSFORMERS, is_wrapped, shape_of
from elastic_train.config.parallelism import compiles_model, model_text, parallelism_problems
from elastic_train.config.quantization import is_emulated, quantization_problems
from elastic_train.config.scheduler.checks import scheduler_problems
from elastic_train.config.schema import RunConfig
from elastic_train.config.timeouts import timeout_problems
from elastic_train.config.validation_checks import validation_problems
from elastic_train.config.webhook import webhook_problems
from elastic_train.event_types import REPLICA_LIMIT

_ENDS_THE_CONTROLLER = (
    "would end this machine, the controller with it: it takes a scheduler.kind that gives other hosts"
)

# Upper limits, far above the useful values and below the harmful ones.
_AT_MOST: tuple[tuple[str, int], ...] = (
    ("peer_ckpt.donors", MAX_DONORS),
    ("peer_ckpt.streams", 16),
    ("peer_ckpt.snapshots", 2),
)

COMMAND_KEYS = ("alerts.command", "recovery.health_check")


def check(config: RunConfig) -> list[Problem]:
    """Return all problems of a config whose values have the right types."""
    return unbuildable(config) or [
        *unsupported(config),
        *misplaced(config),
        *_script(config),
        *size_problems(config),
        *timeout_problems(config),
        *_outer_sync(config),
        *_peer_ckpt(config),
        *_replicas(config),
        *scheduler_problems(config),
        *(list(parallelism_problems(config)) or _layout(config)),
        *_training(config),
        *_kernel_problems(config),
        *quantization_problems(config),
        *source_problems(config),
        *validation_problems(config),
        *_first_weights(config),
        *_faults(config),
        *webhook_problems(config),
        *_commands(config),
    ]


def _script(config: RunConfig) -> Iterator[Problem]:
    if not config.job.script:
        if config.model.name == SCRIPTED:
            yield Problem(("model.name",), f'model.name = "{SCRIPTED}" needs job.script: use `elastic-train launch`')
    elif not config.diloco.traits.uses_registry:
        engines = engines_text(lambda traits: traits.uses_registry)
        text = f"{setting_text(config, 'diloco.engine')} cannot train a script: set it to {engines}"
        yield Problem(("diloco.engine",), text)


def _commands(config: RunConfig) -> Iterator[Problem]:
    for key in COMMAND_KEYS:
        if (words := attrgetter(key)(config)) and not words[0].strip():
            yield Problem((key,), f"{key} begins with an empty word: name a program first, or write []")


def _layout(config: RunConfig) -> Iterator[Problem]:
    if reason := unsupported_layout(config):
        yield Problem(("orchestrator.procs_per_replica", "model.name"), reason)


def _outer_sync(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    diloco = config.diloco
    layers = shape_of(config.model).layers
    # Only building a wrapped model shows its layers.
    if diloco.fragments > layers and (config.model.n_layers or not is_wrapped(config.model)):
        yield Problem(
            ("diloco.fragments", "model.flavor"),
            f"{setting('diloco.fragments')} is more than {layers} layers of {model_text(config)}",
        )
    for step, every in diloco.intervals:
        key = "diloco.sync_every_from_step" if step else "diloco.sync_every"
        name = f"{key}.{step}" if step else key
        if every % diloco.fragments:
            yield Problem(
                (key, "diloco.fragments"),
                f"{name} = {every} is not divisible by {setting('diloco.fragments')}: every fragment "
                "syncs once per interval, at equal distances",
            )
        elif diloco.overlap_steps >= every // diloco.fragments:
            yield Problem(
                ("diloco.overlap_steps", key, "diloco.fragments"),
                f"{setting('diloco.overlap_steps')} must be below {name} / diloco.fragments = "
                f"{every // diloco.fragments}: one sync must end before the next begins",
            )
    if diloco.outer_nesterov and not diloco.outer_momentum:
        yield Problem(
            ("diloco.outer_nesterov", "diloco.outer_momentum"),
            "diloco.outer_nesterov = true has no meaning with diloco.outer_momentum = 0.0",
        )
    for fixed in diloco.traits.fixed_keys:
        if value_of(config, fixed.key) != fixed.value:
            yield Problem(
                (fixed.key, "diloco.engine"),
                f"{setting(fixed.key)} is not supported by {setting('diloco.engine')}, which {fixed.reason}: "
                f"set it to {value_text(fixed.value)}",
            )


def _peer_ckpt(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    for key, most in _AT_MOST:
        if value_of(config, key) > most:
            yield Problem((key,), f"{setting(key)} is too large: set it to {most} at most")
    if not config.diloco.traits.heals_in_quorum and config.peer_ckpt.transport == "http":
        engines = engines_text(lambda traits: traits.heals_in_quorum)
        yield Problem(
            ("peer_ckpt.transport", "diloco.engine"),
            f"{setting('peer_ckpt.transport')} is torchft's transport, which takes diloco.engine = {engines}: "
            'set peer_ckpt.transport = "tcp"',
        )
    if config.peer_ckpt.transport == "process_group" and config.peer_ckpt.tls_certificate:
        yield Problem(
            ("peer_ckpt.transport", "peer_ckpt.tls_certificate"),
            f"{setting('peer_ckpt.transport')} sends states by a collective library, which does not encrypt, but "
            f'{setting("peer_ckpt.tls_certificate")}: set peer_ckpt.transport = "tcp", or leave out peer_ckpt.tls_*',
        )
    files = ("peer_ckpt.tls_certificate", "peer_ckpt.tls_key", "peer_ckpt.tls_authority")
    missing = [key for key in files if not value_of(config, key)]
    if 0 < len(missing) < len(files):
        yield Problem(files, f"TLS between peers needs all of {', '.join(files)}: set {', '.join(missing)}")


def _replicas(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    replicas = config.orchestrator.replicas
    for key in ("orchestrator.replicas", "orchestrator.max_replicas"):
        if (value_of(config, key) or 0) > REPLICA_LIMIT:
            yield Problem((key,), f"{setting(key)} is above the limit of {REPLICA_LIMIT}")
    if replicas > (config.orchestrator.max_replicas or replicas):
        yield Problem(
            ("orchestrator.max_replicas", "orchestrator.replicas"),
            f"{setting('orchestrator.max_replicas')} is less than {setting('orchestrator.replicas')}",
        )
    if config.lighthouse.min_replicas > replicas:
        yield Problem(
            ("lighthouse.min_replicas", "orchestrator.replicas"),
            f"{setting('lighthouse.min_replicas')} is more than {setting('orchestrator.replicas')}",
        )
    if config.diloco.fixed_manager_port and replicas > 1 and config.replicas_per_host > 1:
        yield Problem(
            ("diloco.manager_port", "orchestrator.replicas"),
            f"{setting('diloco.manager_port')} can serve only one replica on a machine, but "
            f"{setting('orchestrator.replicas')}; leave it at 0",
        )
    if config.lighthouse.address and not _is_address(config.lighthouse.address):
        yield Problem(
            ("lighthouse.address",),
            f"{setting('lighthouse.address')} is not an address: write http://host:port",
        )


def _training(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    training = config.training
    batch = training.local_batch_size * config.data_parallel_degree
    if training.global_batch_size != -1 and (training.global_batch_size < 1 or training.global_batch_size % batch):
        yield Problem(
            ("training.global_batch_size", "training.local_batch_size"),
            f"{setting('training.global_batch_size')} must be -1 or a multiple of "
            f"{setting('training.local_batch_size')} times {config.data_parallel_degree} data-parallel ranks",
        )
    option = config.activation_checkpoint.selective_ac_option
    if option != "op" and not re.fullmatch(r"0*[1-9][0-9]*", option):
        yield Problem(
            ("activation_checkpoint.selective_ac_option",),
            f'{setting("activation_checkpoint.selective_ac_option")} must be "op" or a number in quotes',
        )
    if config.activation_checkpoint.mode == "memory_budget" and not compiles_model(config):
        yield Problem(
            ("activation_checkpoint.mode", "compile.enable", "compile.components"),
            'activation_checkpoint.mode = "memory_budget" needs compile.enable = true and "model" in '
            "compile.components",
        )
    profiling = config.profiling
    if profiling.enable_profiling and profiling.profile_freq < profiling.profiler_warmup + profiling.profiler_active:
        yield Problem(
            ("profiling.profile_freq", "profiling.profiler_warmup", "profiling.profiler_active"),
            f"{setting('profiling.profile_freq')} must be at least {setting('profiling.profiler_warmup')} "
            f"plus {setting('profiling.profiler_active')}",
        )


def _kernel_problems(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    degrees = config.parallelism
    if config.model.attn_backend == "varlen" and degrees.context_parallel_degree > 1:
        keys = ("model.attn_backend", "parallelism.context_parallel_degree")
        yield Problem(keys, f'{setting(keys[0])} cannot share a sequence, as {setting(keys[1])} asks: use "flex"')
    is_minimal = degrees.expert_parallel_comm_backend == "minimal_async_ep" and degrees.expert_parallel_degree > 1
    if is_minimal and config.activation_checkpoint.mode != "full":
        keys = ("parallelism.expert_parallel_comm_backend", "activation_checkpoint.mode")
        yield Problem(keys, f'{setting(keys[0])} needs activation_checkpoint.mode = "full"')
    if is_emulated(config) and compiles_model(config):
        keys = ("quantize.linear.float8.emulate", "compile.enable")
        yield Problem(keys, f"{setting(keys[0])} does not work in a compiled model: set compile.enable = false")


def _first_weights(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    checkpoint = config.checkpoint
    if checkpoint.initial_load_path and not checkpoint.initial_load_model_only:
        yield Problem(
            ("checkpoint.initial_load_model_only", "checkpoint.initial_load_path"),
            f"{setting('checkpoint.initial_load_model_only')} is not supported: leave both keys out, and go "
            "on from all of a run's state with --resume and that folder",
        )
    if checkpoint.initial_load_in_hf and is_wrapped(config.model) and config.model.name != TRANSFORMERS:
        yield Problem(
            ("checkpoint.initial_load_in_hf", "model.name"),
            f"{setting('checkpoint.initial_load_in_hf')} is not supported with {setting('model.name')}: let that "
            "function load the weights",
        )
    elif checkpoint.initial_load_in_hf and not (checkpoint.initial_load_path or config.model.hf_assets_path):
        yield Problem(
            ("checkpoint.initial_load_in_hf", "checkpoint.initial_load_path", "model.hf_assets_path"),
            f"{setting('checkpoint.initial_load_in_hf')}, but the weights have no path: set "
            "checkpoint.initial_load_path",
        )


def _faults(config: RunConfig) -> Iterator[Problem]:
    setting = partial(setting_text, config)
    faults = config.faults
    for text in faults.at:
        try:
            fault = FaultSpec.parse(text)
        except ConfigError as error:
            yield Problem(("faults.at",), f"faults.at: {error}")
            continue
        # A config that names the limit of `scale` may mean a replica that is added later.
        replicas_key = "orchestrator.max_replicas" if config.orchestrator.max_replicas else "orchestrator.replicas"
        for target, number, key in (
            ("replica", fault.replica, replicas_key),
            ("rank", fault.rank, "orchestrator.procs_per_replica"),
        ):
            if number >= value_of(config, key):
                yield Problem(
                    ("faults.at", key),
                    f'faults.at: "{text}" targets {target} {number}, but {setting(key)}; they count from 0',
                )
        if fault.kind == "host" and config.scheduler.kind == "local":
            yield Problem(("faults.at", "scheduler.kind"), f'faults.at: "{text}" {_ENDS_THE_CONTROLLER}')
    for kind in faults.kinds:
        try:
            check_kind(kind)
        except ConfigError as error:
            yield Problem(("faults.kinds",), f"faults.kinds: {error}")
        if kind == "host" and config.scheduler.kind == "local":
            yield Problem(("faults.kinds", "scheduler.kind"), f'faults.kinds: "host" {_ENDS_THE_CONTROLLER}')
    if faults.every_s and not faults.kinds:
        yield Problem(
            ("faults.kinds", "faults.every_s"),
            f"{setting('faults.every_s')} needs at least one kind in faults.kinds",
        )


def late_fault_notes(config: RunConfig) -> Iterator[str]:
    """Yield a note for each fault of a checked config that the run is too short for."""
    # A script may have further stages.
    for text in () if config.job.script else config.faults.at:
        if FaultSpec.parse(text).step > config.training.steps:
            steps = setting_text(config, "training.steps")
            yield f'faults.at: "{text}" comes after the end of the run, and will not happen: {steps}'


def no_room_notes(config: RunConfig, replicas: int) -> Iterator[str]:
    """Yield a note if a run of that many replicas cannot train on without one of them."""
    if 1 < replicas == config.lighthouse.min_replicas:
        yield (
            f"{setting_text(config, 'lighthouse.min_replicas')} leaves no room for a failure: all {replicas} replicas "
            "wait while one is down. With a lower value the others train on"
        )


def _is_address(address: str) -> bool:
    try:
        parts = urlsplit(address)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port is not None
    except ValueError:
        return False
