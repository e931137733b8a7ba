"""A block that sets up each epoch runs again after a restart, and still resets its counts only once."""

import pytest

from tests.support.restarted_scripts import CALLBACK, METER, RESTART, lines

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
    before, top = BLOCKS[kind]
    text = lines(before, top=top)

    assert result_of(text, restart=restart) == result_of(text)
