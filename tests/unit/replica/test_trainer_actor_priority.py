"""Work in the background steps back, and nothing else does."""

import os
import sys

import pytest

from elastic_train.replica.trainer_actor import run_at_low_priority


def priority() -> int:
    return os.getpriority(os.PRIO_PROCESS, 0)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a thread has no priority of its own")
def test_low_priority_applies_only_to_the_working_thread() -> None:
    before, priorities = priority(), []
    run_at_low_priority(lambda: priorities.append(priority()))
    assert priorities == [19]
    assert priority() == before


def test_low_priority_work_passes_its_exception_on() -> None:
    with pytest.raises(ZeroDivisionError):
        run_at_low_priority(lambda: 1 / 0)
