"""Copies that a run cannot carry are noticed if the script may still read them, and nothing else is."""

import itertools
import runpy
import sys
import textwrap
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from torch import nn

from elastic_train.config import ConfigError
from elastic_train.replica.script import lost_copies
from elastic_train.replica.script.lost_copies import LostCopies
from elastic_train.replica.script.matrices import Matrices, is_averaged

TOP = """
import collections, dataclasses, heapq, io, pickle, queue, safetensors.torch, types, torch, elastic_train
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
optimizer = torch.optim.SGD(model.parameters(), 0.02, 0.9)
"""

LOOP = """
{}
with elastic_train.join(model, optimizer, state={{"own": state}}, steps=20) as run:
    for batch in run.batches(torch.randn(160, 6), 8):
        (loss := (model(batch) - 1).square().mean()).backward()
        gradients = [each.grad.clone() for each in model.parameters()]
        run.step(loss)
        step = run.step_number
{}
{}
"""

TRAINER = """
import transformers
class Callback(transformers.TrainerCallback):
    def on_train_begin(self, *_, **__): {}
    def on_step_begin(self, *_, **__): {}
    def on_step_end(self, *_, **__): {}
    def on_train_end(self, *_, **__): {}
class Net(nn.Module):
    def forward(self, x): return {{"loss": self.inner(x).square().mean()}}
(net := Net()).inner, callback = model, Callback()
arguments = transformers.TrainingArguments({!r}, max_steps=3, report_to=[], use_cpu=True, disable_tqdm=True)
elastic_train.Trainer(net, arguments, train_dataset=[{{"x": x[0]}}] * 40, callbacks=[callback]).train()
"""
# transformers' own source has that word too.
CALLBACKS = {
    "the last weights": (True, "self.before = None", "pass", "self.before = weights()", "use(self.before)"),
    "the change in a step": (False, "pass", "self.before = weights()", "use(self.before)", "pass"),
}

UPDATER = """
class Updater:
    net = None
    def update(self, step):
        if step % 7:
            return
        self.net = deepcopy(model)
updater = Updater()
"""

OVERRIDE = """
class Base:
    def hook(self): pass
class Own(Base):
    net = None
    def hook(self): super().hook(); use(self.net)
own = Own()
"""

METER = """
class Meter:
    def before(self, step):
        if step % 4:
            return
        self.old = weights()
    def after(self, step):
        if not step % 4:
            use(self.old)
meter = Meter()
"""

FACTORY = """
def make():
    kept = None
    def keep():
        nonlocal kept
        kept, old = weights(), kept
        return old
    return keep
keep = make()
"""

SWAP = """
class Swap:
    def __enter__(self): self.backup = weights()
    def __exit__(self, *_): model.load_state_dict(self.backup)
    def to(self, device): use(self.backup)
class Other:
    def forward(self): use(self.backup)
swap = Swap()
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
    "a target in an attribute": (
        "agent.target",
        "agent = types.SimpleNamespace(target=deepcopy(model))",
        "agent.target(x)\n" + SOMETIMES + "agent.target = deepcopy(model)",
        "",
    ),
    "added to a first snapshot": ("kept", "kept = [weights()]", SOMETIMES + "kept.append(weights())", "use(kept)"),
    "behind a return": ("updater.net", UPDATER, "updater.update(step); use(updater.net)", ""),
    "read by an override": ("own.net", OVERRIDE, SOMETIMES + "own.net = deepcopy(model)", ""),
    "in a closure": ("keep().kept", FACTORY, "keep()", ""),
    "by a name that is computed": (
        "own.kept",
        "own = types.SimpleNamespace()",
        "setattr(own, 'ke' + 'pt', weights())",
        "",
    ),
    "with all attributes": ("own.kept", "own = types.SimpleNamespace()", "own.kept = weights()", "use(vars(own))"),
    "to go back to": ("kept", "", "try: model(x); kept = weights()\nexcept ValueError: use(kept)", ""),
    "assigned in a handler": (
        "kept",
        "",
        "if step == 1: kept = weights()\ntry: pass\nexcept OSError: kept = 0\nuse(kept)",
        "",
    ),
    "assigned in one case": ("kept", "", "match step:\n    case 1: kept = weights()\nuse(kept)", ""),
    "the best by each measure": (
        "kept['a']",
        "kept = {}",
        f"for measure in 'ab':\n    {SOMETIMES}kept[measure] = weights()\nuse(kept)",
        "",
    ),
    "in a slot": (
        "own.kept",
        "own = dataclasses.make_dataclass('Own', ['kept'], slots=True)(None)",
        SOMETIMES + "own.kept = weights()",
        "use(own.kept)",
    ),
    "a replaced submodule": (
        "pair",
        "pair = nn.ModuleList([deepcopy(model)])",
        "pair[0](x)\n" + SOMETIMES + "pair[0] = deepcopy(model)",
        "",
    ),
    "an average": ("kept", "kept = None", AVERAGE.replace("TYPE", "float()"), ""),
    "an average lost in rounding": ("kept", "kept = None", AVERAGE.replace("TYPE", "bfloat16()"), ""),
    "a flat sum": (
        "kept",
        "kept = torch.zeros(())",
        "kept = kept + parameters_to_vector(model.parameters()).detach()",
        "",
    ),
    "an array": (
        "kept",
        "kept = torch.zeros(()).numpy()",
        "kept = 0.9 * kept + 0.1 * model[0].weight.detach().numpy()",
        "",
    ),
    "a filter of gradients": (
        "kept",
        "kept = [0] * 4",
        "kept = [0.9 * old + each for old, each in zip(kept, gradients)]",
        "",
    ),
    "in a buffer": ("kept", "", SOMETIMES + "torch.save(weights(), kept := io.BytesIO())", "use(kept)"),
    "in one buffer": (
        "kept",
        "torch.save(weights(), kept := io.BytesIO())",
        SOMETIMES + "kept.seek(0); torch.save(weights(), kept)",
        "use(kept)",
    ),
    "pickled": ("kept", "", SOMETIMES + "kept = pickle.dumps(model)", "use(kept)"),
    "as safetensors": ("kept", "kept = []", SOMETIMES + "kept.append(safetensors.torch.save(weights()))", "use(kept)"),
    "on a class": ("Own.kept", "class Own: kept = None", SOMETIMES + "Own.kept = weights()", "use(Own.kept)"),
    "on a class, read by a method": (
        "Own.kept",
        "class Own:\n    kept = None\n    def finish(self): use(self.kept)",
        SOMETIMES + "Own.kept = weights()",
        "Own().finish()",
    ),
    "on a function": ("build", "", SOMETIMES + "build.kept = weights()", "use(build.kept)"),
    "on the optimizer": ("optimizer.kept", "", SOMETIMES + "optimizer.kept = weights()", "use(optimizer.kept)"),
    "in a private attribute": ("model._kept", "", SOMETIMES + "model._kept = weights()", "use(model._kept)"),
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
    "a save by way of bytes": ("", SOMETIMES + "torch.save(weights(), saved := io.BytesIO()); use(saved)", ""),
    "a buffer that is used again": (
        "saved = io.BytesIO()",
        SOMETIMES + "saved.seek(0); saved.truncate(); torch.save(weights(), saved)",
        "",
    ),
    "bytes of the first weights": ("first = pickle.dumps(model)", "", "use(first)"),
    "a closed buffer": ("", "with io.BytesIO() as saved: torch.save(weights(), saved)", "use(saved)"),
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
    "gradients": ("", "use(gradients)", ""),
    "the model's own": ("", SOMETIMES + "live = model.state_dict()", "use(live)"),
    "a save by update": ("saved = {}", SOMETIMES + "saved.update(model=weights()); use(saved)", ""),
    "a save into a cleared list": ("saved = []", SOMETIMES + "saved.clear(); saved.append(weights()); use(saved)", ""),
    "a save by a thread": ("waiting = queue.Queue()", SOMETIMES + "waiting.put(weights())", "waiting.get()"),
    "the other branch raises": ("", "if x is not None: old = weights()\nelse: raise ValueError\nuse(old)", ""),
    "a swap for an evaluation": (SWAP, "x.to('cpu')\nwith swap: model(x)", ""),
    "made once, prepared and loaded": (
        "judged = None",
        "judged = judged or build(); judged.eval(); judged.load_state_dict(weights()); judged(x)",
        "",
    ),
    "a reference that is moved": ("reference = deepcopy(model)", "reference.double().float()(x)", ""),
    "one condition in two methods": (METER, "meter.before(step); meter.after(step)", ""),
    "a view of the state": (
        "state['sums'] = torch.zeros(2, 5, 6); own = state['sums'][0]",
        "own += model[0].weight.detach()",
        "",
    ),
    "a reference that is fetched": ("stored, near = weights(), None", "near = near or deepcopy(stored); use(near)", ""),
    "placeholders": ("unset = [torch.full_like(each, torch.nan) for each in model.parameters()]", "use(unset)", ""),
    "packed numbers": ("", "packed = torch.zeros(5, 6, dtype=torch.uint8).view(torch.float4_e2m1fn_x2)", "use(packed)"),
    "scratch in a slot": (
        "own = dataclasses.make_dataclass('Own', ['old'], slots=True)(None)",
        "own.old = weights(); use(own.old)",
        "",
    ),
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


@pytest.fixture
def problem_in(run_as_launched):
    def run(text):
        try:
            run_as_launched(text)
        except ConfigError as error:
            return str(error)
        return ""

    return run


def script_of(before, body, after, *, is_in_function=False):
    text = LOOP.format(before, textwrap.indent(body, " " * 8), after)
    return TOP + (f"def main():\n{textwrap.indent(text, '    ')}main()\n" if is_in_function else text)


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", LOST)
def test_a_copy_that_a_later_line_reads_is_named(kind, is_in_function, problem_in):
    name, *lines = LOST[kind]

    assert f"{name}`" in problem_in(script_of(*lines, is_in_function=is_in_function))


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", NOT_LOST)
def test_a_script_that_a_restart_does_not_change_goes_on(kind, is_in_function, problem_in):
    assert problem_in(script_of(*NOT_LOST[kind], is_in_function=is_in_function)) == ""


@pytest.mark.parametrize(("reads", "is_lost"), [("def finish(own): print(own.best)", True), ("finish = id", False)])
def test_another_file_counts_as_it_was_when_the_loop_began(reads, is_lost, problem_in, tmp_path, monkeypatch):
    (helper := tmp_path / "helper.py").write_text(reads)
    monkeypatch.setitem(sys.modules, "helper", module := ModuleType("helper"))
    vars(module).update(runpy.run_path(str(helper)))
    before = "import helper, pathlib\nown = types.SimpleNamespace()"
    body = "pathlib.Path(helper.__file__).write_text('')\n" + SOMETIMES + "own.best = weights()"

    assert ("`own.best`" in problem_in(script_of(before, body, "helper.finish(own)"))) == is_lost


def test_a_copy_in_a_variable_of_an_imported_file_is_named(problem_in, tmp_path, monkeypatch):
    (helper := tmp_path / "helper.py").write_text("def keep(weights):\n    global best\n    best = weights")
    monkeypatch.setitem(sys.modules, "helper", module := ModuleType("helper"))
    module.__file__ = str(helper)
    exec(helper.read_text(), vars(module))

    assert "`helper.best`" in problem_in(script_of("from helper import keep", "keep(weights())", ""))


@pytest.mark.parametrize("kind", CALLBACKS)
def test_a_callback_of_the_trainer(kind, problem_in, tmp_path):
    is_lost, *methods = CALLBACKS[kind]

    assert ("`callback.before`" in problem_in(TOP + TRAINER.format(*methods, str(tmp_path)))) == is_lost


@pytest.mark.parametrize(("step_s", "step"), [(1000, 7), (0, 19)], ids=["in time", "before the last step"])
def test_searches_go_on_beyond_the_first_steps(step_s, step, problem_in, monkeypatch, capsys):
    calls = itertools.count()
    monkeypatch.setattr(lost_copies, "_TIME_PER_SEARCH", 200)
    monkeypatch.setattr(lost_copies, "runtime", SimpleNamespace(monotonic=lambda: next(calls)))
    body = f"print(step); [clock() for _ in range({step_s})]\n" + SOMETIMES + "kept = weights()"
    before = f"from {lost_copies.__name__} import runtime\nclock = runtime.monotonic"

    assert "`kept`" in problem_in(script_of(before, body, "use(kept)"))
    assert capsys.readouterr().out.split()[-1] == str(step)


@given(st.integers(0, 1000), st.floats(1e-3, 0.99), st.sampled_from([torch.float32, torch.float64]))
@example(233, 0.9800668744535997, torch.float64)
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


def test_a_rank_reads_its_state_and_ends_the_run_when_another_has_found_a_copy():
    carried, group = mock.Mock(return_value=[]), mock.Mock(any=lambda _: True, gather_names=lambda _: {"best"})

    (lost := LostCopies(Matrices(nn.Linear(2, 2)), lambda _: [], list, carried, group)).look()

    carried.assert_called_once()
    assert "`best`" in lost.problem
