"""The sum of gradients over real groups: its values, its overlap with the backward pass, and a failure."""

import threading
from contextlib import closing

import pytest
import torch
from torch import nn

from elastic_train.diloco.common.reduce import Reducer
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.gradients.mean import GradientMean
from elastic_train.exchange.communicator import ExchangeError
from tests.support.peer_groups import TIMEOUT_S, members

BUCKET_BYTES = 4 * 256


def make_model():
    torch.manual_seed(0)
    # No size is a whole block, and the first matrix spans buckets.
    return nn.Sequential(nn.Linear(31, 21), nn.Linear(21, 19), nn.Linear(19, 17))


def backward(model, rank):
    model(torch.full((31,), rank + 1.0)).square().sum().backward()


def gradients(model):
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()])


def open_mean(model, peer_group, compression="none"):
    return closing(GradientMean(list(model.parameters()), Reducer(peer_group, make_codec(compression)), BUCKET_BYTES))


@pytest.mark.parametrize(("compression", "tolerance"), [("none", 1e-6), ("bf16", 1e-2)])
@pytest.mark.parametrize("weights", [[1.0], [1.0, 1.0], [1.0, 0.0, 1.0]])
def test_all_members_get_the_same_sum_of_those_that_count(weights, compression, tolerance):
    models, plain = [make_model() for _ in weights], make_model()
    for rank, weight in enumerate(weights):
        if weight:
            backward(plain, rank)

    def average(rank):
        with open_mean(models[rank], group.peer_groups[rank], compression) as mean:
            for _ in range(2):
                models[rank].zero_grad()
                mean.start(weights, lambda: None)
                with mean.last_pass():
                    backward(models[rank], rank)
                squares = mean.result()
                mean.install(0.5)
            return squares, gradients(models[rank])

    with members(len(weights)) as group:
        (squares, first), *others = group.each(average)

    expected = gradients(plain)
    assert (first - expected / 2).abs().max() <= tolerance * expected.abs().max()
    assert squares == pytest.approx(float(expected.square().sum()), rel=10 * tolerance)
    assert all(other[0] == squares and torch.equal(other[1], first) for other in others)


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-14), (torch.float32, 1e-6)])
def test_a_gradient_keeps_the_digits_and_the_layout_of_its_parameter(dtype, tolerance):
    values = torch.rand(3, 7, 5, dtype=dtype)
    parameters = [nn.Parameter(torch.zeros(5, 7, dtype=dtype).T) for _ in values]

    def average(rank):
        parameters[rank].grad = values[rank].clone()
        with open_mean(nn.ParameterList([parameters[rank]]), group.peer_groups[rank]) as mean:
            mean.start([1.0, 0.0, 1.0], lambda: None)
            mean.release()
            squares = mean.result()
            mean.install(0.5)
        return squares

    with members(3) as group:
        squares = group.each(average)

    assert squares == pytest.approx([float((values[0] + values[2]).square().sum())] * 3, rel=tolerance)
    for parameter in parameters:
        torch.testing.assert_close(parameter.grad, (values[0] + values[2]) / 2, rtol=tolerance, atol=0)
        assert parameter.grad.stride() == parameter.stride()


@pytest.mark.parametrize("overlaps", [True, False])
def test_the_last_layer_is_exchanged_before_the_backward_pass_reaches_the_first(overlaps):
    model, exchanged, seen = make_model(), threading.Event(), []
    with members(1) as group, open_mean(model, group.peer_groups[0]) as mean:
        with mean.last_pass(overlaps=overlaps):
            backward(model, 0)
        model[0].weight.register_hook(lambda _: seen.append(exchanged.wait(TIMEOUT_S if overlaps else 0.2)))

        mean.start([1.0], exchanged.set)
        with mean.last_pass(overlaps=overlaps):
            backward(model, 0)
        mean.result()

    assert seen == [overlaps]


def test_a_gradient_that_is_added_to_twice_is_sent_after_the_second_time():
    model, plain = make_model(), make_model()
    with members(1) as group, open_mean(model, group.peer_groups[0]) as mean:

        def attempt(additions):
            model.zero_grad()
            mean.start([1.0], lambda: None)
            with mean.last_pass():
                for rank in range(additions):
                    backward(model, rank)
            mean.result()

        attempt(1)
        with pytest.raises(RuntimeError, match="more often than in the step before"):
            attempt(2)
        attempt(2)
        mean.install(1.0)

    backward(plain, 0)
    backward(plain, 1)
    assert torch.equal(gradients(model), gradients(plain))


def test_a_failed_sum_leaves_the_gradients_as_they_were():
    model = make_model()
    backward(model, 0)
    before = gradients(model)
    with members(2) as group, open_mean(model, group.peer_groups[0]) as mean:
        mean.start([1.0, 1.0], lambda: None)
        mean.release()
        group.peer_groups[1].abort()

        with pytest.raises(ExchangeError):
            mean.result()

    assert torch.equal(gradients(model), before)


def test_the_norm_of_millions_of_gradients_is_exact_to_rounding():
    parameter = nn.Parameter(torch.zeros(4_000_000))
    parameter.grad = torch.rand(4_000_000) ** 6
    with members(1) as group:
        reducer = Reducer(group.peer_groups[0], make_codec("none"))
        with closing(GradientMean([parameter], reducer, 32 << 20)) as mean:
            mean.start([1.0], lambda: None)
            mean.release()

            assert mean.result() == pytest.approx(float(parameter.grad.double().square().sum()), rel=1e-6)
