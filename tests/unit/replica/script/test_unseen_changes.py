"""A restart changes nothing of a script that remembers something where its source does not show it."""

import json
import textwrap
from types import SimpleNamespace

import pytest
import torch

from elastic_train.config import ConfigError
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.unseen_changes import UnseenChanges
from tests.support.restarted_scripts import BATCHES, CALLBACK, METER, METRIC_LOGGER, RESTART, STEPS, TOP, lines

READ = "results.append({name: each.total for name, each in meters.items()})"
FILL = "for name in 'ab': meters[name].add(step)"
CHANGED = {
    "a callback that greets once": lines(
        CALLBACK.format("self.n += 1; optimizer.param_groups[0]['lr'] = self.n\n        if self.n == 1: print()"),
        "fire(0)",
    ),
    "with a time and numpy's flag": lines(
        "import datetime, numpy"
        + CALLBACK.format(
            "self.at, self.is_low = datetime.datetime.now(), numpy.less(x, 2)\n"
            "        if not self.best or x < self.best: self.best = x; save()"
        ),
        "fire(1 + measure())",
    ),
    "that cuts the rate once": lines(
        CALLBACK.format("if x > 2 and not self.done: self.done = True; optimizer.param_groups[0]['lr'] /= 2"),
        "fire(step)",
    ),
    "that halves it after a patience": lines(
        CALLBACK.format("self.n += 1\n        if self.n == 4: self.n = 0; set_rate()")
        + "def set_rate(): optimizer.param_groups[0]['lr'] /= 2",
        "fire(0)",
    ),
    "a bank beyond what is read of data": lines(
        "import numpy\nbank = numpy.zeros(5_000_000)\ndef put(x): bank[x] = x",
        "list(map(put, [step]))",
        top="scale = bank[:99].sum()",
    ),
    "a collator's count": lines(
        CALLBACK.format("self.n += 1; return self.n"),
        top="scale = _",
        header="_ in run.batches(range(50), 2, collate_fn=callback)",
    ),
    "a bank's data": lines(
        "bank = torch.zeros(99_999)\nput = lambda x: bank.data[7].add_(x)", "put(step)", top="scale = bank.sum()"
    ),
    "a defaultdict": lines(METER + "meters = collections.defaultdict(Meter)", FILL, after=READ),
    "with a lambda": lines(METER + "meters = collections.defaultdict(lambda: Meter())", FILL, after=READ),
    "made at their first use": lines(
        METER + "meters = {}",
        "for name in 'ab':\n    if name not in meters: meters[name] = Meter()\n    meters[name].add(step)",
        after=READ,
    ),
    "by setdefault": lines(METER + "meters = {}", "meters.setdefault(step % 2, Meter()).add(step)", after=READ),
    "one that is made once": lines(
        METER + "meter = None", top="if meter is None: meter = Meter()\nscale = meter.add(1)"
    ),
    "one for each epoch": lines(
        METER + "meter = Meter()", "if step % 7 == 5: save(str(meter.total)); meter = Meter()\nmeter.add(step)"
    ),
    "in a logger": lines(
        METRIC_LOGGER, "logger.update(a=step)", after="results.append([logger.a.total, logger.a.last])"
    ),
    "a logger for each epoch": lines(
        METRIC_LOGGER,
        "if step == 4: logger = Logger()\nlogger.update(**{'a' if step < 9 else 'b': step})",
        after="results.append([logger.a.total, logger.b.total, logger.out])",
    ),
    "with another object in it": lines(
        METER + "args, meters = Meter(), {}",
        "if step == 1: meters['a'] = Meter(); setattr(meters['a'], 'args', args)",
        after="results.append([each.args is args for each in meters.values()])",
    ),
    "of a library": lines(
        "import library\nown = collections.defaultdict(library.Controller)",
        "own[0].update()",
        top="scale = own[0].value",
    ),
    "setattr": lines("own = types.SimpleNamespace(a=1)", "setattr(own, 'a', step)", top="scale = own.a"),
    "setattr on a module": lines(
        "model.slopes = torch.nn.Sequential(torch.nn.LeakyReLU(1))",
        "model.apply(lambda each: setattr(each, 'negative_slope', step))",
        top="scale = -model.slopes(-torch.ones(()))",
    ),
    "a flag of a module": lines(
        "class Gate(torch.nn.Module):\n    hard = False\n    def forward(self): return 1 + self.hard\ngate = Gate()",
        "setattr(gate, 'hard', step > 2)",
        top="scale = gate()",
    ),
    "vars": lines(METER + "meter = Meter()", "vars(meter).update(total=meter.total + 1)", top="scale = meter.total"),
    "a slot": lines(
        "class Own: __slots__ = ('a',)\n(own := Own()).a = 1", "setattr(own, 'a', step)", top="scale = own.a"
    ),
    "a class": lines("class Own: a = 1", "setattr(Own, 'a', step)", top="scale = Own.a"),
    "partial": lines(METER + "add = functools.partial((meter := Meter()).add, 1)", top="scale = add()"),
    "map": lines(METER + "meter = Meter()", "list(map(meter.add, [1, 2]))", top="scale = meter.total"),
    "an operator": lines(
        METER.replace("def add", "def __lshift__") + "meter = Meter()", "meter << step", top="scale = meter.total"
    ),
    "a context": lines(
        METER + "Meter.__enter__, Meter.__exit__ = lambda self: self.add(1), use\nmeter = Meter()",
        top="with meter: scale = meter.total",
    ),
    "a hook of the optimizer": lines(
        "global calls\ncalls = 0\n"
        "def hook(*_):\n    global calls\n    calls += 1; model.weight.grad.mul_(calls)\n"
        "optimizer.register_step_pre_hook(hook)"
    ),
    "a closure in a hook": lines(
        "def make():\n    calls = 0\n"
        "    def hook(*_):\n        nonlocal calls\n        calls += 1; model.weight.grad.mul_(calls)\n"
        "    return hook\n"
        "optimizer.register_step_pre_hook(make())"
    ),
    "a hook of a tensor": lines(METER + "meter = Meter()\nmodel.weight.register_hook(lambda g: g * meter.add(1))"),
    "a hook that tests its count": lines(
        "class Hook:\n    t = 0\n    def __call__(self, *_):\n        self.t += 1\n"
        "        if self.t > 1: model.weight.grad.div_(self.t)\noptimizer.register_step_pre_hook(Hook())"
    ),
    "a name that another class tests": lines(
        METER + "class Other:\n    def show(self):\n        if self.total == 0: use()\nmeter = Meter()",
        "list(map(meter.add, [1]))",
        after="results.append(meter.total)",
    ),
    "a hook's default": lines(
        "def hook(g, calls=[0]): calls[0] += 1; return g * calls[0]\nmodel.weight.register_hook(hook)"
    ),
    "an object that only partial has": lines(METER + "add = functools.partial(Meter().add, 1)", top="scale = add()"),
    "a tensor with another name": lines(
        "total = torch.zeros(3)\nput = functools.partial(torch.Tensor.add_, total[:1], 1)",
        "put()",
        top="scale = total.sum()",
    ),
    "one of many counts": lines(
        "counts = [0] * 100\ndef hook(_): counts[80] += 1\nmodel.weight.register_hook(hook)", top="scale = counts[80]"
    ),
    "a list of banks": lines(
        "banks = [torch.zeros(64, 128)]\nput = lambda x: banks[0][x].add_(1)", "put(step)", top="scale = banks[0].sum()"
    ),
    "a count with what it counts": lines(
        "class Pool:\n    n = 0\n    def __init__(self): self.all = []\n"
        "    def __neg__(self): self.all.append(torch.ones(9999)); self.n += 1; return self.all[self.n - 1][0]\n"
        "pool = Pool()",
        top="scale = -pool * pool.n",
    ),
    "a list that only a lambda reads": lines(
        "log = []\nweight = lambda: 1 + len(log)", "log.append(step)", top="scale = weight()"
    ),
    "a tensor that only a library reads": lines(
        "import library\nsums = library.Sums({'a': library.Sum()}); sums['a'].total = torch.zeros(())",
        "sums.add(step)",
        after="results.extend(map(float, map(library.Sum.get, sums.values())))",
    ),
    "metrics that share their state": lines(
        "import library\nlogs = library.Logs([library.Log(), library.Log()])",
        "logs.add(step)",
        after="results.extend(logs[1].rows)",
    ),
    "a latch beside its count": lines(
        "class Own:\n    n, phase = 0, 'early'\n    def __neg__(self):\n        self.n += 1\n"
        "        if self.n == 3: self.phase = 'late'\n        return len(self.phase)\nown = Own()",
        top="scale = -own",
    ),
    "a handler": lines(
        "skipped = 0", "try: 1 / (step % 2)\nexcept ArithmeticError: skipped += 1", top="scale = skipped"
    ),
    "a history by a lambda": lines(
        "log = []\nnote = lambda x: log.append(x)", "note(step)", after="results.append([log])"
    ),
    "a dict by a lambda": lines(
        "log = {'model': model}\nnote = lambda x: log.update({x: x})",
        "note(step)",
        after="results.append([log.pop('model') is model, log])",
    ),
    "a bank": lines(
        "bank = torch.zeros(99_999)\nput = lambda x: bank[7].add_(x)", "put(step)", top="scale = bank.sum()"
    ),
    "an array": lines(
        "import numpy\nbank = numpy.zeros(300_000)\nput = lambda x: bank.put(x, x)",
        "put(step)",
        top="scale = bank.sum()",
    ),
    "a generator": lines("import random\nrng = random.Random(0)\ndraw = lambda: rng.random()", top="scale = draw()"),
    "another object": lines(
        METER + "own, late = Meter(), Meter(); late.total = 5; own.now = own",
        "if step == 3: setattr(own, 'now', late)",
        top="scale = own.now.total",
    ),
    "a library's wrapper": lines(
        "import library\nsum_ = library.Sum()", "list(map(sum_.add, [step]))", after="results.append(sum_.get())"
    ),
    "a library's object": lines(
        "import library\nown = library.Controller()\nupdate = lambda: own.update()", "update()", top="scale = own.value"
    ),
}

LEFT_ALONE = {
    "a count that sets up": lines(
        "class Own:\n    n = 0\n    def __neg__(self):\n        if self.n == 0: self.log = slice(0)\n"
        "        use(self.log); self.n += 1\nown = Own()",
        "-own",
    ),
    "a flag of a set-up": lines(
        "class Own:\n    ready = False\n    def __neg__(self):\n"
        "        if not self.ready: self.two, self.ready = slice(2), True\n        return self.two.stop\nown = Own()",
        top="scale = -own",
    ),
    "a count beside a file": lines(
        "class Own:\n    n = 0\n    def __neg__(self):\n        if self.n % 99 == 0: self.log = slice(0)\n"
        "        use(self.log); self.n += 1\nown = Own()",
        "-own",
    ),
    "an activation": lines(
        "(inner := torch.nn.ReLU()).register_forward_hook(lambda own, _, y: setattr(own, 'last', y))",
        top="inner(torch.ones(9999) * run.step_number)",
    ),
    "a bar beside a setting": lines(
        "own = types.SimpleNamespace(two=2, bar=None)",
        "if own.bar is None: own.bar = tqdm(total=12)\nown.bar.update()",
        top="scale = own.two",
        after="own.bar.close()",
    ),
    "with its epoch": lines(
        "class Own:\n    two, bar = 2, None\n    def show(self, epoch):\n"
        "        if epoch != getattr(self, 'epoch', None): self.epoch, self.bar = epoch, slice(0)\n"
        "        use(self.bar.stop)\nown = Own()",
        "own.show(run.epoch)",
        top="scale = own.two",
    ),
    "a tensor that torch cannot read": lines("bits = torch.empty(4, dtype=torch.bits16)"),
    "a flag that a signal sets": lines(
        "import signal\nclass Own:\n    stops = False\n    def stop(self, *_): self.stops = True\n"
        "own = Own()\nif not own: signal.signal(signal.SIGUSR1, own.stop)",
        "list(map(own.stop, [0]))\nif own.stops: save()",
    ),
    "a flag of a freezing": lines(CALLBACK.format("if not self.done: self.done = True; model.train(False)"), "fire(0)"),
    "a clock": lines(
        "class Own:\n    def __neg__(self): self.last = time.monotonic()\nown = Own()",
        "-own",
    ),
    "a table with its length": lines(
        "class Rotary(torch.nn.Module):\n    n = 0\n    def __neg__(self):\n"
        "        if self.n < 5: self.n = 5; self.register_buffer('table', torch.ones(5), persistent=False)\n"
        "        return len(self.table)\nrotary = Rotary()",
        top="scale = -rotary",
    ),
    "a cache of the data": lines(
        "cache, filled = torch.zeros(50), set()\ndef collate(at): cache[at] = 1; filled.update(at); return at",
        header="_ in run.batches(range(50), 2, collate_fn=collate)",
    ),
    "a cache of large tensors": lines(
        "cache = {}\nkeep = lambda at: cache.update({at: torch.ones(9999)})", "keep(step)"
    ),
    "views of the weights": lines(
        "weights, row = model.state_dict(), model.weight.data[0]", top="scale = 1 + row[0] / 99"
    ),
    "an object with a thread": lines(
        METER + "import queue\n(meter := Meter()).queue = queue.Queue()", "list(map(meter.add, [1]))"
    ),
    "a library's object for a log": lines("import library\nown = library.Controller()", "(lambda: own.update())()"),
    "one that the loop makes": lines(
        "import library\nown = None", "if own is None: own = library.Sum()\nown.add(1)", after="use(own)"
    ),
    "a library's cache": lines(
        "import library\nown = None", top="if own is None: own = library.Sum()\nscale = 1 + own.get()"
    ),
}


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", CHANGED)
def test_a_restart_changes_the_result_only_without_the_comparison(kind, is_in_function, result_of, monkeypatch):
    expected = result_of(CHANGED[kind], is_in_function=is_in_function)

    assert result_of(CHANGED[kind], restart=RESTART, is_in_function=is_in_function) == expected
    monkeypatch.setattr(UnseenChanges, "values", lambda _: {})
    assert result_of(CHANGED[kind], restart=RESTART, is_in_function=is_in_function) != expected


@pytest.mark.parametrize("is_in_function", [False, True])
@pytest.mark.parametrize("kind", LEFT_ALONE)
def test_what_belongs_to_a_process_stays_behind(kind, is_in_function, result_of, monkeypatch):
    carried, values = {}, UnseenChanges.values
    monkeypatch.setattr(UnseenChanges, "values", lambda self: carried.update(values(self)) or values(self))
    expected = result_of(LEFT_ALONE[kind], is_in_function=is_in_function)

    assert result_of(LEFT_ALONE[kind], restart=RESTART, is_in_function=is_in_function) == expected
    assert not carried


def test_a_copy_of_the_weights_travels_although_a_changed_dict_names_it(result_of):
    before = (
        "mean = copy.deepcopy(model).requires_grad_(False)\nown = {'mean': mean}\nnote = lambda x: own.update(last=x)"
    )
    text = lines(
        before,
        "note(step); mean.weight.lerp_(model.weight.detach(), 0.1)",
        after="results.append(mean.weight.tolist())",
    )

    assert result_of(text, restart=RESTART) == result_of(text)


TABLE = "table = [{'w': 1}, {'w': 5}]; own = types.SimpleNamespace(now=table[0])"
MEAN = "mean = {name: each.clone() for name, each in model.state_dict().items()}; kept = {}\n"
WATCH = """
def watch(factory):
    stats = collections.defaultdict(factory)
    def hook(_): stats[run.step_number // 5].append(1)
    model.weight.register_hook(hook)
    return stats
"""
SHARED = {
    "an entry of a constant table": lines(
        TABLE,
        top="setattr(own, 'now', table[run.step_number % 4 // 2]); scale = own.now['w']",
        after="results.extend(table)",
    ),
    "for the next step": lines(
        TABLE + "; now = table[0]", "now = table[step % 4 // 2]", top="scale = now['w']", after="results.extend(table)"
    ),
    "by an enum": lines(
        "import enum\nphases = list(enum.Enum('Phase', 'a b c'))\n"
        "table = {each: {'w': each.value} for each in phases}; now = table[phases[0]]",
        "now = table[phases[step // 4 % 3]]",
        top="scale = now['w']",
        after="results.extend(table.values())",
    ),
    "a new list in place of a constant": lines(
        "first = now = [1]", "if step == 3: now = [2]", top="scale = now[0]", after="results.append(first)"
    ),
    "a dict of weights in a dict to save": lines(
        MEAN,
        "mean['weight'].lerp_(model.weight.detach(), 0.1)\n"
        "kept.update(step=step, mean=mean); torch.save(kept, out / 'a')",
    ),
    "in a hidden one": lines(
        MEAN + "note = lambda **x: kept.update(x)",
        "mean['weight'].lerp_(model.weight.detach(), 0.1); note(step=step, mean=mean)",
        after="results.append(mean['weight'].tolist())",
    ),
    "a hook's defaultdict": lines(WATCH + "stats = watch(list)", after="results.append(dict(stats))"),
    "with a lambda": lines(WATCH + "stats = watch(lambda: [])", after="results.append(dict(stats))"),
    "one that the loop makes": lines(
        CALLBACK.format("self.best = self.best or collections.defaultdict(int); self.best[x] += 1"),
        "fire(step // 4)",
        after="results.append(dict(callback.best))",
    ),
    "a tensor that is also in a list which stays behind": lines(
        "a, b = [], []",
        "a.extend([value := torch.tensor(step), slice(0)]); b.append(value)",
        after="use(a); results.append(repr(b))",
    ),
}


@pytest.mark.parametrize("kind", SHARED)
def test_a_load_binds_each_name_to_the_object_that_the_sender_has_under_it(kind, result_of):
    assert result_of(SHARED[kind], restart=RESTART) == result_of(SHARED[kind])


def test_an_object_has_the_same_path_whichever_names_an_earlier_stage_has_left_for_it(run_as_launched, monkeypatch):
    paths, values = set(), UnseenChanges.values
    monkeypatch.setattr(UnseenChanges, "values", lambda self: paths.update(values(self)) or values(self))
    body = "for each in meters: list(map(each.add, [1]))"

    run_as_launched(TOP + METER + lines("meters = [Meter()]", body) + lines(body=body))

    assert paths == {"meters[0] / total"}


def test_a_loaded_count_still_takes_a_large_sum_along(result_of, monkeypatch):
    paths, values = set(), UnseenChanges.values
    monkeypatch.setattr(UnseenChanges, "values", lambda self: paths.update(values(self)) or values(self))
    before = CALLBACK.format("self.n += 1\n        if self.n > 4: self.total = self.total + torch.ones(9999)")

    result_of(lines(before, "fire(0); run._loop._state.export()"), restart=3)

    assert paths == {"callback / n", "callback / total"}


def test_a_change_in_the_last_step_before_a_restart_is_found(result_of):
    text = lines("own = types.SimpleNamespace(a=1)", f"if step == {RESTART}: setattr(own, 'a', 2)", top="scale = own.a")

    assert result_of(text, restart=RESTART) == result_of(text)


def test_a_generator_without_a_seed_keeps_its_own_numbers(result_of):
    before = "import random\nrng = random.Random()\nfirst, draw = copy.copy(rng), lambda: rng.random()"
    after = f"[first.random() for _ in range({STEPS - RESTART})]; results += rng.random(), first.random()"

    own, expected = result_of(lines(before, top="scale = draw()", after=after), restart=RESTART)[2]

    assert own == expected


@pytest.mark.parametrize(
    ("before", "top"),
    [
        ("import library\nown = collections.defaultdict(library.Sum)", "own[0].add(1); scale = own[0].get()"),
        (
            "import library\nown = collections.defaultdict(library.Sum)",
            "own[0].add(1); torch.save(own[0].get(), os.devnull)",
        ),
        (METER + "own = None", "if own is None: own = Meter(); own.cut = slice(0)\nscale = own.add(1)"),
        (
            "own = {}",
            "if not own: own = collections.defaultdict(lambda: 0)\nown[run.step_number] += 1; scale = len(own)",
        ),
        ("own = {}", "if not own: own = collections.defaultdict(lambda: 0)\nscale = own[0]; own[0] = measure()"),
    ],
    ids=["a module", "for a file", "with what cannot be carried", "with a lambda", "that only assigns"],
)
def test_an_object_that_the_loop_makes_and_that_cannot_be_carried_ends_the_run(before, top, result_of):
    with pytest.raises(ConfigError, match=r"needs the script's `own` (\(.*\) )?for .*make that object before the loop"):
        result_of(lines(before, top=top))


def test_a_hook_that_draws_from_an_iterator_is_refused(result_of):
    with pytest.raises(ConfigError, match="a hook of the script draws from `calls`"):
        result_of(lines("calls = itertools.count()\nmodel.weight.register_hook(lambda g: g * next(calls))"))


def test_a_table_that_a_callback_fills_for_a_file_ends_the_run(result_of):
    before = "import pandas" + CALLBACK.format("log.loc[x] = x") + "log = pandas.DataFrame({'a': []})"

    with pytest.raises(ConfigError, match=r"needs the script's `log` for what it reports.*this DataFrame"):
        result_of(lines(before, "fire(step)", after="log.to_csv(os.devnull)"))


def test_a_loop_of_a_library_is_compared_too(result_of):
    text = METER + textwrap.dedent(f"""
        meter = Meter()
        def train(_):
            (loss := -model.weight.sum() * meter.add(1)).backward()
            run.step(loss)
        with elastic_train.join(model, optimizer, steps=12) as run:
            collections.deque(map(train, {BATCHES}))
    """)

    assert result_of(text, restart=RESTART) == result_of(text)


def test_the_script_can_free_an_object_in_its_loop(run_as_launched):
    before = METER + "import gc, weakref\nspare = Meter(); alive = weakref.ref(spare)"

    text = lines(
        before, "if step < 2: use(spare.total)\nif step == 2: del spare; gc.collect(); results.append(alive())"
    )

    assert run_as_launched(TOP + text)["results"] == [None]


def test_an_output_of_transformers_that_a_hook_keeps_does_not_spoil_the_state(result_of):
    before = (
        "from transformers.modeling_outputs import BaseModelOutput\nkept = {}\nkeep = lambda x: kept.update(last=x)"
    )
    text = lines(before, "keep(BaseModelOutput(torch.ones(1)))")

    assert result_of(text, restart=RESTART) == result_of(text)


def test_an_edited_state_calls_nothing_and_replaces_no_function(result_of, monkeypatch):
    before = (
        "class Own:\n    size = property(len, results.append)\n    def note(self): results.append(self)\n"
        "import library\nnote, a, b, c = Own().note, None, None, None"
    )
    edits = {
        "use": 1,
        "__name__": "other",
        "a": ["named", "note"],
        "b": ["record", "__main__.Own", ["size", 1]],
        # This file is among the script's, and must not name that class.
        "c": ["record", "library." + "warmup".title(), ["count", 1]],
    }
    load = ScriptState.load

    def load_edited(self, tensors):
        content = json.loads(tensors["json"].numpy().tobytes())
        content |= {f"unseen file __main__ / {name}": value for name, value in edits.items()}
        load(self, {"json": torch.frombuffer(bytearray(json.dumps(content).encode()), dtype=torch.uint8)})

    monkeypatch.setattr(ScriptState, "load", load_edited)
    text = lines(before, after="use(); results.extend([__name__, a, vars(b), c])")

    assert result_of(text, restart=RESTART)[2] == ["__main__", None, {"size": 1}, SimpleNamespace(count=1)]


def test_the_script_can_free_a_dict_in_its_loop(run_as_launched):
    before = "import gc, weakref\ncache = {'a': [torch.ones(9)]}; alive = weakref.ref(cache['a'][0])"

    text = lines(before, "if step == 2: cache = None; gc.collect()\nif step == 3: results.append(alive())")

    assert run_as_launched(TOP + text)["results"] == [None]
