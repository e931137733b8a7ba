"""A block that sets up each epoch runs again after a restart, and still resets its counts only once."""

import gzip
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from elastic_train.config import ConfigError
from elastic_train.replica.script.log_files import muted
from tests.support.restarted_scripts import BATCHES, CALLBACK, METER, RESTART, STEPS, lines

EPOCH = "(run.step_number - 1) // 4"
BLOCKS = {
    "a bar": (
        "last, n, bar = -1, 0, None",
        f"if {EPOCH} != last: last, n, bar = {EPOCH}, 0, slice(2)\nn += 1; scale = n * bar.stop",
    ),
    "a mode and a meter": (
        METER + "last, meter = None, Meter()",
        f"if {EPOCH} != last: last = {EPOCH}; model.train(last < 1); meter.total = 0\n"
        "scale = meter.add(1) + vars(model)['training']",
    ),
    "a count in the state": (
        "last, bar = -1, None; own = state['own'] = {'n': 0}",
        f"if {EPOCH} != last: last, bar, own['n'] = {EPOCH}, slice(2), 0\nown['n'] += 1; scale = own['n'] * bar.stop",
    ),
    "a batch that is changed in place": (
        "last, n, bar = -1, 0, None",
        f"if {EPOCH} != last: last, n, bar = {EPOCH}, 0, slice(2)\nn += 1; _ *= 2; scale = n * bar.stop + _.sum()",
    ),
    "a batch with a graph": (
        "last, n, bar, two = -1, 0, None, torch.tensor(2.0, requires_grad=True)",
        f"if {EPOCH} != last: last, n, bar = {EPOCH}, 0, slice(2)\nn += 1; scale = n * bar.stop * _",
        "_ in run.batches(range(50), 2, collate_fn=lambda rows: two * two)",
    ),
    "a hidden reset": (
        CALLBACK.format("self.n = x * (self.n + 1)") + "last, bar = -1, None",
        f"if {EPOCH} != last: last, bar = {EPOCH}, slice(2); fire(0)\nfire(1); scale = callback.n * bar.stop",
    ),
    "a hidden block with a rate": (
        CALLBACK.format(
            "if x != self.best:\n            self.best, self.n = x, 0; model.train(x < 1)\n"
            "            optimizer.param_groups[0]['lr'] /= 2\n        self.n += 1"
        ),
        f"fire({EPOCH}); scale = callback.n + vars(model)['training']",
    ),
}


@pytest.mark.parametrize("restart", [RESTART, 8], ids=["within an epoch", "at its end"])
@pytest.mark.parametrize("kind", BLOCKS)
def test_a_restart_changes_nothing(kind, restart, result_of):
    before, top, header = (*BLOCKS[kind], f"_ in {BATCHES}")[:3]
    text = lines(before, top=top, header=header)

    assert result_of(text, restart=restart) == result_of(text)


@pytest.mark.parametrize("restart", [RESTART, 8], ids=["within an epoch", "at its end"])
@pytest.mark.parametrize(
    "row",
    [
        "print(n, file=log); os.fsync(log.fileno())",
        "with open(file=out.parent / 'log', mode='a+') as own: own.seek(0); own.read(); print(n, file=own)",
        "with (out.parent / 'log').open('a') as own: print(n, file=own)",
    ],
)
def test_the_discarded_batch_adds_nothing_to_a_log(row, restart, result_of, tmp_path, monkeypatch):
    top = (
        f"if {EPOCH} != last:\n    {row}\n    last, n, bar = {EPOCH}, 0, slice(2)\nn += 1; scale = n * bar.stop\n{row}"
    )
    with (tmp_path / "log").open("a", buffering=1) as log:
        monkeypatch.setattr(sys, "log", log, raising=False)
        result_of(lines("last, n, bar, log = -1, 0, None, sys.log", top=top), restart=restart)

    assert (tmp_path / "log").read_text().split() == list("0" + "12344" * 2 + "1234")


def test_a_block_after_the_step_that_evaluates_and_resets_runs_once_in_an_epoch(result_of):
    body = (
        "total += step\nif step // 5 != last:\n"
        "    last = step // 5; model.eval(); _.to(float); model.train(); bar.set_postfix(a=1)\n"
        "    torch.save(total, out / f'{last}'); total = 0"
    )
    text = lines("last = total = 0; bar = tqdm(disable=True)", body)

    assert result_of(text, restart=7) == result_of(text)


@pytest.mark.parametrize("set_up", ["bar = slice(2)", "model.eval()", "torch.set_grad_enabled(True)"])
def test_one_that_also_sets_up_is_refused(set_up, result_of):
    body = f"if step // 5 != last: last, n = step // 5, 0; {set_up}\nn += 1; use(bar)"

    with pytest.raises(ConfigError, match=r"resets `n` after its step, in the block that changes `last`"):
        result_of(lines("last, n, bar = -1, 0, None", body, top="scale = n + model(torch.zeros(2).double())"))


def test_the_first_batch_within_an_epoch_is_read_as_the_script_has_set_that_up(result_of):
    top = f"if {EPOCH} != last: last, n, own.cut = {EPOCH}, 0, slice({EPOCH})\nn += 1; scale = n + _ + own.cut.stop"
    header = "_ in run.batches(range(50), 2, collate_fn=lambda rows: own.cut.stop)"
    text = lines("last, n, own = -1, 0, types.SimpleNamespace(cut=slice(9))", top=top, header=header)

    assert result_of(text, restart=RESTART) == result_of(text)


@pytest.mark.parametrize("restart", [RESTART, 8], ids=["within an epoch", "at its end"])
def test_a_log_for_each_epoch_has_its_first_line_and_each_row_once(restart, result_of, tmp_path):
    top = (
        f"if {EPOCH} != last:\n    last, n, bar = {EPOCH}, 0, slice(2)\n    path = out.parent / f'{{last}}.csv'\n"
        "    with open(path, 'a') as file:\n        if not path.stat().st_size: print('step', file=file)\n"
        "n += 1; scale = n * bar.stop\nwith open(path, 'a') as file: print(n, file=file)"
    )

    result_of(lines("last, n, bar = -1, 0, None", top=top), restart=restart)

    assert [each.read_text().split() for each in tmp_path.glob("*.csv")] == [["step", *"1234"]] * 3


@pytest.mark.parametrize("test", ["!=", ">"])
def test_a_joiner_whose_first_batch_was_of_the_next_epoch_still_begins_that(test, result_of):
    top = f"if {EPOCH} {test} last: last, n, bar = {EPOCH}, 0, slice(2)\nn += 1; scale = n * bar.stop"
    # The second process finds the first's file, and begins as such a batch would leave it.
    text = lines(
        "n, bar = 0, None\nlast, bar = (2, slice(2)) if (out / 'best').exists() else (-1, None)", "save()", top=top
    )

    assert result_of(text, restart=8) == result_of(text)


@pytest.mark.parametrize("stays_open", [False, True])
def test_a_file_that_the_discarded_batch_begins_is_kept_only_if_it_stays_open(stays_open, tmp_path):
    with ExitStack() as later:
        with muted([]):
            with (tmp_path / "log").open("a") as first:
                first.write("head ")
            file = later.enter_context((tmp_path / "log").open("a"))
            file.write(f"{(tmp_path / 'log').stat().st_size} ")
            if not stays_open:
                file.close()
        if stays_open:
            file.write("later")

    assert [each.read_text() for each in tmp_path.iterdir()] == ["head 0 later"] * stays_open


def test_after_a_finished_loop_a_switch_is_as_that_has_left_it(result_of):
    before, top = BLOCKS["a bar"]

    assert result_of(lines(before, top=top, after="results.extend([last, n])"), restart=STEPS)[2] == [2, 4]


def test_a_file_that_is_written_whole_while_logs_are_muted_has_its_content(tmp_path):
    (path := tmp_path / "temporary").touch()

    with muted([]):
        path.write_text("whole")
        path.replace(tmp_path / "saved")

    assert (tmp_path / "saved").read_text() == "whole"


@pytest.mark.parametrize(("opened", "expected"), [(Path.open, b"ac"), (gzip.open, b"abc")], ids=["plain", "gzip"])
def test_a_binary_log_that_stays_open_can_still_be_read(opened, expected, tmp_path):
    with opened(path := tmp_path / "log", "ab") as file:
        file.write(b"a")

    with ExitStack() as later:
        with muted([]):
            file = later.enter_context(opened(path, "ab"))
            file.write(b"b")
        file.write(b"c")

    with opened(path, "rb") as file:
        assert file.read() == expected


@pytest.mark.parametrize("restart", [RESTART, 8], ids=["within an epoch", "at its end"])
def test_the_discarded_batch_leaves_the_saves_of_earlier_steps_alone(restart, result_of):
    before, top = BLOCKS["a bar"]
    text = lines(before, top=top + "\nif run.step_number % 2 == 0: torch.save(n, out / str(run.step_number))")

    assert result_of(text, restart=restart) == result_of(text)


def test_an_evaluation_of_another_module_sets_nothing_up(result_of):
    body = "total += step\nif step // 4 != last:\n"
    body += "    last = step // 4; other.eval(); torch.save(total, out / str(last)); total = 0"
    text = lines("last, total, other = 0, 0, torch.nn.Dropout()", body)

    assert result_of(text, restart=RESTART) == result_of(text)
