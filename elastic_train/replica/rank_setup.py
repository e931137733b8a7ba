"""What surrounds torchtitan's build of a rank: the environment before it, and the checks and notes after it."""

from __future__ import annotations

import os

from elastic_train import titan_fixes
from elastic_train.config import ConfigError
from elastic_train.process_setup import raise_open_file_limit
from elastic_train.replica.checkpoint.writer import warn_of_little_room
from elastic_train.replica.compilation.cache import compiles
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.training_state import RankTrainer

_ON_CPU = (
    "on a CPU the model trains in float32 and attends across the borders of packed documents: "
    "there is no fast bfloat16 and no attention kernel with a document mask"
)
_COMPILES = "the ranks compile in their first step and their first evaluation, which can take minutes without a cache"
_AUTO_IS_GLOO = (
    'diloco.backend = "auto" means gloo between replicas, through host memory, on accelerators too: '
    'set it to "nccl" for NCCL or RCCL'
)


def set_environment(incarnation: Incarnation) -> None:
    """Set the variables that torchtitan and NCCL read, unless the user has, and the limit of open files."""
    # Each group, also a prepared one, has connections to every peer. A planner's stores have one from every rank.
    raise_open_file_limit()
    config = incarnation.config
    if config.diloco.backend == "nccl":
        # NCCL would connect replicas of one host by shared memory, which a death leaves broken.
        os.environ.setdefault("NCCL_HOSTID", f"{incarnation.host}-replica-{incarnation.slot}")
    # torchtitan warns unless the rank with the pipeline's loss keeps its log. All ranks keep theirs.
    os.environ.setdefault("LOG_RANK", ",".join(map(str, range(config.orchestrator.procs_per_replica))))


def check_vocabulary(trainer: RankTrainer) -> None:
    """Raise ``ConfigError`` if the tokenizer has more tokens than the model."""
    tokens, room = trainer.tokenizer.get_vocab_size(), trainer.model_config.vocab_size
    if tokens > room:
        raise ConfigError(
            f"the tokenizer has {tokens} tokens, the model {trainer.run_config.model.flavor} room for "
            f"{room}: raise model.vocab_size, or set model.hf_assets_path to one that fits"
        )


def note_start(trainer: RankTrainer) -> None:
    """Log, once in a run, what the user should know of its device and its disk. All ranks must call this."""
    if (trainer.incarnation.slot, trainer.incarnation.number) != (0, 0):
        return
    if titan_fixes.DEVICE.kind == "cpu":
        trainer.sync_events.note(_ON_CPU)
    elif trainer.run_config.diloco.backend == "auto":
        trainer.sync_events.note(_AUTO_IS_GLOO)
    if compiles(trainer.run_config):
        trainer.sync_events.note(_COMPILES)
    warn_of_little_room(trainer)
