"""A further engine needs only its own code, its traits and an entry in the factory. The trainer is the real one."""

from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest
import torch

from elastic_train.clock import SystemClock
from elastic_train.config import load_config
from elastic_train.config.engines import ELASTIC, ENGINES, OuterStateKind, traits_of
from elastic_train.config.keys import keys
from elastic_train.diloco.engine import OuterSync, Sync, SyncKind
from elastic_train.events import EventWriter, read_all
from elastic_train.orchestrator.resume import newest_checkpoint, resume_notes
from elastic_train.replica.checkpoint.content import copy_full_state, load_checkpoint
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import training_identity
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.engines.builder import EngineBuilder
from elastic_train.replica.engines.factory import BUILDERS
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.incarnation import TrainResult
from elastic_train.replica.steps import Steps
from elastic_train.replica.trainer import ElasticTrainer
from elastic_train.storage.line_file import LineFile
from elastic_train.tensors.shards import local
from elastic_train.tools.planning.memory import memory_of
from tests.support.checkpoints import Writer
from tests.support.event_logs import named
from tests.support.paths import CONFIGS
from tests.support.ranks import RecordedHeartbeat, make_incarnation, only_rank

TINY = CONFIGS / "llama3_tiny.toml"
FLAGS = {
    "orchestrator.replicas": "1",
    "orchestrator.procs_per_replica": "1",
    "diloco.sync_every": "1",
    "training.steps": "4",
    "training.local_batch_size": "1",
    "training.global_batch_size": "2",
    "training.max_norm": "0.001",
    "metrics.log_freq": "1",
    "checkpoint.enable": "true",
    "checkpoint.interval": "2",
    "debug.seed": "7",
}
GRADIENTS = {"diloco.averaging": "gradients"}
TRAITS = replace(ELASTIC, name="lone", outer_state=None, uses_registry=False, serves_snapshots=False)


class LoneEngine(OuterSync):
    """Commits every step of a replica without peers, and logs every second."""

    outer_step, due = 0, False

    def __init__(self, context, callbacks):
        self.outer_step = context.schedule.first
        self._callbacks = callbacks

    @property
    def next_step(self):
        return self.outer_step + 1

    def step_ended(self, trained):
        self.due = True

    def sync(self):
        self.outer_step, self.due = self.outer_step + 1, False
        return Sync(
            kind=SyncKind.COMMITTED,
            outer_step=self.outer_step,
            participants=(0,),
            progress=self._callbacks.data_progress(),
            is_logged=self.outer_step % 2 == 0,
        )

    def anchor_hash(self, gather):
        return "00ff"

    def do_nothing(self, *arguments):
        pass

    open_membership = enter = settled = join = leave_out = anchor = momentum = write_anchor = close = do_nothing


class LoneBuilder(EngineBuilder):
    def build(self, context, state, callbacks, **unused):
        return LoneEngine(context, callbacks)


@pytest.fixture
def new_config(monkeypatch):
    """Adds the engine, and makes configs that choose it."""
    monkeypatch.setitem(ENGINES, TRAITS.name, TRAITS)
    monkeypatch.setitem(BUILDERS, TRAITS, LoneBuilder)

    def load(flags):
        config = load_config(TINY, FLAGS | flags, {}).config
        # The key's type lists the names, and was fixed at import.
        object.__setattr__(config.diloco, "engine", TRAITS.name)
        return config

    return load


@contextmanager
def open_trainer(config, run_dir, resume=None):
    with only_rank():
        trainer = ElasticTrainer(
            make_incarnation(config=config, run_dir=run_dir, resume=resume),
            events=EventWriter(run_dir / "events.jsonl", SystemClock(), replica=0),
            metrics=LineFile(run_dir / "metrics.jsonl"),
            heartbeat=RecordedHeartbeat(),
            faults=FaultPlan((), replica=0, rank=0, announce=None, supervisor_pid=0),
            drain_request=DrainRequest(),
        )
        with closing(trainer):
            yield trainer


def train(config, run_dir, resume=None):
    """Return each step's gradient norm before clipping."""
    with open_trainer(config, run_dir, resume) as trainer:
        assert trainer.train_all(Steps(trainer.loop.run())) is TrainResult.FINISHED
    return [step["grad_norm"] for step in read_all(run_dir / "metrics.jsonl")]


def checkpoint_for(config, run_dir, step=2):
    checkpoint, _ = newest_checkpoint(config, run_dir, [run_dir / "checkpoint" / f"step-{step}"])
    return checkpoint


def test_every_engine_of_the_config_has_traits_and_a_builder():
    choices = product(ENGINES, ("updates", "gradients"), (None, 5))
    assert BUILDERS.keys() == {traits_of(*choice) for choice in choices}
    assert keys()["diloco.engine"].wanted.split('"')[1::2] == list(ENGINES)


def test_new_engine_trains_logs_and_resumes_exactly(new_config, tmp_path):
    config, first = new_config({}), tmp_path / "first"

    norms = train(config, first)

    assert [commit["outer_step"] for commit in named(first, "sync_committed")] == [2, 4]
    assert train(config, tmp_path / "second", checkpoint_for(config, first)) == norms[2:]


def test_an_engine_cannot_resume_with_an_outer_state_that_checkpoints_omit():
    with pytest.raises(ValueError, match="checkpoints do not store"):
        replace(ELASTIC, outer_state=OuterStateKind.LIKE_PARAMETERS)


def write_checkpoint(trainer, config, engine, run_dir):
    info = CheckpointInfo(step=2, outer_step=1, state_hash="", full=True, origin=training_identity(config))
    writer = Writer(run_dir / "checkpoint")
    writer.start(copy_full_state(trainer.state, engine, config.diloco), info)
    writer.wait()


@pytest.mark.parametrize("phases", [{}, {"diloco.gradient_steps": "3"}], ids=["only gradients", "before the change"])
def test_diloco_resumes_averaged_gradients_with_another_interval_and_no_momentum(
    new_config, tmp_path, monkeypatch, phases
):
    gradients = load_config(TINY, FLAGS | GRADIENTS | phases, {}).config
    elastic = load_config(TINY, FLAGS | {"diloco.sync_every": "2"}, {}).config
    with open_trainer(new_config({}), tmp_path) as trainer:
        write_checkpoint(trainer, gradients, SimpleNamespace(momentum=dict), tmp_path)
        # New memory is often zero by chance.
        monkeypatch.setattr(torch, "empty_like", torch.ones_like)
        checkpoint = checkpoint_for(elastic, tmp_path)

        outer = load_checkpoint(checkpoint, trainer.state, elastic.diloco)

        assert (trainer.step, outer.anchor) == (2, {})
        assert {bool(local(tensor).any()) for tensor in outer.momentum.values()} == {False}
        assert "an outer momentum of 0" in " ".join(resume_notes(elastic, tmp_path, checkpoint, ()))


@pytest.mark.parametrize("phases", [{}, {"diloco.gradient_steps": "3"}], ids=["only gradients", "before the change"])
def test_averaged_gradients_resume_from_the_anchor_of_a_diloco_checkpoint(new_config, tmp_path, phases):
    gradients = load_config(TINY, FLAGS | GRADIENTS | phases, {}).config
    elastic = load_config(TINY, FLAGS | {"diloco.sync_every": "2", "diloco.overlap_steps": "1"}, {}).config
    with open_trainer(new_config({}), tmp_path) as trainer:
        parameters = [local(parameter.detach()) for parameter in trainer.model_parts[0].parameters()]
        outer_state = {"0": torch.full((sum(map(torch.numel, parameters)),), 0.5)}
        engine = SimpleNamespace(anchor=lambda: outer_state, momentum=lambda: outer_state)
        write_checkpoint(trainer, elastic, engine, tmp_path)

        load_checkpoint(checkpoint_for(gradients, tmp_path), trainer.state, gradients.diloco, averages_gradients=True)

        assert all((parameter == 0.5).all() for parameter in parameters)


def test_memory_estimate_follows_the_traits_of_a_new_engine(new_config):
    elastic, without_outer_state = memory_of(load_config(TINY, FLAGS, {}).config), memory_of(new_config({}))

    assert (without_outer_state.spare, len(elastic.host) - len(without_outer_state.host)) == (0, 3)
