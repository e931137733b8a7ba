"""Several ``ScriptStep`` in one process play the replicas of a run."""

import copy
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as rates
from torch.utils.checkpoint import checkpoint

from elastic_train.config import ConfigError
from elastic_train.diloco.gradients.model_state import WHOLE, ModelState
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.diloco.model_tensors import frozen_parameters
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script import gradients as gradients_module
from elastic_train.replica.script import once_a_step
from elastic_train.replica.script.matrices import Matrices
from elastic_train.replica.script.once_a_step import OnceAStep
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep
from elastic_train.replica.script.variables import reached_from
from elastic_train.replica.script.weight_copies import WeightCopies
from tests.support import buffer_zoo


class Replica:
    def __init__(self, model, optimizer, passes=1, state=None, **options):
        self.model, self.optimizer = model, optimizer
        data = SimpleNamespace(passes=passes, divisible_rows=1, state_dict=dict, load_state_dict=lambda _: None)
        group = ReplicaGroup(1)
        self.parts = parts = ScriptStep(model, [optimizer], state or {}, data=data, clip=None, group=group, **options)
        other = ScriptState({"run": parts}, parts.model.device, group, entries=state, shared=parts.live_objects)
        self.state = ModelState([parts.model], [optimizer], other=other)

    def backward(self, batch):
        (loss := self.model(batch).mean()).backward()
        return loss

    def train(self, step, batches, slots):
        for slot in slots:
            for number, batch in enumerate(batches[slot]):
                self.parts.gradients.set_aside()
                self.parts.begin_pass(step, MicroBatch(slot, number))
                self.parts.end_pass(self.backward(batch), 1)

    def heal_from(self, donor):
        self.state.load(WHOLE, copy.deepcopy(donor.state.tensors()))
        self.state.other.load(donor.state.other.export())


def make_step(step, batches, slots_of, after_step=id):
    """Do what the engine does with the batches of each slot. Return how many bytes of buffers travel."""
    packed = None
    for replica, slots in slots_of.items():
        replica.train(step, batches, slots)
        if replica.state.leading is not None:
            changes = replica.state.leading.changes(0 if 0 in slots else None)
            packed = changes.packed if 0 in slots else packed
    tallies = sum(replica.parts.take_tallies() for replica in slots_of)
    for same in zip(*(replica.state.parameters for replica in slots_of), strict=True):
        total = sum((each.grad for each in same if each.grad is not None), torch.zeros_like(same[0]))
        for each in same:
            each.grad = total / sum(map(len, batches))
    for replica in slots_of:
        replica.state.take_buffers(packed)
        replica.parts.optimize(step, tallies, moves_buffers=True)
        replica.state.drop_gradients()
        after_step(replica.model)
        replica.parts.after_step()
    return 0 if packed is None else len(packed)


def test_buffers_of_every_use_end_as_under_ddp_whoever_trains_a_slot():
    steps = torch.randn(6, 2, 2, 5, buffer_zoo.WIDTH)
    given = steps.clone()
    one, two, joiner = (Replica(*buffer_zoo.build(), passes=2) for _ in range(3))
    queue = joiner.model.queue
    deals = [{one: [0], two: [1]}, {one: [], two: [1, 0]}, {two: [0, 1]}, {joiner: [0], two: [1]}]
    for step, (batches, slots_of) in enumerate(zip(steps, [*deals, {joiner: [1], two: [0]}, deals[3]], strict=True), 1):
        if step == 4:
            joiner.parts.begin_pass(step, None)
            joiner.backward(torch.randn(5, buffer_zoo.WIDTH))
            joiner.parts.discard_pass()
            joiner.heal_from(two)
        make_step(step, batches, slots_of, buffer_zoo.after_step)

    torch.testing.assert_close(buffer_zoo.results_of(joiner.model), buffer_zoo.plain_loop(given))
    torch.testing.assert_close(buffer_zoo.results_of(joiner.model), buffer_zoo.results_of(two.model), rtol=0, atol=0)
    assert joiner.state.hash() == two.state.hash()
    assert joiner.model.queue is queue
    assert joiner.model.calls is joiner.model.other.calls
    # The buffer `last` is a view of a batch.
    assert torch.equal(steps, given)


@pytest.mark.parametrize("joiner_slot", [0, 1])
def test_after_a_heal_both_replicas_have_the_script_s_changes_of_a_count(joiner_slot):
    def script():
        model = nn.Linear(1, 1)
        model.register_buffer("phase", torch.tensor(0))
        model.register_buffer("calls", torch.tensor(0))
        model.register_forward_pre_hook(lambda module, _: setattr(module, "calls", module.calls + 1))
        return with_sgd(model)

    def after_step(model):
        model.phase += model.calls
        model.calls.zero_()

    donor, joiner, batches = script(), script(), torch.ones(2, 1, 1)
    make_step(1, batches, {donor: [0, 1]}, after_step)
    joiner.heal_from(donor)

    make_step(2, batches, {joiner: [joiner_slot], donor: [1 - joiner_slot]}, after_step)

    assert (donor.model.phase, joiner.model.phase) == (2, 2)


def with_sgd(model, **options):
    return Replica(model, torch.optim.SGD(model.parameters(), 0.0), **options)


@pytest.mark.parametrize("size", [1e-10, 1.0, 1e15])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_statistics_of_any_size_take_the_mean(size, dtype):
    replicas = [with_sgd(nn.BatchNorm1d(2, momentum=1.0, dtype=dtype)) for _ in range(2)]
    batches = size * torch.randn(2, 1, 8, 2, dtype=dtype)

    make_step(1, batches, {replica: [slot] for slot, replica in enumerate(replicas)})

    torch.testing.assert_close(replicas[1].model.running_var, batches.var(2).mean((0, 1)), rtol=1e-5, atol=0)


def test_without_momentum_all_batches_count_alike():
    replica, steps = with_sgd(nn.BatchNorm1d(2, momentum=None), passes=3), torch.randn(4, 2, 3, 8, 2)

    for step, batches in enumerate(steps, 1):
        make_step(step, batches, {replica: [0, 1]})

    torch.testing.assert_close(replica.model.running_mean, steps.mean((0, 1, 2, 3)))
    assert replica.model.num_batches_tracked == 12


def test_a_run_of_release_0_4_keeps_the_mean_of_all_floats():
    model = nn.Linear(1, 1)
    model.register_buffer("last", torch.zeros(1))
    model.register_forward_pre_hook(lambda module, inputs: module.last.copy_(inputs[0]))

    make_step(1, torch.tensor([[[1e12]], [[3e12]]]), {with_sgd(model, as_release_0_4=True): [0, 1]})

    assert model.last.item() == pytest.approx(2e12)


def test_a_large_constant_is_neither_sent_nor_compared_and_a_hidden_change_is_named(monkeypatch):
    model, batches = nn.Linear(1, 1), torch.ones(1, 1, 1)
    model.register_buffer("table", torch.randn(1 << 20))
    replica, equal, compared = with_sgd(model), torch.equal, []
    assert not sum(make_step(step, batches, {replica: [0]}) for step in range(1, 10))
    monkeypatch.setattr(torch, "equal", lambda *pair: compared.append(1) or equal(*pair))

    assert not sum(make_step(step, batches, {replica: [0]}) for step in range(10, 16))
    assert not compared
    model.table.data[77] = 0
    with pytest.raises(ConfigError, match=r"the large buffer table through \.data"):
        [make_step(step, batches, {replica: [0]}) for step in range(16, 20)]


def test_after_steps_made_alone_a_count_outlasts_a_discarded_pass_and_reaches_a_joiner():
    def script():
        model = nn.Linear(1, 1)
        model.register_buffer("calls", torch.tensor(0))
        model.register_buffer("seen", torch.tensor(0), persistent=False)
        model.register_forward_pre_hook(lambda module, _: [each.data.add_(1) for each in module.buffers()] and None)
        return with_sgd(model)

    def step_alone(step):
        parts.begin_step(())
        parts.begin_pass(step, MicroBatch(0, 0))
        parts.finish_step([parts.end_pass(donor.backward(torch.ones(1)), 1)])
        parts.after_step()

    donor, joiner = script(), script()
    parts = donor.parts
    step_alone(1)
    parts.begin_pass(2, None)
    donor.backward(torch.ones(1))
    parts.discard_pass()
    step_alone(2)
    joiner.heal_from(donor)

    assert [each.item() for replica in (donor, joiner) for each in replica.model.buffers()] == [2] * 4


def test_a_cache_that_grows_stays_each_replica_s_own():
    def grow(module, inputs):
        module.cache = torch.arange(len(inputs[0]))

    replicas = [with_sgd(nn.Linear(1, 1)) for _ in range(2)]
    for at, replica in enumerate(replicas):
        replica.model.register_buffer("cache", torch.arange(1), persistent=False)
        replica.model.register_forward_pre_hook(grow)
        replicas[at] = with_sgd(replica.model)

    make_step(1, [[torch.ones(2, 1)], [torch.ones(5, 1)]], {replica: [slot] for slot, replica in enumerate(replicas)})

    assert [len(replica.model.cache) for replica in replicas] == [2, 5]


def test_a_script_that_drops_and_scales_gradients_meets_only_those_of_its_batch():
    class Scaling(Replica):
        def backward(self, batch):
            self.model.weight.grad = None
            loss = super().backward(batch)
            self.model.weight.grad.data.mul_(0.5)
            return loss

    model = nn.Linear(1, 1, bias=False)
    replica, before = Scaling(model, torch.optim.SGD(model.parameters(), 1.0)), model.weight.item()

    make_step(1, torch.tensor([[[2.0]], [[6.0]]]), {replica: [0, 1]})

    assert before - model.weight.item() == pytest.approx(2.0)
    replica.parts.gradients.stay_in_place = True
    with pytest.raises(ConfigError, match=r"changes \.grad after backward"):
        make_step(2, torch.ones(2, 1, 1), {replica: [0, 1]})


OPTIMIZERS = {
    name: getattr(torch.optim, name)
    for name in [
        "Adadelta",
        "Adafactor",
        "Adagrad",
        "Adam",
        "Adamax",
        "ASGD",
        "Muon",
        "NAdam",
        "RAdam",
        "RMSprop",
        "Rprop",
    ]
} | {
    "dampened": lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9, dampening=0.5),
    "tensor rate": lambda parameters: torch.optim.AdamW(parameters, torch.tensor(0.1), amsgrad=True),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_joiner_follows_every_setting_and_goes_on_bit_for_bit(name):
    def script():
        torch.manual_seed(0)
        model = nn.Linear(3, 2, bias=False)
        optimizer = OPTIMIZERS[name](model.parameters())
        average, schedules = torch.optim.swa_utils.AveragedModel(model), [torch.optim.swa_utils.SWALR(optimizer, 0.01)]
        state = {"average": average, "schedules": schedules, "model": model, "optimizer": optimizer}
        return Replica(model, optimizer, state=state), state

    def change(state):
        state["average"].update_parameters(state["model"])
        state["schedules"][0].step()
        group = state["optimizer"].param_groups[0]
        group["maximize"] = not group.get("maximize")
        for key in {"eps", "dampening", "lambd"} & {key for key, value in group.items() if isinstance(value, float)}:
            group[key] *= 1.5

    states = dict([script(), script()])
    donor, joiner = states
    by_model = {replica.model: state for replica, state in states.items()}
    for step, batches in enumerate(torch.randn(6, 1, 1, 4, 3), 1):
        if step == 3:
            joiner.state.load(WHOLE, copy.deepcopy(donor.state.tensors()))
        if step == 5:
            joiner.state.other.load(donor.state.other.export())
        slots_of = {donor: [0]} if step < 3 else {donor: [0], joiner: []} if step < 5 else {donor: [], joiner: [0]}
        make_step(
            step,
            batches,
            slots_of,
            lambda model, step=step: (model is donor.model or step > 4) and change(by_model[model]),
        )

    assert joiner.state.hash() == donor.state.hash()
    assert torch.equal(*(state["average"].module.weight for state in states.values()))


def test_a_temperature_outside_the_model_is_trained_and_healed():
    def script():
        model, temperature = nn.Linear(1, 1), torch.ones((), requires_grad=True)
        model.register_forward_hook(lambda module, inputs, output: output * temperature)
        return Replica(model, torch.optim.Adam([*model.parameters(), temperature], 0.1)), temperature

    (donor, trained), (joiner, healed) = script(), script()
    make_step(1, torch.ones(1, 1, 1), {donor: [0]})

    joiner.heal_from(donor)

    assert healed.item() == trained.item() != 1


def test_a_teacher_inside_the_model_is_carried_as_state_and_must_not_change_in_a_pass():
    def script():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1).requires_grad_(False))
        return Replica(model, torch.optim.SGD(model[0].parameters(), 0.1), state={"teacher": model[1]})

    def follow(model, *_):
        model[1].weight.data = (model[1].weight + model[0].weight) / 2

    donor, joiner = script(), script()
    for step in (1, 2, 3):
        make_step(step, torch.ones(1, 1, 1), {donor: [0]}, follow)

    joiner.heal_from(donor)

    torch.testing.assert_close(joiner.model.state_dict(), donor.model.state_dict(), rtol=0, atol=0)
    assert not frozen_parameters(joiner.parts.model)
    donor.model.register_forward_pre_hook(follow)
    with pytest.raises(ConfigError, match="changes a frozen module of its state with each batch"):
        make_step(4, torch.ones(1, 1, 1), {donor: [0]})


@pytest.mark.parametrize(("other_rate", "is_refused"), [(0.1 * (1 + 1e-15), False), (0.101, True)])
def test_replicas_must_set_the_same_rate_up_to_rounding(other_rate, is_refused):
    replicas = [with_sgd(nn.Linear(1, 1)) for _ in range(2)]
    for replica, rate in zip(replicas, (0.1, other_rate), strict=True):
        replica.optimizer.param_groups[0]["lr"] = rate
        replica.parts.data.problem = ""

    make_step(7, torch.ones(2, 1, 1), {replica: [slot] for slot, replica in enumerate(replicas)})

    assert ["different learning rates for the batches of step 7" in each.parts.problem for each in replicas] == [
        is_refused
    ] * 2


def test_a_replica_that_was_left_out_of_its_step_follows_a_later_one_with_another_rate():
    late, peer = (with_sgd(nn.Linear(1, 1)) for _ in range(2))
    late.parts.data.problem = ""
    late.train(3, torch.ones(2, 1, 1), [1])
    late.parts.take_tallies()
    peer.optimizer.param_groups[0]["lr"] = 0.5

    make_step(4, torch.ones(2, 1, 1), {peer: [0, 1], late: []})

    assert not late.parts.problem


def guard_of(replica, state, **variables):
    parts, group = replica.parts, ReplicaGroup(1)
    own, matrices = (
        ScriptState({}, parts.model.device, group, entries=state, shared=parts.live_objects),
        Matrices(parts.model),
    )
    own.add_copies(copies := WeightCopies(reached_from(variables, []), matrices, replica.model.parameters(), group))
    return OnceAStep(parts, own, copies, matrices, group)


def test_an_average_s_update_after_a_batch_that_ends_no_step_is_taken_back_with_its_count():
    model = nn.Linear(3, 2)
    average, plain = (torch.optim.swa_utils.AveragedModel(model) for _ in range(2))
    state = {"average": average, "model": model}
    guard = guard_of(with_sgd(model, state=state), state)

    for step in range(2, 6):
        model.weight.data += 1
        guard.watch(step)
        average.update_parameters(model)
        guard.settle(step)
        model.weight.data += 1
        for each in (average, plain):
            each.update_parameters(model)

    torch.testing.assert_close(average.state_dict(), plain.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("is_large", [False, True])
def test_so_is_the_first_update_of_a_copy_that_is_not_in_the_state_unless_it_ends_the_run(monkeypatch, is_large):
    monkeypatch.setattr(once_a_step, "_SMALL_BYTES", 0 if is_large else 1 << 20)
    model = nn.Linear(3, 2)
    target, reference = copy.deepcopy(model), copy.deepcopy(model)
    guard = guard_of(with_sgd(model), {}, target=target, reference=reference)
    model.weight.data += torch.randn(2, 3)

    guard.watch(10)
    target.weight.data.lerp_(model.weight.detach(), 0.1)
    guard.settle(10)

    assert torch.equal(target.weight, reference.weight) != is_large
    assert ("changed variable target after a batch" in guard.problem) == is_large
    assert guard._copies.travelling() == ([] if is_large else ["target"])


def test_so_is_the_update_of_an_average_in_an_array():
    model, state = nn.Linear(3, 2), {"average": np.zeros((2, 3))}
    guard = guard_of(with_sgd(model, state=state), state)

    guard.watch(10)
    state["average"] += 1
    guard.settle(10)

    assert not state["average"].any()


class EveryThirdCall(nn.Module):
    """As ema-pytorch."""

    def __init__(self, model):
        super().__init__()
        self.register_buffer("calls", torch.tensor(0))
        self.register_buffer("mean", model.weight.detach().clone())

    def update(self, model):
        self.calls += 1
        if self.calls % 3 == 0:
            self.mean.lerp_(model.weight.detach(), 0.5)


@pytest.mark.parametrize("small_bytes", [0, 1 << 20], ids=["large", "small"])
def test_so_is_a_call_that_an_average_only_counts(monkeypatch, small_bytes):
    monkeypatch.setattr(once_a_step, "_SMALL_BYTES", small_bytes)
    model = nn.Linear(3, 2)
    average, plain = EveryThirdCall(model), EveryThirdCall(model)
    guard = guard_of(with_sgd(model, state={"average": average}), {"average": average})

    for step in range(5, 15):
        guard.watch(step)
        average.update(model)
        guard.settle(step)
        model.weight.data += 1
        for each in (average, plain):
            each.update(model)

    torch.testing.assert_close(average.state_dict(), plain.state_dict(), rtol=0, atol=0)
    assert not guard.problem


@pytest.mark.parametrize(
    ("passes", "first", "last"), [(1, 10, 10), (2, 10, 10), (2, 200, 340)], ids=["large", "accumulated", "late"]
)
def test_a_rare_update_that_cannot_be_taken_back_ends_the_run(monkeypatch, passes, first, last):
    monkeypatch.setattr(once_a_step, "_SMALL_BYTES", 0)
    model = nn.Linear(3, 2)
    state = {"average": torch.zeros_like(model.weight)}
    guard = guard_of(Replica(model, torch.optim.SGD(model.parameters()), passes, state), state)

    for step in range(1, last + 1):
        assert not guard.problem
        guard.watch(step)
        state["average"] += step >= first and step % 10 == 0
        guard.settle(step)

    assert f"changed state['average'] after a batch that did not end step {last}" in guard.problem


@pytest.mark.parametrize("is_overlapped", [False, True], ids=["short of memory", "overlapped"])
def test_gradients_that_a_script_scales_are_never_summed_in_place(monkeypatch, is_overlapped):
    class Scaling(Replica):
        def backward(self, batch):
            loss = super().backward(batch)
            self.model.weight.grad.data.mul_(0.5)
            return loss

    monkeypatch.setattr(gradients_module, "_has_room_for_second", lambda _: False)
    model = nn.Linear(1, 1, bias=False)
    replica, before = Scaling(model, torch.optim.SGD(model.parameters(), 1.0)), model.weight.item()
    replica.parts.gradients.stay_in_place = is_overlapped
    outcome = pytest.raises(ConfigError, match=r"changes \.grad after backward") if is_overlapped else nullcontext()

    with replica.parts.gradients.watching(), outcome:
        make_step(1, torch.tensor([[[2.0]], [[6.0]]]), {replica: [0, 1]})

    assert before - model.weight.item() == pytest.approx(0.0 if is_overlapped else 2.0)


def test_gradients_that_are_not_finite_or_come_from_an_inner_backward_pass_count_as_unchanged():
    class Checkpointed(Replica):
        def backward(self, batch):
            (loss := checkpoint(self.model, batch.requires_grad_(), use_reentrant=True).sum()).backward()
            return loss

    model = nn.Linear(1, 1)
    replica = Checkpointed(model, torch.optim.SGD(model.parameters()))
    replica.parts.gradients.stay_in_place = True

    with replica.parts.gradients.watching():
        replica.train(1, [[torch.ones(1), torch.tensor([torch.nan])]], [0])

    assert model.bias.grad.item() == 2


def test_gradients_that_are_summed_in_place_outlast_a_leftover_zero_grad_and_refuse_a_later_one():
    replica = with_sgd(nn.Linear(1, 1))
    gradients = replica.parts.gradients
    gradients.stay_in_place = True
    replica.train(1, torch.ones(1, 1, 1), [0])
    gradients.set_aside()
    replica.parts.begin_pass(1, MicroBatch(1, 0))

    assert not gradients.may_zero(replica.model.parameters())
    replica.model.weight.sum().backward()
    assert not gradients.may_zero([replica.model.bias])
    with pytest.raises(ConfigError, match=r"zero_grad\(\) between backward"):
        gradients.may_zero(replica.model.parameters())


class Noam:
    def __init__(self, optimizer):
        self.optimizer, self.count = optimizer, 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = self.count**-0.5

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


SCHEDULES = {
    "by hand": Noam,
    "chained": lambda optimizer: rates.ChainedScheduler([rates.LinearLR(optimizer), rates.StepLR(optimizer, 2)]),
    "in sequence": lambda optimizer: rates.SequentialLR(
        optimizer, [rates.LinearLR(optimizer), rates.CosineAnnealingLR(optimizer, 5)], [3]
    ),
    "one cycle": lambda optimizer: rates.OneCycleLR(optimizer, 0.1, total_steps=9),
}


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("kind", SCHEDULES)
def test_a_schedule_s_step_after_a_batch_that_ends_no_step_is_taken_back(kind):
    model = nn.Linear(1, 1)
    optimizer, plain = (torch.optim.SGD(model.parameters(), 0.1, 0.9) for _ in range(2))
    schedule, plain_schedule = SCHEDULES[kind](optimizer), SCHEDULES[kind](plain)
    replica = Replica(model, optimizer, state={"schedule": schedule})
    guard = guard_of(replica, {"schedule": schedule})

    for step in range(1, 8):
        for has_stepped in (False, False, True):
            if not has_stepped:
                guard.watch(step)
            schedule.step()
            guard.settle(step)
        plain_schedule.step()

        assert optimizer.state_dict()["param_groups"] == plain.state_dict()["param_groups"]


@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_chained_schedule_follows_the_steps_that_diloco_skips():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    schedule = rates.ChainedScheduler([rates.ExponentialLR(optimizer, 0.5)])
    parts = Replica(model, optimizer, state={"schedule": schedule}).parts
    parts.tell_step(1)
    schedule.step()

    parts.begin_pass(4, MicroBatch(0, 0))

    assert optimizer.param_groups[0]["lr"] == 0.5**3


def test_lbfgs_is_refused():
    model = nn.Linear(1, 1)

    with pytest.raises(ConfigError, match="LBFGS"):
        Replica(model, torch.optim.LBFGS(model.parameters()))
