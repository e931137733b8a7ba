"""Copies that a run cannot carry are noticed if the script may still read them, and nothing else is."""

import textwrap
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script import lost_copies
from elastic_train.replica.script.lost_copies import LostCopies
from elastic_train.replica.script.matrices import Matrices, is_averaged
from elastic_train.replica.script.variables import reached_from, script_variables

TOP = """
import collections, heapq, io, types, torch
from copy import deepcopy
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim.swa_utils import AveragedModel

def build():
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 1))
def weights():
    return deepcopy(model.state_dict())
def use(*_):
    pass
torch.manual_seed(0)
model, x, state = build(), torch.randn(8, 6), {}
"""

STOPPER = """
class Stopper:
    best = None
    def __call__(self, step):
        if step % 7 == 0:
            self.best = weights()
    def restore(self):
        model.load_state_dict(self.best)
stopper = Stopper()
"""

ATTACK = """
class Attack:
    def __init__(self):
        self.backup = {}
    def save(self):
        for name, each in model.named_parameters():
            if each.requires_grad:
                self.backup[name] = each.detach().clone()
    def restore(self):
        for name, each in model.named_parameters():
            each.data.copy_(self.backup[name])
attack = Attack()
"""

SOMETIMES = "if step % 7 == 0: "
AVERAGE = "kept = {k: 0.999 * (kept or weights())[k].TYPE + 0.001 * v.TYPE for k, v in weights().items()}"

# The name in the message, and the lines before, in and after the loop.
LOST = {
    "the best weights": ("kept", "kept = None", SOMETIMES + "kept = weights()", "model.load_state_dict(kept)"),
    "the best, begun before": ("kept", "kept = weights()", SOMETIMES + "kept = weights()", "use(kept)"),
    "the best, made once": ("kept", "", "if step == 9: kept = deepcopy(model)", "if x is not None: use(kept)"),
    "snapshots": ("kept", "kept = []", SOMETIMES + "kept.append(weights())", "use(kept)"),
    "the last few": ("kept", "kept = collections.deque(maxlen=3)", "kept.append(weights())", "use(kept)"),
    "the top three": ("kept", "kept = []", SOMETIMES + "heapq.heappush(kept, (step, weights()))", "use(kept)"),
    "by step": ("kept", "kept = {}", SOMETIMES + "kept[step] = weights(); use(kept)", ""),
    "an entry": (
        "kept['best']",
        "kept = {}",
        "kept['step'] = step\n" + SOMETIMES + "kept['best'] = weights()",
        "use(kept)",
    ),
    "under two names": ("kept", "", SOMETIMES + "kept = a = weights(); use(a)", "use(kept)"),
    "early stopping": ("stopper.best", STOPPER, "stopper(step)", "stopper.restore()"),
    "read by a function": ("kept", "def save(): use(kept)", SOMETIMES + "kept = weights()", "save()"),
    "read by a hook": (
        "kept",
        "kept = None\nmodel.register_forward_hook(lambda *_: use(kept))",
        "kept = weights()",
        "",
    ),
    "a target network": ("kept", "kept = deepcopy(model)", "kept(x)\n" + SOMETIMES + "kept = deepcopy(model)", ""),
    "a policy of one step": ("kept", "kept = deepcopy(model)", "kept(x); kept = deepcopy(model)", ""),
    "a late teacher": ("kept", "", "if step == 9: kept = deepcopy(model)\nif step >= 9: kept(x)", ""),
    "behind a count": ("kept", "kept = n = 0", "if n % 7 == 0: kept = weights()\nn += 1\nif n % 7 == 0: use(kept)", ""),
    "SWA": ("kept", "kept = None", "kept = kept or AveragedModel(model); kept.update_parameters(model)", ""),
    "an average": ("kept", "kept = None", AVERAGE.replace("TYPE", "float()"), ""),
    "an average lost in rounding": ("kept", "kept = None", AVERAGE.replace("TYPE", "bfloat16()"), ""),
    "a flat sum": ("kept", "kept = 0", "kept += parameters_to_vector(model.parameters()).detach()", ""),
    "an array": ("kept", "kept = 0", "kept = 0.9 * kept + 0.1 * model[0].weight.detach().numpy()", ""),
    "a filter of gradients": (
        "kept",
        "kept = [0] * 4",
        "kept = [0.9 * old + each.grad for old, each in zip(kept, model.parameters())]",
        "",
    ),
    "on each parameter": (
        ".running",
        "",
        "for p in model.parameters(): p.running = getattr(p, 'running', p).detach().lerp(p.detach(), 0.1)",
        "",
    ),
}

NOT_LOST = {
    "a save": (
        "saved = weights()",
        SOMETIMES + "saved = {'model': weights()}; use(saved)",
        "saved = weights(); use(saved)",
    ),
    "a save into a dict": (
        "saved = {'name': 1}",
        SOMETIMES + "saved['model'] = weights(); use(saved)",
        "saved['name']",
    ),
    "a save by a function": ("def save(): use(saved)", SOMETIMES + "saved = weights(); save()", ""),
    "an evaluation": ("", SOMETIMES + "judged = deepcopy(model); judged(x)", "use([judged for judged in x])"),
    "a namesake": (
        "def judge(judged): judged(x)",
        SOMETIMES + "judged = deepcopy(model); judge(judged)",
        "judge(model)",
    ),
    "in a new object": ("", SOMETIMES + "pipeline = types.SimpleNamespace(net=deepcopy(model)); pipeline.net(x)", ""),
    "in an old object": (
        "own = types.SimpleNamespace()",
        SOMETIMES + "own.net = deepcopy(model); own.net(x)",
        "use(own)",
    ),
    "made once and loaded": (
        "judged = None",
        "if judged is None: judged = build()\n" + SOMETIMES + "judged.load_state_dict(weights()); judged(x)",
        "",
    ),
    "one condition twice": ("", SOMETIMES + "old = weights()\nif x is not None and step % 7 == 0: use(old)", ""),
    "both branches": ("", "if step % 2: old = weights()\nelse: old = weights()\nuse(old)", ""),
    "the other branch leaves": ("", "if step % 2: old = weights()\nelse: continue\nuse(old)", ""),
    "an inner loop": ("", "for _ in range(2): fast = weights()\nuse(fast)", ""),
    "a backup of an attack": (ATTACK, "attack.save(); attack.restore()", ""),
    "gradients": ("", "gradients = [each.grad.clone() for each in model.parameters()]; use(gradients)", ""),
    "the model's own": ("", SOMETIMES + "live = model.state_dict()", "use(live)"),
    "a reference": ("reference = deepcopy(model)", "reference(x)", "use(reference)"),
    "a teacher loaded late": ("teacher = None", "teacher = teacher or build(); teacher(x)", ""),
    "data of a matrix's shape": ("last = None", "use(last); last = torch.randn(5, 6)", "use(last)"),
    "in the state": ("", SOMETIMES + "kept = state['kept'] = weights()", "use(kept)"),
    "rounded in the state": (
        "",
        SOMETIMES + "kept = weights(); state['kept'] = {k: v.bfloat16() for k, v in kept.items()}",
        "use(kept)",
    ),
}


def problem_of(tmp_path, monkeypatch, before, body, after, *, is_in_function):
    monkeypatch.setattr(lost_copies, "_TIME_PER_SEARCH", 0)
    problems = []

    def steps(model, state):
        def objects(without=()):
            return reached_from(script_variables(), [state], without)

        def carried():
            return [each for entry in state.values() for each in entry.values()]

        optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        lost = LostCopies(Matrices(model), objects, model.parameters, carried, ReplicaGroup(1))
        lost.note_beginning(objects())
        for step in range(1, 21):
            optimizer.zero_grad()
            (model(torch.randn(8, 6)) - 1).square().mean().backward()
            optimizer.step()
            yield step
            lost.look()
        problems.append(lost.problem)

    # Its frames are to count as the run's, and not as the script's.
    steps = type(steps)(steps.__code__, globals() | {"__name__": "elastic_train.test"}, closure=steps.__closure__)
    text = f"{before}\nfor step in steps(model, state):\n{textwrap.indent(body, '    ')}\n{after}\n"
    text = TOP + (f"def main():\n{textwrap.indent(text, '    ')}main()\n" if is_in_function else text)
    (script := tmp_path / "train.py").write_text(text)
    exec(compile(text, script, "exec"), {"__name__": "__main__", "steps": steps})
    return problems[0]


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", LOST)
def test_a_copy_that_a_later_line_reads_is_named(kind, is_in_function, tmp_path, monkeypatch):
    name, *lines = LOST[kind]

    assert f"{name}`" in problem_of(tmp_path, monkeypatch, *lines, is_in_function=is_in_function)


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", NOT_LOST)
def test_a_script_that_a_restart_does_not_change_goes_on(kind, is_in_function, tmp_path, monkeypatch):
    assert problem_of(tmp_path, monkeypatch, *NOT_LOST[kind], is_in_function=is_in_function) == ""


@given(st.integers(0, 1000), st.floats(1e-3, 0.99), st.sampled_from([torch.float32, torch.float64]))
def test_fuzz_any_share_of_the_way_is_an_average_unless_one_number_strays(seed, share, dtype):
    before, weights = torch.randn(2, 64, dtype=dtype, generator=torch.Generator().manual_seed(seed))
    after = (1 - share) * before + share * weights

    assert is_averaged(before, after, [-weights, weights])
    assert not is_averaged(before, weights, [weights])
    after[seed % 64] += 1e-3
    assert not is_averaged(before, after, [weights])


@pytest.mark.parametrize("lag", [1, 2])
def test_an_earlier_copy_of_weights_that_only_decay_is_no_average(lag):
    weights = [torch.linspace(-1, 1, 64) * 0.999**step for step in range(4)]

    assert not is_averaged(weights[2 - lag], weights[3 - lag], weights[2:])


def test_a_rank_reads_its_state_when_another_has_found_a_copy():
    carried, group = mock.Mock(return_value=[]), mock.Mock(any=lambda _: True)

    LostCopies(Matrices(nn.Linear(2, 2)), lambda _: [], list, carried, group).look()

    carried.assert_called_once()
