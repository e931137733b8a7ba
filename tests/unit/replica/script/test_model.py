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
