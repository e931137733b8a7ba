"""A further engine needs only its own code, its traits and an entry in the factory. The trainer is the real one."""

from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from elastic_train.clock import SystemClock
from elastic_train.config import load_config
from elastic_train.config.engines import ELASTIC, ENGINES, OuterStateKind
from elastic_train.config.keys import keys
from elastic_train.diloco.engine import OuterSync, Sync, SyncKind
from elastic_train.events import EventWriter, read_all
from elastic_train.orchestrator.resume import newest_checkpoint
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.checkpoint.content import copy_full_state, load_checkpoint
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import training_identity
from elastic_train.replica.data_gate import DataGate
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.engines.builder import EngineBuilder
from elastic_train.replica.engines.factory import BUILDERS
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.incarnation import TrainResult
from elastic_train.replica.trainer import ElasticTrainer
from elastic_train.storage.line_file import LineFile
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
TWO_REPLICAS = {"orchestrator.replicas": "2"}
PASSES = 2
TRAITS = replace(ELASTIC, name="survivor", outer_state=None, uses_registry=False, serves_snapshots=False)


class SurvivorEngine(OuterSync):
    """Averages gradients as the only living replica, which trains the batches of the others too."""

    outer_step, due, has_committed_step = 0, False, True

    def __init__(self, context, state, callbacks):
        self.outer_step = context.schedule.first
        self._state, self._callbacks, self._sync_events = state, callbacks, context.sync_events
        self._dead_slots = range(1, context.config.orchestrator.replicas)

    @property
    def next_step(self):
        return self.outer_step + 1

    def on_gradients_ready(self, label_count):
        # A real engine would wait for its quorum here.
        self._callbacks.check_drain()
        self._progress, all_labels = self._callbacks.data_progress(), label_count.clone()
        for slot in self._dead_slots:
            with closing(self._state.dataloader.open_stand_in(slot)) as loader:
                for _ in range(PASSES):
                    self._callbacks.add_gradients(iter(loader), label_count)
                self._progress += loader.positions().delta(loader.committed)
                all_labels += loader.labels
        for parameter in self._state.model_parts[0].parameters():
            local(parameter.grad).mul_(label_count / all_labels)

    def step_ended(self, trained):
        self.due = True

    def sync(self):
        self.outer_step, self.due = self.outer_step + 1, False
        self._last_sync = Sync(
            kind=SyncKind.COMMITTED,
            outer_step=self.outer_step,
            participants=(0,),
            progress=self._progress,
            is_logged=self.outer_step % 2 == 0,
        )
        return self._last_sync

    def settled(self):
        self._committed_counters = self._state.export_counters()

    enter = settled

    def rewind(self):
        self._state.load_counters(self._committed_counters)

    def leave(self):
        if not self._last_sync.is_logged:
            self._sync_events.on_committed(self._last_sync, step=self.outer_step, anchor_hash="00ff")

    def anchor_hash(self, gather):
        return "00ff"

    def do_nothing(self, *arguments):
        pass

    open_membership = join = leave_out = anchor = momentum = write_anchor = close = do_nothing


class SurvivorBuilder(EngineBuilder):
    def build(self, context, state, callbacks, **unused):
        return SurvivorEngine(context, state, callbacks)


@pytest.fixture
def new_config(monkeypatch):
    """Adds the engine, and makes configs that choose it."""
    monkeypatch.setitem(ENGINES, TRAITS.name, TRAITS)
    monkeypatch.setitem(BUILDERS, TRAITS, SurvivorBuilder)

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
        assert trainer.run() is TrainResult.FINISHED
    return [step["grad_norm"] for step in read_all(run_dir / "metrics.jsonl")]


def checkpoint_for(config, run_dir, step=2):
    checkpoint, _ = newest_checkpoint(config, run_dir, [run_dir / "checkpoint" / f"step-{step}"])
    return checkpoint


def test_every_engine_of_the_config_has_traits_and_a_builder():
    assert BUILDERS.keys() == set(ENGINES.values())
    assert keys()["diloco.engine"].wanted.split('"')[1::2] == list(ENGINES)


def test_new_engine_takes_over_a_peers_batches_and_resumes_exactly(new_config, tmp_path):
    config, first, whole = new_config(TWO_REPLICAS), tmp_path / "first", tmp_path / "whole"

    norms = train(config, first)

    assert norms == pytest.approx(train(new_config({"training.global_batch_size": "4"}), whole), rel=1e-4)
    assert [step["tokens"] / config.training.seq_len for step in read_all(first / "metrics.jsonl")] == [4, 8, 12, 16]
    assert [commit["outer_step"] for commit in named(first, "sync_committed")] == [2, 4]
    assert train(config, tmp_path / "second", checkpoint_for(config, first)) == norms[2:]


@pytest.mark.parametrize(("hook", "step"), [("step_ended", 1), ("on_gradients_ready", 2)])
def test_a_new_engine_resumes_exactly_after_a_drain_without_time(new_config, tmp_path, hook, step):
    config, drained = new_config(TWO_REPLICAS | {"checkpoint.enable": "false"}), tmp_path / "drained"
    norms = train(config, tmp_path / "whole")
    with open_trainer(config, drained) as trainer:
        method = getattr(trainer.engine, hook)

        def drain_and_call(*arguments):
            if trainer.step == step:
                trainer.drain_request.request(0.0)
            method(*arguments)

        setattr(trainer.engine, hook, drain_and_call)
        assert trainer.run() is TrainResult.LEFT
        trainer.save(full=True)

    assert [commit["outer_step"] for commit in named(drained, "sync_committed")] == [1]
    assert train(config, tmp_path / "resumed", checkpoint_for(config, drained, step=1)) == norms[1:]


def test_a_peers_batches_pass_the_data_gate_too(new_config, tmp_path, monkeypatch):
    gates = []

    def count(gate, batches):
        for batch in batches:
            gates.append(gate)
            yield batch

    monkeypatch.setattr(DataGate, "batches", count)

    steps = len(train(new_config(TWO_REPLICAS), tmp_path))

    assert (len(gates), len(set(gates))) == (steps * 2 * PASSES, 1)


def test_an_engine_cannot_resume_with_an_outer_state_that_checkpoints_omit():
    with pytest.raises(ValueError, match="checkpoints do not store"):
        replace(ELASTIC, outer_state=OuterStateKind.LIKE_PARAMETERS)


def test_diloco_resumes_a_new_engines_checkpoint_with_another_interval_and_no_momentum(
    new_config, tmp_path, monkeypatch
):
    # New memory is often zero by chance.
    monkeypatch.setattr(torch, "empty_like", torch.ones_like)
    elastic = load_config(TINY, FLAGS | {"diloco.sync_every": "2"}, {}).config
    with open_trainer(new_config({}), tmp_path) as trainer:
        trainer.run()
        trainer.finish_write()

        outer = load_checkpoint(checkpoint_for(elastic, tmp_path), trainer.state, elastic.diloco)

        assert (trainer.step, outer.anchor) == (2, None)
        assert {bool(local(tensor).any()) for tensor in outer.momentum.values()} == {False}


def test_new_engine_resumes_from_the_anchor_of_a_diloco_checkpoint(new_config, tmp_path):
    config = new_config({})
    elastic = load_config(TINY, FLAGS | {"diloco.sync_every": "2", "diloco.overlap_steps": "1"}, {}).config
    with open_trainer(config, tmp_path) as trainer:
        parameters = [local(parameter.detach()) for parameter in trainer.model_parts[0].parameters()]
        outer_state = {"0": torch.full((sum(map(torch.numel, parameters)),), 0.5)}
        engine = SimpleNamespace(anchor=lambda: outer_state, momentum=lambda: outer_state)
        info = CheckpointInfo(step=2, outer_step=1, state_hash="", full=True, origin=training_identity(elastic))
        writer = Writer(tmp_path / "checkpoint")
        writer.start(copy_full_state(trainer.state, engine, elastic.diloco), info)
        writer.wait()

        load_checkpoint(checkpoint_for(config, tmp_path), trainer.state, config.diloco)

        assert all((parameter == 0.5).all() for parameter in parameters)


def test_memory_estimate_follows_the_traits_of_a_new_engine(new_config):
    elastic, without_outer_state = memory_of(load_config(TINY, FLAGS, {}).config), memory_of(new_config({}))

    assert (without_outer_state.spare, len(elastic.host) - len(without_outer_state.host)) == (0, 3)
