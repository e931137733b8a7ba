"""A further engine needs only its own code, its traits and an entry in the factory. The trainer is the real one."""

import json
from dataclasses import replace

import pytest
import torch

from elastic_train.clock import SystemClock
from elastic_train.config import DilocoConfig, load_config
from elastic_train.config.engines import ELASTIC, ENGINES
from elastic_train.config.keys import keys
from elastic_train.diloco.engine import OuterSync, Sync, SyncKind
from elastic_train.events import EventWriter
from elastic_train.orchestrator.resume import newest_checkpoint
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.engines.builder import EngineBuilder
from elastic_train.replica.engines.factory import BUILDERS
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.incarnation import TrainResult
from elastic_train.replica.trainer import ElasticTrainer
from elastic_train.storage.line_file import LineFile
from elastic_train.tools.planning.memory import memory_of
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


class HalvingEngine(OuterSync):
    """Averages each step's gradients with zeros, and has no outer state."""

    outer_step, due = 0, False

    def __init__(self, context, state, callbacks):
        self.outer_step = context.schedule.first
        self.norms = []
        self._model, self._callbacks = state.model_parts[0], callbacks

    @property
    def next_step(self):
        return self.outer_step + 1

    def on_gradients_ready(self):
        gradients = [local(parameter.grad).div_(2) for parameter in self._model.parameters()]
        self.norms.append(float(torch.nn.utils.get_total_norm(gradients)))

    def step_ended(self, trained):
        self.due = True

    def sync(self):
        self.outer_step, self.due = self.outer_step + 1, False
        progress = self._callbacks.data_progress()
        return Sync(kind=SyncKind.COMMITTED, outer_step=self.outer_step, participants=(0,), progress=progress)

    def anchor_hash(self, gather):
        return "00ff"

    def do_nothing(self, *arguments):
        pass

    open_membership = enter = join = leave_out = settled = anchor = momentum = write_anchor = close = do_nothing


class HalvingBuilder(EngineBuilder):
    def build(self, context, state, callbacks, **unused):
        return HalvingEngine(context, state, callbacks)


@pytest.fixture
def config(monkeypatch):
    traits = replace(ELASTIC, name="halving", outer_state=None, uses_registry=False, serves_snapshots=False)
    monkeypatch.setattr(DilocoConfig, "traits", traits)
    monkeypatch.setitem(BUILDERS, traits, HalvingBuilder)
    return load_config(TINY, FLAGS, {}).config


def train(config, run_dir, resume=None):
    with only_rank():
        trainer = ElasticTrainer(
            make_incarnation(config=config, run_dir=run_dir, resume=resume),
            events=EventWriter(run_dir / "events.jsonl", SystemClock(), replica=0),
            metrics=LineFile(run_dir / "metrics.jsonl"),
            heartbeat=RecordedHeartbeat(),
            faults=FaultPlan((), replica=0, rank=0, announce=None, supervisor_pid=0),
            drain_request=DrainRequest(),
        )
        try:
            assert trainer.run() is TrainResult.FINISHED
        finally:
            trainer.close()
    return trainer.engine, [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]


def test_every_engine_of_the_config_has_traits_and_a_builder():
    assert BUILDERS.keys() == set(ENGINES.values())
    assert keys()["diloco.engine"].wanted.split('"')[1::2] == list(ENGINES)


def test_new_engine_changes_gradients_before_clipping_and_resumes_exactly(config, tmp_path):
    engine, steps = train(config, tmp_path / "first")
    assert len(steps) == 4
    assert [step["grad_norm"] for step in steps] == pytest.approx(engine.norms, rel=1e-4)

    checkpoint, _ = newest_checkpoint(config, tmp_path / "first", [tmp_path / "first" / "checkpoint" / "step-2"])
    resumed, _ = train(config, tmp_path / "second", checkpoint)
    assert resumed.norms == engine.norms[2:]


def test_memory_estimate_follows_the_traits_of_a_new_engine(config, monkeypatch):
    without_outer_state = memory_of(config)
    monkeypatch.setattr(DilocoConfig, "traits", ELASTIC)

    assert (without_outer_state.spare, len(memory_of(config).host) - len(without_outer_state.host)) == (0, 3)
