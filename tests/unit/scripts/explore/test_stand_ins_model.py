"""The simulator's model, against torch's SGD and the real content of a checkpoint."""

from types import SimpleNamespace

import torch

from elastic_train.config import DilocoConfig
from elastic_train.data.position import ShardPosition
from elastic_train.replica.checkpoint import content
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.training_state import moments
from scripts.explore.stand_ins import model
from tests.support.checkpointed_replicas import RecordedWriter, make_replica
from tests.support.ranks import make_rank_context
from tests.support.stages import on_both_stages


def simulated_state():
    return model.Trainer(make_rank_context(), model.Batches(), lambda: 0.0, lambda: None).state


def parameters_of(state):
    return list(state.model_parts[0].parameters())


def step(state, seed):
    generator = torch.Generator().manual_seed(seed)
    for parameter in parameters_of(state):
        parameter.grad = torch.randn(parameter.shape, generator=generator)
    state.optimizers.step()
    if state.lr_schedulers is not None:
        state.lr_schedulers.step()
    state.counters.step += 1


@on_both_stages
def test_the_optimizer_is_sgd_with_momentum_and_calls_its_hooks_first(stage):
    stage.be_only_rank()
    if stage.is_real:
        row = torch.nn.Parameter(torch.zeros(model.ROW))
        optimizer = torch.optim.SGD([row], lr=1.0, momentum=model.MOMENTUM)
    else:
        state = simulated_state()
        (row,), optimizer = parameters_of(state), state.optimizers
    before, after = [], []
    optimizer.register_step_pre_hook(lambda *_: before.append(row[0].item()))
    for gradient in (1.0, None, 2.0, 0.0):
        row.grad = None if gradient is None else torch.full_like(row, gradient)
        optimizer.step()
        after += row.unique().tolist()
    assert after == [-1.0, -1.0, -3.5, -4.75]
    assert before == [0.0, *after[:-1]]


@on_both_stages
def test_training_from_a_checkpoint_equals_uninterrupted_training(stage, tmp_path):
    stage.be_only_rank()
    saved, loaded = (make_replica(seed) if stage.is_real else simulated_state() for seed in range(2))
    for seed in range(3):
        step(saved, seed)
    saved.dataloader.commit(saved.dataloader.committed.replace({0: ShardPosition(document=3, samples=3)}))
    anchor = torch.cat([parameter.detach().view(-1) for parameter in parameters_of(saved)])
    momentum = torch.arange(float(len(anchor)))
    engine = SimpleNamespace(anchor=lambda: {"0": anchor}, momentum=lambda: {"0": momentum})
    recorded = RecordedWriter(stage.path(tmp_path))
    info = CheckpointInfo(step=3, outer_step=3, state_hash="00ff", full=True, origin={})
    recorded.writer.start(content.copy_full_state(saved, engine, DilocoConfig(), None), info)
    # What is written is a copy.
    step(saved, 3)
    recorded.writer.wait()

    outer = content.load_checkpoint(recorded.saved[0], loaded, DilocoConfig())
    step(loaded, 3)

    assert not outer.anchor
    assert torch.equal(torch.cat([part.reshape(-1) for part in outer.momentum.values()]), momentum)
    torch.testing.assert_close(parameters_of(loaded), parameters_of(saved), rtol=0, atol=0)
    torch.testing.assert_close(moments(loaded.optimizers), moments(saved.optimizers), rtol=0, atol=0)
    assert loaded.export_counters() == saved.export_counters()
