"""A script that remembers something in its own variables ends after a restart as it does without, or is refused."""

import textwrap

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elastic_train.config import ConfigError
from elastic_train.replica.script.lost_copies import LostCopies
from elastic_train.replica.script.remembered import Remembered
from elastic_train.replica.script.unseen_changes import UnseenChanges
from tests.support.restarted_scripts import BATCHES, METER, RESTART, STEPS, TOP, lines

ENUMERATED = f"i, _ in enumerate({BATCHES})"
ACCUMULATING = "_ in run.batches(range(50), 2, accumulate=2)"
RECORD = "if (score := measure()) < lowest:\n    lowest = score\n    "
SCHEDULE = "schedule = state['schedule'] = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)\n"
STOPPER = """
class Stopper:
    best = None
    def __call__(self, score, net):
        if self.best is None:
            self.keep(score, net)
        elif score > self.best - 0.01:
            self.waited += 1
        else:
            self.keep(score, net)
    @torch.no_grad()
    def keep(self, score, net):
        torch.save(net.state_dict(), out / "best")
        self.best, self.waited = score, 0
stopper = Stopper()
"""
NOAM = """
class Noam:
    def __init__(self, optimizer): self.optimizer, self._steps = optimizer, 0
    @property
    def rate(self): return self._steps ** -0.5
    def advance(self):
        self._steps += 1
        for group in self.optimizer.param_groups:
            group["lr"] = self.rate
noam = Noam(optimizer)
"""
AS_IMAGENET = """
highest = -9
def save_checkpoint(content, is_best):
    torch.save(content["weights"], out / "last")
    if is_best:
        shutil.copyfile(out / "last", out / "best")
"""
COUNTER = """
def make():
    calls = 0
    def count():
        nonlocal calls
        calls += 1
        return calls
    return count
count = make()
"""
ANNEALED = """
class Gate(torch.nn.Module):
    calls = 0
    def forward(self, x):
        if self.training:
            self.calls += 1
        return x * self.calls
gates = torch.nn.Sequential(torch.nn.Identity(), Gate(), Gate())
"""
ROTARY = """
class Rotary(torch.nn.Module):
    length = 0
    def forward(self, length):
        if length > self.length:
            self.length, self.table = length, slice(length)
        self.last = self.table.stop
        return self.last
rotary = Rotary()
"""
LOGGER = """
class Logger:
    def __init__(self, path):
        self.path = path
        open(path, 'w').close()
    def add(self): open(self.path, 'a').close()
"""
SLOPES = "model.slopes = torch.nn.Sequential(torch.nn.LeakyReLU(1))\n"
BY_SLOPES = "scale = -model.slopes(-torch.ones(()))"
CONTROLLER = "import library\ncontroller = library.Controller()"


CARRIED = {
    "the lowest loss": lines("lowest = math.inf", RECORD + "if run.is_first: save()"),
    "with its step and figures": lines(
        "lowest, figures = 9, None",
        RECORD + "at, figures = step, {'loss': score}; save()",
        after="results.append((at, figures))",
    ),
    "with the file that it replaces": lines(
        "lowest, path = None, None",
        "if lowest is None or measure() < lowest:\n"
        "    if path: os.remove(out / path)\n"
        "    lowest, path = measure(), f'{step}.pt'\n"
        "    save(path)",
    ),
    "with the weights themselves": lines(
        "lowest = 9",
        RECORD + "best = copy.deepcopy(model.state_dict()); torch.save(best, out / 'best')",
        after="model.load_state_dict(best)",
    ),
    "with a file for the save": lines(
        "lowest = 9", RECORD + "with open(out / 'best', 'wb') as file: torch.save(model.state_dict(), file)"
    ),
    "behind a continue": lines("lowest = 9", "if measure() >= lowest: continue\nlowest = measure(); save()"),
    "by max": lines(
        AS_IMAGENET,
        "score = -measure(); is_best = score > highest; highest = max(score, highest)\n"
        "save_checkpoint({'weights': model.state_dict()}, is_best)",
    ),
    "by a list": lines("scores = []", "scores.append(measure())\nif scores[-1] == min(scores): save()"),
    "in a dict": lines("best = {'loss': 9}", "if measure() < best['loss']: best.update(loss=measure()); save()"),
    "in arguments": lines(
        "args = types.SimpleNamespace(low=9)", "if measure() < args.low: args.low = measure(); save()"
    ),
    "in a slot": lines(
        "own = dataclasses.make_dataclass('Own', ['low'], slots=True)(9)",
        "if measure() < own.low: own.low = measure(); save()",
    ),
    "on a class": lines("class Own: low = 9", "if measure() < Own.low: Own.low = measure(); save()"),
    "in an early stopper": lines(STOPPER, "stopper(measure(), model)", after="results.append(stopper.waited)"),
    "a count for the loss": lines("it = 0", "it += 1", top="scale = min(1, (it + 1) / 10)"),
    "a count for a branch": lines("it = 0", "it = it + 1", top="if it > 8: scale = 2"),
    "a count for the rate": lines("it = 0", "it += 1\nfor group in optimizer.param_groups: group['lr'] = 1 / it"),
    "a count for the first group": lines("it = 0", "it += 1; optimizer.param_groups[0]['lr'] = 1 / it"),
    "a count for a file's name": lines("it = 0", "it += 1; save(f'{it}.pt')"),
    "a count for the times of saves": lines("it = 0", "it += 1\nif it % 4 == 0: save()"),
    "a count with a sum": lines(
        "it = total = 0", "it += 1; total += step; results[:] = [total / it]", top="scale = 1 + it"
    ),
    "a count with a list": lines(
        "it, steps = 0, []", "steps.append(step); use(steps[it]); it += 1", top="scale = 1 + it"
    ),
    "a count that sets something up": lines(
        "it = 0", "it += 1", top="if it == 0: two = torch.tensor(2)\nscale = two + it"
    ),
    "a count in a closure": lines(COUNTER, top="scale = count()"),
    "a schedule of its own": lines(NOAM, "noam.advance()"),
    "a factor that decays": lines("factor = 1.0", "factor *= 0.9", top="scale = factor"),
    "an attribute of the model": lines("model.heat = 1.0", "model.heat *= 0.9", top="scale = model.heat"),
    "a baseline": lines(
        "baseline = torch.ones(())", "baseline.lerp_(torch.tensor(measure()), 0.1)", top="scale = baseline"
    ),
    "a peak": lines("peak = 0", top="if 1 + measure() > peak: peak = 1 + measure()\nscale = 1 / peak"),
    "the last loss": lines("last = 9", "if measure() > last: optimizer.param_groups[0]['lr'] *= 0.9\nlast = measure()"),
    "a latch": lines("is_late = False", "if measure() == 0: is_late = True", top="scale = 2 if is_late else 1"),
    "a plateau": lines(
        "lowest, waited = 9, 0",
        RECORD + "waited = 0\nelse: waited += 1\nif waited == 4: optimizer.param_groups[0]['lr'] /= 2",
    ),
    "the last epoch": lines(SCHEDULE + "last = 0", "if step // 5 > last: last = step // 5; schedule.step()"),
    "a named condition": lines("it = 0", "it += 1", top="warming = it < 8\nscale = 0.1 if warming else 1"),
    "a count that runs down": lines("left = 8", top="if left > 0: scale = 0.1; left -= 1"),
    "another first step": lines("it = 0", "it += 1", top="if it == 0: scale = 0"),
    "a count with a rare measure": lines("it = 0", "if it % 99 == 0: last = measure(); save()\nuse(last); it += 1"),
    "a count with a first time": lines(
        "it = 0", "if it == 0: began = time.time()\nuse(began); it += 1", top="scale = it"
    ),
    "a measure that is timed": lines(
        "lowest = 9\ndef timed(): return dict(loss=measure(), at=time.time())",
        "if (score := timed()['loss']) < lowest: lowest = score; save()",
    ),
    "a choice after the loop": lines("lowest = 9", RECORD + "at = step", after="results.append(at)"),
    "a tensor that is renewed": lines(
        "w = torch.ones(2)", "if step % 5 == 0: w = torch.full([2], measure())", top="scale = w.sum()"
    ),
    "a tensor's data": lines("c = torch.ones(())", "c.data = 0.9 * c.data + measure()", top="scale = c"),
    "the first loss": lines("first = None", top="if first is None: first = measure()\nscale = first"),
    "a list of optimizers": lines(
        "it, optimizers = 0, [optimizer]",
        "it += 1\nfor each in optimizers:\n    for group in each.param_groups: group['lr'] = 1 / it",
    ),
    "a list of callbacks": lines(STOPPER + "calls = [stopper]", "for each in calls: each(measure(), model)"),
    "a base class": lines(
        NOAM + "class Own(Noam):\n    def advance(self): super().advance()\nown = Own(optimizer)", "own.advance()"
    ),
    "a static method": lines(
        "it = 0\nclass Own:\n    @staticmethod\n    def of(count): return count", "it += 1", top="scale = Own.of(it)"
    ),
    "callbacks in a comprehension": lines(STOPPER + "calls = [stopper]", "[each(measure(), model) for each in calls]"),
    "a heap": lines("import heapq\ntop = []", "heapq.heappush(top, measure())\nif measure() == top[0]: save()"),
    "milestones": lines("left = [3, 99]", "if step >= left[0]: left.pop(0); optimizer.param_groups[0]['lr'] /= 2"),
    "a count beside the weights": lines(
        "n = 0", "n += 1; torch.save({'weights': model.state_dict(), 'n': n}, out / 'last')"
    ),
    "a latch that is tested": lines(
        "late = False", "if measure() == 0 and not late: late = True", top="scale = 1 + late"
    ),
    "a setting of one step": lines(
        "model.bonus = 1\nbonus = vars(model).get", "if step == 3: model.bonus = 2", top="scale = bonus('bonus')"
    ),
    "a hook by its name": lines(NOAM + "def fire(name): getattr(noam, name)()", "fire('advance')"),
    "a count that renews a meter": lines(
        "it, meter = 0, slice(0)", "it += 1\nif it % 4 == 0: use(meter); meter = slice(0)", top="scale = it"
    ),
    "done once": lines("done = False", "if step > 2 and not done: optimizer.param_groups[0]['lr'] /= 2; done = True"),
    "a count in a forward": lines(ANNEALED, top="scale = gates(1)"),
    "in a part of the model": lines(ANNEALED + "model.gates = gates", top="scale = model.gates(1)"),
    "a count that a forward reads": lines(
        "own = types.SimpleNamespace(it=0)\n"
        "class Of(torch.nn.Module):\n    def forward(self): return own.it\nof = Of()",
        "own.it += 1",
        top="scale = of()",
    ),
    "a count in a hook": lines(
        COUNTER + "same = torch.nn.Identity()\ndef hook(_, x, y): return y * count()\nsame.register_forward_hook(hook)",
        top="scale = same(1)",
    ),
    "a library's count": lines(CONTROLLER, "controller.update()", top="scale = controller.value"),
    "a library's schedule": lines("import library\nwarmup = library.Warmup(optimizer)", "warmup.dampen()"),
    "an iterator of its own": lines(
        "class Up:\n    n = 0\n    def __next__(self): self.n += 1; return self.n\nup = Up()", top="scale = next(up)"
    ),
    "numpy's generator": lines("import numpy\nrng = numpy.random.default_rng(0)", top="scale = rng.beta(1, 1)"),
    "Python's generator": lines("import random\nrng = random.Random(0)", top="if rng.random() < 0.5: scale = 2"),
    "torch's generator": lines("g = torch.Generator().manual_seed(0)", top="scale = torch.rand((), generator=g)"),
    "a history": lines("losses = []", "losses.append(measure())", after="results.extend(losses)"),
    "a history in the loop's file": lines("losses = []", "losses.append(step); torch.save(losses, out / 'losses')"),
    "with tensors and times": lines(
        "steps, losses, times = [], [], []",
        "steps.append(step); losses.append(loss); times.append(time.time())",
        after="results.extend((a, b.item()) for a, b, _ in zip(steps, losses, times, strict=True))",
    ),
    "with arrays in rows": lines(
        "rows = []",
        "rows.append({'step': step, 'weights': model.weight.detach().numpy().copy(), 'wide': torch.full([999], step)})",
        after="results.append(repr(rows))",
    ),
    "in a dict of lists": lines(
        "log = {'loss': [], 'step': []}", "log['loss'].append(measure())", after="results.append(dict(log))"
    ),
    "by computed names": lines(
        "log = collections.defaultdict(list)",
        "for name in 'ab': log[name].append(step)\nlog['c'].append(step)",
        after="results.append(dict(log))",
    ),
    "by step": lines("log = {}", "log[step] = measure()", after="results.append(log)"),
    "with a count and a sum": lines(
        "log, it, total = [], 0, 0",
        "it += 1; total += step\nif it % 4 == 0: log.append((it, total)); total = 0",
        after="results.append(log)",
    ),
    "a history that a caller reads": lines(
        "own = types.SimpleNamespace(log=[])\ndef report(): results.extend(own.log)",
        "own.log.append(step)",
        after="report()",
    ),
    "rows of a dataclass": lines(
        "import datetime\nRow = dataclasses.make_dataclass('Row', ['step', 'day'], frozen=True)\nrows = []",
        "rows.append(Row(step, (datetime.datetime(2000, 1, step), datetime.timedelta(step / 7))))",
        after="results.append(repr(rows))",
    ),
    "an array that is filled": lines("log = torch.zeros(13)", "log[step] = step", after="results.append(log.tolist())"),
    "an array that grows": lines(
        "import numpy as np\nlog = np.zeros(0)", "log = np.append(log, step)", after="results.append(log.tolist())"
    ),
    "a set and a counter": lines(
        "seen, counts = set(), collections.Counter()",
        "seen.add(step); counts.update([step % 2])",
        after="results.append((seen, counts))",
    ),
    "a setting for the next step": lines(SLOPES, "model.slopes[0].negative_slope = step", top=BY_SLOPES),
    "of each module": lines(
        SLOPES,
        "for each in model.modules():\n    if hasattr(each, 'inplace'): each.negative_slope *= 1.1",
        top=BY_SLOPES,
    ),
    "by apply": lines(
        SLOPES + "def set_slope(each): each.negative_slope = run.step_number", "model.apply(set_slope)", top=BY_SLOPES
    ),
    "by a method of each": lines(
        ANNEALED.replace("self.training", "False").replace(
            "gates =", "    def step(self): self.calls += 1\nmodel.gates ="
        ),
        "for each in model.gates[1:]: each.step()",
        top="scale = model.gates(1)",
    ),
    "a setting of the loss": lines(
        "judge = torch.nn.HuberLoss()", "judge.delta = 1 / step", top="scale = judge(torch.ones(1), torch.zeros(1))"
    ),
    "a count of a module in the state": lines(ANNEALED + "state['gates'] = gates", top="scale = gates(1)"),
    "a library's metric": lines(
        "import library\nsum_ = library.Sum()", "sum_.add(step)", after="results.append(sum_.get())"
    ),
    "a count of a later phase": lines(
        "it, phase = 0, 'early'", "if phase == 'late': it += 1\nif step > 2: phase = 'late'", top="scale = 1 + it"
    ),
    "two of them": lines(
        "import library\na, b = library.Sum(), library.Sum()",
        "a.add(step); b.add(1)",
        after="results.append((a.get(), b.get()))",
    ),
    "two hooks of one class": lines(
        "class Hook:\n    n = 0\n    def __call__(self, _, x, y): self.n += y; return self.n\n"
        "same = torch.nn.Identity(); same.register_forward_hook(Hook()); same.register_forward_hook(Hook())",
        top="scale = same(1)",
    ),
    "many tensors": lines(
        "log = alias = []",
        "log.extend(torch.arange(300).view(100, 3).bfloat16() * step)",
        after="results.append(torch.stack(alias).tolist())",
    ),
    "in nested dicts": lines(
        "log = collections.defaultdict(lambda: collections.defaultdict(list))",
        "log['train']['loss'].append(step)",
        after="results.append(log['train']['loss'])",
    ),
    "an object by a computed key": lines(
        METER + "meters = {name: Meter() for name in 'ab'}",
        "meters['ab'[step % 2]].add(step)",
        after="results.extend(each.total for each in meters.values())",
    ),
    "a long list of them": lines(
        METER + "meters = [Meter() for _ in range(9)]", top="scale = meters[run.step_number % 2].add(1)"
    ),
    "in nested dicts of them": lines(
        METER + "meters = {'train': {'a': Meter()}}",
        "for group in meters.values():\n    for name, each in group.items(): each.total += 1",
        top="scale = meters['train']['a'].total",
    ),
    "either of two": lines(METER + "a, b = Meter(), Meter()", top="scale = (a if run.step_number % 2 else b).add(1)"),
    "a function by a computed key": lines(
        COUNTER + "calls = {0: count, 1: count}", top="scale = calls[run.step_number % 2]()"
    ),
    "a module by a computed key": lines(ANNEALED + "heads = {0: gates}", top="scale = heads[run.step_number * 0](1)"),
    "a library's collection": lines(
        "import library\nsums = library.Sums({'a': library.Sum()})",
        "sums.add(step)",
        after="results.append(sums['a'].get())",
    ),
    "an entry that a computed key reads": lines(
        "counts = {'a': 0}", "counts['a'] += 1", top="scale = counts[min(counts)]"
    ),
    "a count that only a lambda reads": lines("it = 0\nweight = lambda: it", "it += 1", top="scale = weight()"),
    "or a schedule": lines(
        "it = 1\nschedule = state['schedule'] = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1 / it)",
        "it += 1; schedule.step()",
    ),
    "or getattr": lines("own = types.SimpleNamespace(a=0)", "own.a += 1", top="scale = getattr(own, min('a'))"),
    "a sum of the weights": lines("kept = 0", "kept += model.weight.detach()", after="results.append(kept.tolist())"),
    "a library's mean": lines(
        "import library\nown = library.Controller()", "own.update()", after="results.append(own.value)"
    ),
    "a total by get": lines("own = {}", "own['a'] = own.get('a', 0) + step", after="results.append(dict(own))"),
    "a total by default": lines(
        "own = collections.defaultdict(int)", "own['a'] += step", after="results.append(dict(own))"
    ),
    "a name for getattr": lines(
        "own, phase = types.SimpleNamespace(early=1, late=2), 'early'",
        "if step == 3: phase = 'late'",
        top="scale = getattr(own, phase)",
    ),
    "of a method": lines(
        "class Own:\n    def of_early(self): return 1\n    def of_late(self): return 2\nown, phase = Own(), 'early'",
        "if step == 3: phase = 'late'",
        top="scale = getattr(own, f'of_{phase}')()",
    ),
    "a list that begins anew at times": lines(
        "kept = []", "if step % 4 == 1: kept = []\nkept.append(step)", top="scale = 1 + sum(kept)"
    ),
    "a dict that the loop makes": lines(
        "own = {}", top="if not own: own = collections.Counter()\nown[run.step_number % 2] += 1; scale = own[0]"
    ),
    "a total": lines("total = 0", "total += step", after="results.append(total)"),
    "the last measure": lines("last = None", "if step % 99 == 5: last = measure()", after="results.append(last)"),
}

LEFT_ALONE = {
    "a count for a log": lines(
        "it = 0", "it += 1\nif it % 2 == 0: print(it, optimizer.param_groups[0]['lr'], measure())"
    ),
    "a log that is opened": lines(
        "it = 0", "if it == 0: log = open(os.devnull, 'w')\nlog.write(''); it += 1", after="log.close()"
    ),
    "a mask that is made": lines("it = 0", "it += 1", top="if it == 0: mask = torch.ones(())\nscale = mask"),
    "a flag of a set-up": lines("ready = False", top="if not ready: mask, ready = torch.ones(()), True\nscale = mask"),
    "work for each epoch": lines(
        "last = -1", top="if run.step_number // 5 != last: last = run.step_number // 5; w = 1 + last\nscale = w"
    ),
    "a save by the clock": lines(
        "last = time.monotonic()", "if time.monotonic() - last > 600: last = time.monotonic(); save()"
    ),
    "the lowest loss for a log": lines(
        "lowest = 9", "if run.is_first and measure() < lowest: lowest = measure(); print(lowest)"
    ),
    "a sum within a step": lines("total = 0", "total = 0\nfor each in range(3): total += each\nif total > 1: save()"),
    "a record that a setting overrules": lines(
        "lowest, always = 9, True", "if run.is_first and (measure() < lowest or always): lowest = measure(); save()"
    ),
    "a record that is switched off": lines(
        "lowest, keeps = 9, False", "if keeps and run.is_first and measure() < lowest: lowest = measure(); save()"
    ),
    "a record that another mode would keep": lines(
        "lowest, mode = 9, 'last'",
        "if mode == 'best' and run.is_first and measure() < lowest: lowest = measure(); save()",
    ),
    "a record in the state": lines(
        "best = state['best'] = {'loss': 9}", "if measure() < best['loss']: best['loss'] = measure(); save()"
    ),
    "a record in a file": lines(
        "lowest, file = 9, out / 'lowest'",
        "if run.is_first:\n"
        "    if file.exists(): lowest = torch.load(file)\n"
        "    if measure() < lowest: lowest = measure(); save(); torch.save(lowest, file)",
    ),
    "a progress bar": lines("", "if i % 2 == 0: print(i, measure())", header=f"i, _ in enumerate(tqdm({BATCHES}))"),
    "a first batch": lines(top="if i == 0: mask = torch.ones(())\nscale = mask", header=ENUMERATED),
    "a name that is used twice": lines(body="loss = loss / (i + 1); print(loss)", header=ENUMERATED),
    "an inner loop's index": lines(
        top="for i in range(2): scale += i\nscale += sum(i for i in (1,))", header=ENUMERATED
    ),
    "beside the loss": lines(
        "def both(i): return {'scale': 2, 'text': str(i)}, i",
        top="(made, _) = both(i); scale = made['scale']",
        header=ENUMERATED,
    ),
    "eval mode": lines(body="if i % 3 == 2: model.eval(); model.cached = True; model.train()", header=ENUMERATED),
    "a log in JSON": lines(
        "import json", "if i % 2: json.dumps({'lr': optimizer.param_groups[0]['lr']})", header=ENUMERATED
    ),
    "a range of data": lines(top="scale = len(x)", header=f"x, _ in zip({BATCHES}, [0] * 99)"),
    "an object that is made once": lines(
        "mask = None", top="if mask is None: mask = slice(len(x))\nscale = mask.stop", header=f"x in {BATCHES}"
    ),
    "an object for each length": lines(
        "masks = {}",
        top="if len(x) not in masks: masks[len(x)] = slice(len(x))\nscale = masks[len(x)].stop",
        header=f"x in {BATCHES}",
    ),
    "an enum": lines(
        "import enum\nPhase = enum.StrEnum('Phase', 'a b')\nphase = Phase.a",
        top="if run.step_number > 3: phase = Phase.b\nscale = 1 + (phase == Phase.a)",
    ),
    "a named first batch": lines(
        top="is_new = i == 0\nif is_new: mask = torch.ones(())\nscale = mask", header=ENUMERATED
    ),
    "a switch for each epoch": lines(
        "last = -1",
        top="if run.step_number // 4 != last:\n"
        "    last = run.step_number // 4; model.train(last < 1); torch.save(model, os.devnull)\n"
        "scale = last + int(vars(model)['training'])",
    ),
    "a bar for each epoch": lines(
        "last, bar = -1, None", "if step // 4 != last: last, bar = step // 4, slice(0); save()\nuse(bar.stop)"
    ),
    "a cache of features": lines(
        "cache = {}",
        top="key = x.sum().item()\nif key not in cache: cache[key] = slice(key)\nscale = cache[key].stop",
        header=f"x in {BATCHES}",
    ),
    "the best or by the clock": lines(
        "from timeit import default_timer as timer\nlast = timer()",
        "if run.is_first and (measure() == 0 or timer() - last > 600): save(); last = timer()",
    ),
    "a tokenizer that is saved once": lines(
        "tokenizer, done = types.SimpleNamespace(save_pretrained=use), False",
        "if run.is_first and not done: tokenizer.save_pretrained(out); done = True",
    ),
    "a file of figures": lines(body="torch.save(measure(), os.devnull + '' * i)", header=ENUMERATED),
    "a table in a forward": lines(ROTARY, top="scale = rotary(len(x))", header=f"x in {BATCHES}"),
    "a buffer in a forward": lines(
        ROTARY.replace("self.length, self.table = length, slice(length)", "self.grow(length)")
        .replace("self.table.stop", "len(self.table)")
        .replace(
            "rotary = ",
            "    def grow(self, n): self.length = n; self.register_buffer('table', torch.ones(n))\nrotary = ",
        ),
        top="scale = rotary(len(x))",
        header=f"x in {BATCHES}",
    ),
    "a library's cache": lines(CONTROLLER, top="scale = controller.convert(loss if run.step_number > 99 else 1)"),
    "a bar's count": lines("bar = tqdm(total=9)", "bar.update(); bar.set_postfix(loss=loss)", after="bar.close()"),
    "losses for a mean": lines("losses = []", "if run.is_first: losses.append(step); print(sum(losses[-9:]))"),
    "the first parameter": lines(top="scale = next(model.parameters()).numel() + next(iter([1]))"),
    "an iterator for a log": lines("colors = iter(range(99))", "print(next(colors))"),
    "a log for each process": lines(
        "log = open(out.parent / f'{os.getpid()}', 'w')", "log.write('')", after="log.close()"
    ),
    "a log that only the first begins": lines(
        "path = out.parent / 'log'\nif not path.exists(): path.write_text('step')",
        "with open(path, 'a') as log: log.write('')",
    ),
    "a logger that begins only a new log": lines(
        LOGGER.replace("\n        open(path", "\n        if path.exists(): return\n        open(path")
        + "logger = Logger(out.parent / 'log')",
        "logger.add()",
    ),
    "a logger for another file": lines(
        LOGGER + "Logger(out.parent / 'other'); (logger := Logger(out.parent / 'config')).path = out.parent / 'log'",
        "logger.add()",
    ),
    "a count of a list": lines(
        "n, kept = 0, []",
        "kept.append(torch.ones(3)); n += 1\nif n >= 4: use(torch.cat(kept).view(n, 3)); kept.clear(); n = 0",
    ),
    "a result's file": lines("file = open(out.parent / 'result', 'w')", after="file.close()"),
    "uploads of the first": lines("uploads = []", "if run.is_first: uploads.append(slice(0))", after="use(uploads)"),
    "lines that the first buffers": lines(
        "buffer = []",
        "if run.is_first:\n    buffer.append(step)\n    if step % 4 == 0: buffer.clear()",
        after="torch.save(buffer, os.devnull)",
    ),
    "a list that the first prints": lines(
        "log = []", "if run.is_first: log.append(step)", after="sys.stdout.write(str(log))"
    ),
    "a file that is written anew": lines(
        "file = open(out.parent / 'progress', 'w')", "file.write(str(step)); file.seek(0)", after="file.close()"
    ),
    "two files by one parameter": lines(
        "def begin(path): path.write_text('')\n"
        "def add(path): path.open('a').close()\n"
        "path = out.parent / 'config'\nbegin(path); path.write_text('')",
        "add(out.parent / 'log')",
    ),
    "a constant beside the batches": lines(
        "import itertools", top="scale = two", header=f"_, two in zip({BATCHES}, itertools.repeat(2))"
    ),
    "the first as the last test": lines(top="if run.step_number % 4 == 0 and run.is_first: save()"),
}

ON_ONE_REPLICA = "{}` for the weights that it saves, but changes it on only one replica"
REFUSED = {
    "the lowest loss of the first": (
        lines("lowest = 9", "if run.is_first and measure() < lowest: lowest = measure(); save()"),
        ON_ONE_REPLICA.format("lowest"),
    ),
    "also in the state": (
        lines(
            "best = state['best'] = {'loss': 9}",
            "if not run.is_first: continue\nif measure() < best['loss']: best['loss'] = measure(); save()",
        ),
        ON_ONE_REPLICA.format(r"best\['loss'\]"),
    ),
    "in evaluate": (
        lines(
            "own = types.SimpleNamespace(low=9)\nglobal evaluate\n"
            "def evaluate():\n    if measure() < own.low: own.low = measure(); save()"
        ),
        ON_ONE_REPLICA.format("own.low"),
    ),
    "a file's name of the first": (
        lines("lowest = 9", RECORD + "if run.is_first: save(path := f'{step}')", after="use(path)"),
        ON_ONE_REPLICA.format("path"),
    ),
    "enumerate in a progress bar": (
        lines(top="scale = i", header="i, _ in bar").replace(
            "    for i", f"    bar = tqdm(enumerate({BATCHES}))\n    for i"
        ),
        "`i` for the loss",
    ),
    "the first of before the loop": (
        lines(body="if is_main: save()").replace("    for _", "    is_main = run.is_first\n    for _"),
        "what run.is_first was before the loop",
    ),
    "an object of one step": (
        lines(
            "judge = torch.nn.L1Loss()", "if step == 3: judge = torch.nn.MSELoss()", top="scale = judge(*torch.eye(2))"
        ),
        "assigns `judge` for the loss at certain steps",
    ),
    "enumerate for a branch": (
        lines(top="early = i < 8\nif early: scale = 0.1", header=ENUMERATED),
        "`i` for the loss",
    ),
    "enumerate for the loss": (lines(top="scale = i", header=ENUMERATED), "`i` for the loss.*run.step_number"),
    "enumerate for a schedule": (
        lines(SCHEDULE, "if i % 5 == 4: schedule.step()", header=ENUMERATED),
        "`i` for `schedule`",
    ),
    "a range for a file's name": (
        lines(body="save(f'{i}')", header=f"i, _ in zip(range(99), {BATCHES})"),
        "`i` for the weights",
    ),
    "a file that a count opens": (
        lines("it = 0", "if it == 0: log = open(os.devnull, 'w'); log.close()\nuse(log); it += 1", top="scale = it"),
        "needs the script's `log` .* for the loss, but cannot get this TextIOWrapper",
    ),
    "a count of accumulated batches": (
        lines("it = 0", top="it += 1; scale = it", header=ACCUMULATING),
        "counts its batches in `it` .* for the loss, and a step has 2",
    ),
    "an iterator": (lines("rates = iter(range(99))", top="scale = next(rates)"), "draws from `rates` .* for the loss"),
    "an iterator that the loop makes": (
        lines("more = None", top="if more is None: more = iter(range(99))\nscale = next(more)"),
        "draws from `more`",
    ),
    "further data": (lines(top="scale = x", header=f"_, x in zip({BATCHES}, [1] * 99)"), r"draws from `\[1\] \* 99`"),
    "a history of the first": (
        lines("losses = []", "if run.is_first: losses.append(step)", after="torch.save(losses[1:], out / 'a')"),
        "reports `losses`, but adds to it on only one replica",
    ),
    "beside the weights": (
        lines("losses = []", "if run.is_first: losses.append(step); torch.save({'n': losses}, os.devnull)"),
        "reports `losses`",
    ),
    "a sum of the first": (
        lines("total = 0", "if run.is_first: total += step", after="torch.save(total, out / 'a')"),
        "reports `total`, but adds to it on only one replica",
    ),
    "a record of the first by a computed key": (
        lines(STOPPER + "own = {0: stopper}", "if run.is_first: own[step * 0](measure(), model)"),
        ON_ONE_REPLICA.format("best"),
    ),
    "or behind a dispatcher": (
        lines(
            STOPPER.replace("__call__", "on_step") + "def fire(event):\n    for each in sorted([stopper]):\n"
            "        if method := getattr(each, f'on_{event}', None): method(measure(), model)",
            "if run.is_first: fire('step')",
        ),
        ON_ONE_REPLICA.format("best"),
    ),
    "a factor that each epoch resets": (
        lines("last, tau = 0, 1.0", top="if run.epoch != last: last, tau = run.epoch, 1.0\ntau *= 0.5; scale = tau"),
        "changes `tau` for the loss in each batch",
    ),
    "a count that is reset after each batch's step": (
        lines(
            "last = n = 0",
            top="scale = n",
            after="        n += 1\n        if run.step_number // 5 != last: last, n = run.step_number // 5, 0",
        ),
        "changes `n` for the loss in each batch",
    ),
    "a cell of pandas": (
        lines("import pandas\nlog = pandas.DataFrame()", "log.loc[step, 'a'] = 1", after="log.to_csv(os.devnull)"),
        "needs the script's `log` .* cannot get this DataFrame",
    ),
    "a loop of its own count": (
        lines(top="next(batches); scale = i", header="i in itertools.count()").replace(
            "    for i", f"    batches = {BATCHES}\n    for i"
        ),
        "`i` for the loss",
    ),
    "a loop around": (
        lines(top="scale = i", header="_ in itertools.islice(batches, 4)").replace(
            "    for _", f"  batches = {BATCHES}\n  for i in range(3):\n    for _"
        ),
        "`i` for the loss",
    ),
    "a first batch before the loop": (
        lines().replace(f"for _ in {BATCHES}", f"next(batches := {BATCHES})\n    while next(batches)"),
        "asks for its first batch before its loop",
    ),
    "a history of enumerate": (lines("log = []", "log.append(i)", after="use(log)", header=ENUMERATED), "in `i` for"),
    "a history of objects": (
        lines("log = []", "log.append(slice(step))", after="torch.save(log, out / 'log')"),
        "needs the script's `log` .* for what it reports",
    ),
    "a table of pandas": (
        lines("import pandas\nlog = pandas.DataFrame({'a': []})", "log.loc[step] = 1", after="log.to_csv(os.devnull)"),
        "needs the script's `log` .* cannot get this DataFrame",
    ),
    "further data by a name": (
        lines(top="scale = x", header="_, x in both").replace(
            "    for _", f"    both = zip({BATCHES}, [1] * 99)\n    for _"
        ),
        "draws from",
    ),
    "a function for the next step": (
        lines("act = torch.relu", "act = torch.tanh if step > 3 else torch.relu", top="scale = act(torch.ones(()))"),
        "assigns `act` for the loss",
    ),
    "an iterator's method": (lines("rates = iter(range(99))", top="scale = rates.__next__()"), "draws from `rates`"),
    "further data with a count": (
        lines(top="scale = x", header=f"_, (__, x) in enumerate(zip({BATCHES}, [1] * 99))"),
        "draws from",
    ),
    "a log that the first empties at a resume": (
        lines(
            "path = out / 'log'\nis_main = True\nif is_main: path.write_text('step')\n"
            "def add(own): own.open('a').close()",
            "add(path)",
        ),
        "adds to own ",
    ),
    "a switch that saves": (
        lines("last = -1", "if step // 4 != last: last = step // 4; model.train(last < 1); save(f'{last}')"),
        "saves its weights in the block that changes `last`",
    ),
    "the first before the step": (
        lines(top="if run.is_first and run.step_number % 4 == 0: save()"),
        "make run.is_first the last test",
    ),
    "a log that is emptied": (
        lines("log = open(out / 'log.txt', 'w')", "print(step, file=log)"),
        "adds to log.txt .* each restart would empty",
    ),
    "a table that is emptied": (
        lines("import csv\ntable = csv.DictWriter(open(out / 'log.csv', 'w'), ['a'])", "table.writerow({})"),
        "adds to log.csv",
    ),
    "a log that a function begins": (
        lines(
            "def begin(folder):\n    path = os.path.join(folder, 'log')\n    open(path, 'w').close()\nbegin(out)",
            "open(f'{out}/log', 'a').close()",
        ),
        "adds to f'{out}/log'",
    ),
    "or a logger": (lines(LOGGER + "logger = Logger(out / 'log')", "logger.add()"), "adds to self.path"),
    "a log with a first line": (
        lines("(out / 'log').write_text('step')", "with open(out / 'log', 'a') as log: log.write('')"),
        "adds to out / 'log'",
    ),
}


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", CARRIED)
def test_a_restart_changes_the_result_only_without_what_the_run_carries(kind, is_in_function, result_of, monkeypatch):
    expected = result_of(CARRIED[kind], is_in_function=is_in_function)

    assert result_of(CARRIED[kind], restart=RESTART, is_in_function=is_in_function) == expected
    monkeypatch.setattr(UnseenChanges, "values", lambda _: {})
    monkeypatch.setattr(Remembered, "values", lambda _: {})
    monkeypatch.setattr(LostCopies, "look", lambda *_, **__: None)
    assert result_of(CARRIED[kind], restart=RESTART, is_in_function=is_in_function) != expected


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", LEFT_ALONE)
def test_what_a_restart_does_not_change_is_neither_refused_nor_carried(kind, is_in_function, result_of, monkeypatch):
    names, values = set(), Remembered.values
    monkeypatch.setattr(Remembered, "values", lambda self: names.update(self.names) or values(self))
    expected = result_of(LEFT_ALONE[kind], is_in_function=is_in_function)

    assert result_of(LEFT_ALONE[kind], restart=RESTART, is_in_function=is_in_function) == expected
    assert not names


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", REFUSED)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning")
def test_what_cannot_be_carried_is_refused_by_name(kind, is_in_function, result_of):
    text, message = REFUSED[kind]

    with pytest.raises(ConfigError, match=message):
        result_of(text, is_in_function=is_in_function)


@pytest.mark.parametrize(
    ("before", "change"),
    [("0", "own += 1"), ("torch.zeros(())", "own += 1"), ("[]", "own.append(1)")],
    ids=["number", "tensor", "list"],
)
def test_a_batch_that_ends_no_step_is_not_counted(before, change, run_as_launched, as_survivor):
    top = f"{change}; scale = torch.as_tensor(own).sum().item()"

    own = run_as_launched(TOP + lines(f"own = {before}", top=top, header=ACCUMULATING))["own"]

    assert torch.as_tensor(own).sum() == STEPS


@pytest.mark.parametrize("entry", ["", "state['g'] = "], ids=["in a variable", "in the state"])
def test_each_batch_of_a_step_gets_the_same_numbers_of_a_generator_as_each_rank_does(
    entry, run_as_launched, as_survivor
):
    before, top = f"g = {entry}torch.Generator().manual_seed(0)", "scale = torch.rand((), generator=g)"

    model = run_as_launched(TOP + lines(before, top=top, header=ACCUMULATING))["model"]

    generator = torch.Generator().manual_seed(0)
    assert model.weight[0, 0].item() == pytest.approx(sum(torch.rand((), generator=generator) for _ in range(STEPS)))


def test_a_generator_without_a_seed_keeps_its_own_numbers(result_of):
    text = lines("import random\nrng = random.Random()\nfirst = copy.copy(rng)", top="scale = rng.random()")

    after = f"[first.random() for _ in range({STEPS - RESTART})]; results += rng.random(), first.random()"
    own, expected = result_of(text + after, restart=RESTART)[2]

    assert own == expected


def test_only_the_call_of_a_helper_that_decides_on_a_save_waits_for_the_first(run_as_launched, tmp_path):
    before = "def is_main():\n    return results.append(run._loop._guards.remembered.asks_to_save()) or run.is_first"

    results = run_as_launched(TOP + lines(before, "if step == 5 and is_main(): save()", top="is_main()"), out=tmp_path)

    assert results["results"] == [False] * 5 + [True] + [False] * 7


def test_a_log_has_each_row_before_the_next_step(run_as_launched, tmp_path):
    before, body = "import csv\ntable = csv.writer(log := open(out / 'log', 'a'))", "table.writerow([step])"
    text = lines(before, body, top="results[:] = (out / 'log').read_text().split()", after="log.close()")

    assert run_as_launched(TOP + text, out=tmp_path)["results"] == list(map(str, range(1, STEPS)))


def test_threads_in_a_list_stay_behind_and_a_history_beside_them_does_not(result_of):
    body = "threads.append(threading.Thread(target=use)); threads[-1].start(); log.append(step)"
    text = lines("import threading\nthreads, log = [], []", body, after="[t.join() for t in threads]; results += log")

    assert result_of(text, restart=RESTART)[2] == list(range(1, STEPS + 1))


@pytest.mark.parametrize("entries", ["torch.ones(100, 999)", "zip(range(100), torch.ones(100))"])
def test_a_long_history_of_tensors_adds_at_most_one_to_the_state(entries, run_as_launched):
    body = f"log.extend({entries}); results[:] = run._loop._state.export()"

    assert len(run_as_launched(TOP + lines("log = []", body, after="use(log)"))["results"]) <= 2


def test_a_metric_that_only_the_first_computes_may_name_a_file(result_of):
    body = "if run.is_first: setattr(metric, 'to' + 'tal', 0); metric.add(step); save(str(metric.get()))"
    text = lines("import library\nmetric = library.Sum()", body)

    assert result_of(text, restart=RESTART) == result_of(text)


def test_an_evaluation_adds_to_a_history_but_does_not_advance_a_count_in_a_forward(run_as_launched):
    before = ANNEALED.replace("self.training", "True") + "log = []\ndef evaluate(): log.append(0); return gates(1)"
    body = "log.append(step); run._loop._evaluate_as_the_script(); results[:] = gates[1].calls, len(log)"
    text = lines(before, body, top="scale = gates(1)", after="use(log)")

    assert run_as_launched(TOP + text.replace("steps=12", "steps=12, evaluate=evaluate"))["results"] == [12, 24]


def test_a_count_at_the_beginning_of_each_step_is_neither_refused_nor_taken_back(run_as_launched):
    text = lines("it, begins = 0, True", top="if begins: it += 1\nscale = it", header=ACCUMULATING)

    assert run_as_launched(TOP + text.replace("if run.step", "if begins := run.step"))["it"] == STEPS


TRAINER = """
import transformers
class Net(torch.nn.Module):
    def forward(self, x): return {{"loss": -model.weight.sum()}}
class Callback(transformers.TrainerCallback):
    calls, lowest, log = 0, 9, results
    def {}
class Own(elastic_train.Trainer):
    calls = 0
    def compute_loss(self, *arguments, **named):
        self.calls += 1
        return super().compute_loss(*arguments, **named) * {}
(net := Net()).inner, callback = model, Callback()
options = dict(max_steps=12, logging_steps=1, max_grad_norm=0, report_to=[], use_cpu=True, disable_tqdm=True)
arguments = transformers.TrainingArguments(str(out), **options)
Own(net, arguments, train_dataset=[{{"x": 0}}] * 40, callbacks=[callback], optimizers=(optimizer, None)).train()
use(callback.log)
"""
OF_TRAINERS = {
    "a callback's count": (
        "on_step_begin(self, *_, **named): self.calls += 1; named['optimizer'].param_groups[0]['lr'] = self.calls",
        1,
    ),
    "a callback's history": ("on_log(self, _, state, *__, **___): self.log.append(state.global_step)", 1),
    "a subclass's count": ("on_save(self): pass", "self.calls"),
}


@pytest.mark.parametrize("kind", OF_TRAINERS)
def test_what_a_trainer_remembers_is_carried(kind, result_of, monkeypatch):
    text = TRAINER.format(*OF_TRAINERS[kind])
    expected = result_of(text)

    assert result_of(text, restart=RESTART) == expected
    monkeypatch.setattr(Remembered, "values", lambda _: {})
    monkeypatch.setattr(UnseenChanges, "values", lambda _: {})
    assert result_of(text, restart=RESTART) != expected


def test_a_callback_that_keeps_the_lowest_loss_of_its_evaluations_is_refused(result_of):
    method = (
        "on_evaluate(self, *_, metrics, **__):\n        if metrics['a'] < self.lowest: self.lowest = measure(); save()"
    )
    text = TRAINER.format(method, 1).replace("Own(net", "evaluate = (own := Own(net")

    with pytest.raises(ConfigError, match="lowest` for the weights that it saves, but changes it on only one replica"):
        result_of(text.replace(".train()", ")._held_out_loss; own.train()"))


def test_a_guard_is_not_taken_back_without_what_it_guards(run_as_launched, as_survivor):
    top = "if run.step_number > 3 and not done: done = True; rate /= 2\nscale = rate"

    assert run_as_launched(TOP + lines("done, rate = False, 1", top=top, header=ACCUMULATING))["rate"] == 0.5


@pytest.mark.parametrize(
    ("before", "top"),
    [
        ("mean = 0", "mean = 0.9 * mean + measure() / 99; scale = mean"),
        (ANNEALED.replace("+= 1", "+= x.shape[0]"), "scale = gates(torch.ones(1))"),
    ],
    ids=["a mean", "the place in a queue"],
)
def test_what_follows_from_accumulated_batches_is_no_count(before, top, result_of):
    text = lines(before, top=top, header=ACCUMULATING)

    assert result_of(text, restart=RESTART) == result_of(text)


@pytest.mark.parametrize(
    "loop",
    [f"for _ in {BATCHES}: train(stage)", f"[train(stage) for _ in {BATCHES}]"],
    ids=["a loop", "a comprehension"],
)
def test_the_loops_around_a_stage_and_after_it_count_no_batches(loop, run_as_launched):
    text = f"""
        def train(stage): (loss := -model.weight.sum() * stage).backward(); run.step(loss)
        def begin(): return elastic_train.join(model, optimizer, steps=12)
        for stage in range(1, 3):
            with begin() as run:
                {loop}
            for _ in range(2): next(model.parameters())
    """

    assert run_as_launched(TOP + textwrap.dedent(text))["model"].weight[0, 0].item() == 3 * STEPS


def test_alone_nothing_is_refused(tmp_path):
    (script := tmp_path / "train.py").write_text(text := TOP + REFUSED["enumerate for the loss"][0])
    exec(compile(text, script, "exec"), variables := {"__name__": "__main__"})

    assert variables["model"].weight[0, 0].item() == sum(range(STEPS))


NAMES = st.sampled_from("abc")
TERMS = NAMES | st.sampled_from(["0", "1", "2", "step", "measure()"])
STATEMENTS = st.recursive(
    st.builds("{} = {}".format, NAMES, TERMS)
    | st.builds("{} = {} < {}".format, NAMES, TERMS, TERMS)
    | st.builds("{} += {} % 3".format, NAMES, TERMS)
    | st.builds("{} = max({}, {})".format, NAMES, TERMS, TERMS)
    | st.builds("save(f'{{{}}}.pt')".format, TERMS)
    | st.builds("optimizer.param_groups[0]['lr'] *= 1 + {} % 2 / 8".format, TERMS),
    lambda inner: st.builds(
        lambda left, sign, right, block: f"if {left} {sign} {right}:\n" + textwrap.indent("\n".join(block), "    "),
        TERMS,
        st.sampled_from(["<", ">", "==", "% 2 =="]),
        TERMS,
        st.lists(inner, min_size=1, max_size=3),
    ),
    max_leaves=4,
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(STATEMENTS, min_size=1, max_size=4), TERMS, st.integers(1, STEPS - 1))
def test_fuzz_a_restart_changes_nothing_of_a_script_with_any_numbers(result_of, body, term, restart):
    text = lines("a = b = c = step = 0", "\n".join(body), top=f"scale = 1 + {term} % 3")

    assert result_of(text, restart=restart) == result_of(text)
