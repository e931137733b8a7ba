"""The frame of small scripts whose weights, files and results show what a restart has lost."""

import textwrap

STEPS, RESTART = 12, 6
TOP = """
import collections, copy, dataclasses, functools, itertools, math, os, shutil, sys, time, types, torch, elastic_train
from tqdm import tqdm
model = torch.nn.Linear(2, 1, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(model.weight)
optimizer, state, results = torch.optim.SGD(model.parameters(), 1.0), {}, []
def measure(): return abs(model.weight[0, 0].item() - 3)
def save(name="best"): torch.save(model.state_dict(), out / name)
def use(*_): pass
"""
LOOP = """
{before}
with elastic_train.join(model, optimizer, state=state, steps=12) as run:
    for {header}:
        scale = 1
{top}
        loss = -model.weight.sum() * scale
        loss.backward()
        if run.step(loss):
            step = run.step_number
{body}
{after}
"""
BATCHES = "run.batches(range(50), 2)"
METER = """
class Meter:
    def __init__(self): self.total = 0
    def add(self, x): self.total += x; return self.total
"""
METRIC_LOGGER = """
class Smoothed:
    def __init__(self): self.last, self.total = collections.deque(maxlen=3), 0
    def update(self, value): self.last.append(value); self.total += value
class Logger:
    def __init__(self): self.meters, self.out = collections.defaultdict(Smoothed), out
    def update(self, **figures):
        for name, value in figures.items(): self.meters[name].update(value)
    def __getattr__(self, name): return self.meters[name]
logger = Logger()
"""
# The walk does not follow `map`.
CALLBACK = """
class Callback:
    n, total, best, done = 0, 0, None, False
    def __call__(self, x):
        {}
def fire(x): list(map(callback, [x]))
callback = Callback()
"""
LIBRARY = """
import functools, time, torch
class Sum(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.total, add = 0, self.add
        self.add = functools.wraps(add)(lambda x: add(x))
    def add(self, x): self.total += x
    def get(self): return self.total
class Sums(torch.nn.ModuleDict):
    is_sorted, order = False, None
    def add(self, x):
        if self.is_sorted:
            for name in self.order: getattr(self, name).add(x)
        else:
            for each in self.values(): each.add(x)
            self.order, self.is_sorted = sorted(self), True
class Log(torch.nn.Module):
    def __init__(self): super().__init__(); self.rows = []
class Logs(torch.nn.ModuleList):
    is_joined = False
    def add(self, x):
        for each in list(self)[: 1 if self.is_joined else None]: each.rows.append(x)
        self[1].rows, self.is_joined = self[0].rows, True
class Controller:
    def __init__(self): self.updates, self._value, self.cache, self.began = 0, 1, None, time.time()
    @property
    def value(self): return self._value
    def update(self):
        self.updates += 1
        self._value = self.updates / 2
    def convert(self, x):
        if self.cache is None:
            self.cache, self.is_ready = slice(2), True
        self.last, self.seconds = x, time.time() - self.began
        return self.cache.stop * self.is_ready
class Warmup:
    def __init__(self, optimizer): self.optimizer, self.count = optimizer, 0
    def dampen(self):
        self.count += 1
        for group in self.optimizer.param_groups:
            group["lr"] = self.count / 9
"""


def lines(before="", body="pass", *, top="pass", after="", header=f"_ in {BATCHES}"):
    top, body = textwrap.indent(top, " " * 8), textwrap.indent(body, " " * 12)
    return LOOP.format(before=before, header=header, top=top, body=body, after=after)
