import pytest
import torch

from elastic_train.replica.script.other_optimizers import OtherOptimizers


@pytest.fixture
def others():
    with (others := OtherOptimizers()).watching():
        yield others


@pytest.mark.parametrize("keeps_optimizer", [False, True])
@pytest.mark.parametrize("kind", ["trained on", "reset for each batch", "without a gradient", "stepped by the run"])
def test_another_optimizer_must_not_train_on_from_batch_to_batch(others, kind, keeps_optimizer):
    weight = torch.zeros(3)
    weight.grad = torch.full((3,), float(kind != "without a gradient"))
    optimizer = torch.optim.SGD([weight])

    for _ in range(2):
        assert not others.problem
        with others.in_the_script():
            optimizer = optimizer if keeps_optimizer else torch.optim.SGD([weight])
            if kind == "reset for each batch":
                weight.zero_()
            with others.in_the_run():
                if kind == "stepped by the run":
                    optimizer.step()
            for _ in range(0 if kind == "stepped by the run" else 3):
                optimizer.step()

    assert ("another optimizer (SGD)" in others.problem) == (kind == "trained on")


def test_nor_may_it_keep_its_moments(others):
    weight = torch.zeros(3)
    weight.grad, optimizer = torch.ones(3), torch.optim.Adam([weight])

    for _ in range(2):
        with others.in_the_script():
            weight.zero_()
            optimizer.step()

    assert "another optimizer (Adam)" in others.problem


@pytest.mark.parametrize("kind", [torch.optim.Adagrad, torch.optim.LBFGS])
def test_an_inner_loop_may_make_its_optimizer_anew_and_reset_its_parameters_afterwards(others, kind):
    weight = torch.zeros(3, requires_grad=True)

    def closure():
        weight.grad = None
        (loss := (weight - 1).square().sum()).backward()
        return loss

    for number in range(3):
        with others.in_the_script():
            optimizer = kind([weight])
            for _ in range(2):
                optimizer.step(closure)
            weight.data.fill_(-number)

    assert not others.problem
