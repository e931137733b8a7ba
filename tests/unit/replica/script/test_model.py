import copy

import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from elastic_train.replica.script.model import SharedModel
from tests.support.replica_groups import group_of_one


def make_model():
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
    model[2].weight = model[0].weight
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    model.register_buffer("cache", torch.zeros(2), persistent=False)
    return model


def test_wrappers_do_not_change_the_names_in_a_checkpoint():
    plain, wrapped = SharedModel(make_model()), make_model()
    wrapped[2] = checkpoint_wrapper(wrapped[2])
    with group_of_one():
        shared = SharedModel(torch.compile(nn.parallel.DistributedDataParallel(wrapped)))

    assert list(shared.state_dict()) == list(plain.state_dict())
    assert {*shared.parameters()} == {*wrapped.parameters()}
    assert [name for name, _ in shared.named_buffers()] == ["module.1.running_mean", "module.1.running_var"]
    assert list(shared.own_buffers) == ["mask", "1.num_batches_tracked"]


def test_a_step_moves_a_batch_norm_by_the_mean_of_its_passes():
    model, batches = make_model(), torch.randn(3, 8, 3)
    shared, alone, changes = SharedModel(model), [copy.deepcopy(model) for _ in batches], 0
    for batch, other in zip(batches, alone, strict=True):
        shared.write_buffers()
        model(batch)
        other(batch)
        changes += shared.buffer_changes()
    # A peer may be fetching these.
    assert shared.state_dict()["module.1.running_var"].tolist() == [1, 1, 1]

    shared.move_buffers(changes, len(batches))
    shared.write_buffers()

    torch.testing.assert_close(model[1].running_var, sum(other[1].running_var for other in alone) / len(alone))
