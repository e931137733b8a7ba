"""How a slot's next incarnation tells a dead writer from one that its storage holds up."""

import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_train.replica.checkpoint import unfinished


def waited(monkeypatch, *, outage=(0.0, 0.0), read_s=0.0, dies_at=0.0):
    """Return when ``await_writers`` returns, with a pulse each 2 s. After the outage, the next one takes 3 s."""
    now = 0.0

    def sleep(seconds):
        nonlocal now
        now += seconds
        assert now < 1000, "it waits for a dead writer"

    def pulses(folder, slot):
        sleep(outage[1] - now if outage[0] <= now < outage[1] else read_s)
        return {"other": math.floor(min(outage[0] if outage[0] <= now < outage[1] + 3 else now, dies_at) / 2)}

    monkeypatch.setattr(unfinished, "runtime", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    monkeypatch.setattr(unfinished, "pulses", pulses)
    unfinished.await_writers(Path("checkpoint"), 0, own_pulse=Path("own"), pulse_s=2.0)
    return now


@pytest.mark.parametrize("outage", [(1.0, 60.0), (1.0, 7.5)])
def test_an_outage_does_not_make_a_writer_dead(monkeypatch, outage):
    assert waited(monkeypatch, outage=outage, dies_at=100.0) > 100.0


def test_a_dead_writer_is_given_up_even_on_storage_that_is_always_slow(monkeypatch):
    assert waited(monkeypatch) == 8.0
    assert waited(monkeypatch, read_s=3.0) < 100.0
