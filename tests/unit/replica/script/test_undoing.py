"""A survivor's script counts as if it had one batch in each step."""

import textwrap

import pytest
import torch

from elastic_train.replica.script import unseen_changes
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.undoing import CarefulUndo, UndoRules
from tests.support.restarted_scripts import CALLBACK, METER, METRIC_LOGGER, STEPS, TOP, lines

COUNTED = {
    "by partial": (METER + "add = functools.partial((meter := Meter()).add, 1)", "add()", "meter.total"),
    "in a defaultdict": (METER + "own = collections.defaultdict(Meter)", "own[0].add(1)", "own[0].total"),
    "in a logger": (METRIC_LOGGER, "logger.update(a=1)", "logger.a.total"),
    "a number by a computed key": ("own = collections.Counter()", "own[min('a')] += 1", "own['a']"),
    "by a constant one": ("own = collections.defaultdict(int)", "own['a'] += 1", "own['a']"),
    "by get": ("own = {}", "own['a'] = own.get('a', 0) + 1", "own['a']"),
    "beside a smoothed loss": (
        "own, smooth = {'a': []}, None",
        "own[min(own)].append(1)\nif smooth is None: smooth = 1.0\nelse: smooth = 0.9 * smooth + 0.2\npass",
        "len(own['a'])",
    ),
    "in a large tensor": ("own = torch.zeros(300, 300)", "own = own + 1", "own[0, 0].item()"),
    "in place": ("own = torch.zeros(300, 300)", "own += 1", "own[0, 0].item()"),
    "in an array": ("import numpy\nown = numpy.zeros(2)", "own[run.step_number % 2] += 1", "own.sum()"),
}


@pytest.fixture
def with_batches_taken_over(run_as_launched, as_survivor):
    header = "_ in run.batches(range(50), 2, accumulate=2)"
    return lambda *parts, **named: run_as_launched(TOP + lines(*parts, **named, header=header), out=None)["results"]


@pytest.mark.parametrize("kind", COUNTED)
def test_a_batch_that_ends_no_step_is_not_counted(kind, with_batches_taken_over):
    before, change, count = COUNTED[kind]

    seen = with_batches_taken_over(
        before, f"results.append({count})", top=f"{change}; scale = {count}; results += [scale]"
    )

    # Those of a step's two batches, and after it. In the first steps the run has yet to find the count.
    assert seen[2::3] == list(range(1, STEPS + 1))
    assert seen[6:] == [step for step in range(3, STEPS + 1) for _ in range(3)]


def test_a_reset_that_a_guard_allows_once_is_not_taken_back(with_batches_taken_over):
    before = METER + "own, last = collections.defaultdict(Meter), 0"
    top = "if run.step_number // 5 != last: last = run.step_number // 5; own = collections.defaultdict(Meter)"

    assert with_batches_taken_over(before, "results.append(own[0].add(1))", top=top)[-4:] == [5, 1, 2, 3]


@pytest.mark.parametrize(
    ("before", "top"),
    [
        (
            CALLBACK.format("self.n += 1\n        if x > self.total: self.total = x; results.append(self.n)"),
            "fire(run.step_number // 5); count = callback.n",
        ),
        (
            "own = collections.defaultdict(int)",
            "own['n'] += 1; count = own['n']\n"
            "if run.step_number // 5 != own['last']: own['last'] = run.step_number // 5; results.append(count)",
        ),
        (
            "own = {'n': 0, 'last': 0}",
            "own[min('n')] += 1; count = own['n']\n"
            "if run.step_number // 5 != own['last']: own['last'] = run.step_number // 5; results.append(count)",
        ),
    ],
    ids=["hidden", "without a first value", "beside a computed key"],
)
def test_what_a_guard_allows_once_happens_once_and_its_count_stays_right(before, top, with_batches_taken_over):
    fifth, tenth = with_batches_taken_over(before, top=top + "\nscale = count")

    assert tenth - fifth == 5


def test_a_sum_that_a_guard_resets_advances_once_in_a_step(with_batches_taken_over):
    top = "if run.step_number // 5 != last: last = run.step_number // 5; total = 0\ntotal += 1; scale = total"

    assert with_batches_taken_over("last = total = 0", "results.append(total)", top=top) == [
        1,
        2,
        3,
        4,
        1,
        2,
        3,
        4,
        5,
        1,
        2,
        3,
    ]


def test_the_lines_after_a_step_find_the_entry_of_its_last_batch(with_batches_taken_over):
    top = "task = int(_[0]) % 7; tasks.setdefault(task, []).append(1)"

    assert (
        with_batches_taken_over("tasks = {}", "results.append(tasks[task][-1])", top=top, after="use(tasks)")
        == [1] * STEPS
    )


def test_a_hidden_guard_of_each_step_holds_when_a_replica_goes_missing(run_as_launched, as_survivor):
    before = CALLBACK.format("if x != self.n: self.n = x; optimizer.param_groups[0]['calls'] += 1")
    # The first batch of each early step does nothing, as if there were none.
    top = "if run.step_number > 4 or has_begun: fire(run.step_number)\nhas_begun = True"
    text = lines(
        before + "has_begun, optimizer.param_groups[0]['calls'] = False, 0",
        "has_begun = False",
        top=top,
        header="_ in run.batches(range(50), 2, accumulate=2)",
    )

    assert run_as_launched(TOP + text)["optimizer"].param_groups[0]["calls"] == STEPS


def test_a_take_back_keeps_no_activation_alive(run_as_launched):
    before = "import weakref\nkept = {'last': torch.ones(1)}\nkeep = lambda x: kept.update(last=x)"
    top = "last = weakref.ref(kept['last']); keep(torch.ones(99_999) * run.step_number); scale = kept['last'][0]"

    results = run_as_launched(TOP + lines(before, "if step > 1: results.append(last())", top=top))["results"]

    assert results == [None] * (STEPS - 1)


EPOCH = "run.step_number // 5"
AT_A_GUARD = {
    "a count that it resets": ("last = n = 0", f"if {EPOCH} != last: last, n = {EPOCH}, 0\nn += 1; scale = n"),
    "in a hidden object": (
        CALLBACK.format("if x != self.total: self.total, self.n = x, 0\n        self.n += 1"),
        f"fire({EPOCH}); scale = callback.n",
    ),
    "a count beside a cut of the rate": (
        CALLBACK.format("self.n += 1\n        if x > self.total: self.total = x; optimizer.param_groups[0]['lr'] /= 2"),
        f"fire({EPOCH}); scale = callback.n",
    ),
    "a factor beside it": (
        CALLBACK.format("self.total = 0.9 * self.total + 1") + "last = 0",
        f"if {EPOCH} != last: last = {EPOCH}\nfire(0); scale = callback.total + last",
    ),
    "factors in a dict": (
        "own, last = {'a': 1.0}, 0",
        f"if {EPOCH} != last: last = {EPOCH}\nfor name in own: own[name] *= 0.5\nscale = own['a'] + last",
    ),
    "a guard of each step": (
        CALLBACK.format("self.n += 1") + "last = 0",
        "if run.step_number != last: last = run.step_number\nfire(0); scale = callback.n + last",
    ),
    "one that counts after the step": (
        "last = n = 0",
        f"if {EPOCH} != last: last, n = {EPOCH}, 0\nscale = n",
        "n += 1",
    ),
    "in a dict": (
        "own, last = collections.Counter(), 0",
        f"if {EPOCH} != last: last = {EPOCH}; own.clear()\nown[min('n')] += 1; scale = own['n']",
    ),
}


@pytest.mark.parametrize("kind", AT_A_GUARD)
def test_all_batches_of_a_step_see_the_same_count_when_a_guard_fires(
    kind, with_batches_taken_over, run_as_launched, capsys
):
    before, top, *body = AT_A_GUARD[kind]
    top += "\nif run.step_number > 2: print('scale', scale)"

    def printed():
        return [line for line in capsys.readouterr().out.splitlines() if line.startswith("scale")]

    run_as_launched(TOP + lines(before, *body, top=top))
    expected = [each for each in printed() for _ in range(2)]
    with_batches_taken_over(before, *body, top=top)

    assert len(expected) == 2 * (STEPS - 2)
    assert printed() == expected


SUMS = {
    "in a variable": ("total, n = torch.zeros(5_000_000), 0", "total += 1; n += 1", "total[0] / n"),
    "in a dict": ("own, n = {'a': torch.zeros(9999)}, 0", "own[min(own)] += 1; n += 1", "own['a'][0] / n"),
    "in a hidden object": (
        CALLBACK.format("self.n += 1; self.total += 1") + "callback.total = torch.zeros(9999)",
        "fire(0)",
        "callback.total[0] / callback.n",
    ),
    "that makes it": (
        CALLBACK.format("self.n += 1; self.total += torch.ones(9999)"),
        "fire(0)",
        "callback.total[0] / callback.n",
    ),
}


@pytest.mark.parametrize("kind", SUMS)
def test_a_large_sum_goes_back_with_its_count(kind, with_batches_taken_over):
    before, top, mean = SUMS[kind]

    assert with_batches_taken_over(before, top=top, after=f"results.append(float({mean}))") == [1]


def test_a_factor_under_a_guard_of_each_step_is_the_same_for_all_batches_once_a_replica_is_missing(
    with_batches_taken_over,
):
    # The first batch of each early step does nothing, as if there were none.
    top = (
        "if (run.step_number > 4 or has_begun) and run.step_number != last: last = run.step_number; factor *= 0.5\n"
        "has_begun, scale = True, factor; results.append(factor)"
    )

    seen = with_batches_taken_over("last, factor, has_begun = 0, 1.0, False", "has_begun = False", top=top)

    assert seen[8:] == [0.5**step for step in range(5, STEPS + 1) for _ in range(2)]


def test_a_count_that_begins_while_a_replica_is_missing_advances_once_in_a_step(with_batches_taken_over, monkeypatch):
    monkeypatch.setattr(unseen_changes, "_TIME_PER_SEARCH", 1e9)
    top = "if run.step_number > 5: fire(0)"

    assert with_batches_taken_over(CALLBACK.format("self.n += 1"), top=top, after="results.append(callback.n)") == [
        STEPS - 5
    ]


def test_a_bank_of_features_is_not_copied_for_each_batch(run_as_launched, monkeypatch):
    sizes, clone = set(), torch.Tensor.clone
    monkeypatch.setattr(torch.Tensor, "clone", lambda self, **named: sizes.add(self.numel()) or clone(self, **named))
    before = "bank, small, n = torch.ones(5_000_000), torch.ones(9999), 0"

    run_as_launched(TOP + lines(before, top="n += 1; bank[n] *= 0.5; small[n] *= 0.5; scale = bank[n] + small[n]"))

    assert max(sizes) == 9999


AFTER_EACH_BATCH = {
    "what follows from a count": ("n, weight = 0, 0.0", "scale = weight", "n += 1; weight = n / 2", "pass"),
    "a count that a guard resets": (
        "last = n = 0",
        f"if {EPOCH} != last: last, n = {EPOCH}, 0\nscale = n",
        "n += 1",
        "pass",
    ),
    "what follows from that": (
        "last = n = weight = 0",
        f"if {EPOCH} != last: last, n = {EPOCH}, 0\nscale = weight",
        "n += 1; weight = n / 2",
        "pass",
    ),
    "a logger for each epoch": (
        METRIC_LOGGER,
        "pass",
        "if stepped or run.step_number > 2: logger.update(a=1)",
        "if step % 5 == 0: results.append(logger.a.total); logger = Logger()",
    ),
    "meters that a guard clears": (
        METER + "own, last = collections.defaultdict(Meter), 0",
        f"if {EPOCH} != last: last = {EPOCH}; own.clear()\nown[0].add(1)",
        "pass",
        "results.append(own[0].total)",
    ),
}


@pytest.mark.parametrize("kind", AFTER_EACH_BATCH)
def test_a_survivor_ends_as_with_one_batch_in_each_step(kind, run_as_launched, as_survivor):
    before, top, after_batch, body = AFTER_EACH_BATCH[kind]
    step = textwrap.indent(f"stepped = run.step(loss)\n{after_batch}\nif stepped:", " " * 8).lstrip()

    def result(accumulate):
        text = lines(before, body, top=top, header=f"_ in run.batches(range(50), 2, accumulate={accumulate})")
        variables = run_as_launched(TOP + text.replace("if run.step(loss):", step), out=None)
        return variables["model"].weight.tolist(), variables["results"]

    assert result(2) == result(1)


def test_what_follows_the_step_is_taken_back_in_a_variable_that_the_last_batch_has_found():
    own = {"n": 0}
    variables, undo = [Variable("own", lambda: own)], CarefulUndo(UndoRules(), ())
    undo.begin_batch([], [])
    undo.end_batch(variables, takes_back=False)

    undo.begin_batch(variables, [])
    undo.before_step()
    undo.after_no_step(variables)
    own["n"] += 1
    undo.end_batch(variables, takes_back=True)

    assert own == {"n": 0}
