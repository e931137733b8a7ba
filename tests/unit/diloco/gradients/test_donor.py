"""A donor copies only what a joiner asks for, and only a state of one outer step."""

import threading
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import nn

from elastic_train.diloco.gradients.donor import PieceDonor
from elastic_train.diloco.gradients.model_state import WHOLE, ModelState, Piece
from elastic_train.lighthouse.members import CommitId

TIMEOUT_S = 30.0


def make_donor(on_copy=lambda point: None, idle_s=TIMEOUT_S):
    state = ModelState([nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))], [])
    return PieceDonor(state, dict, idle_s, on_copy), state


def test_a_copy_is_made_on_request_shared_by_joiners_and_outlasts_its_step():
    copies = []
    donor, state = make_donor(copies.append)
    for outer_step in range(5):
        donor.offer(CommitId(outer_step))
    assert not copies
    weights = state.weights()["0"].clone()

    snapshot = donor.make_snapshot(4, WHOLE.section, "1.1", 0.0)
    donor.withdraw()
    state.weights()["0"].add_(1)
    donor.offer(CommitId(5))

    assert donor.make_snapshot(4, WHOLE.section, "2.1", 0.0) is snapshot
    assert torch.equal(snapshot.sections[WHOLE.section]["0"], weights)
    assert len(copies) == 1


def test_a_state_that_is_gone_changing_or_not_there_yet_is_refused():
    donor, _ = make_donor()
    donor.offer(CommitId(4))
    assert [donor.make_snapshot(step, WHOLE.section, "1.1", 0.0) for step in (3, 5)] == [None, None]
    assert donor.make_snapshot(4, "outer", "1.1", 0.0) is None
    donor.withdraw()
    assert donor.make_snapshot(4, WHOLE.section, "1.1", 0.0) is None


def test_a_copy_is_freed_at_the_joiners_next_request_or_its_silence():
    donor, _ = make_donor(idle_s=0.0)
    donor.offer(CommitId(1))
    first, second = Piece(0, 1).section, Piece(1, 2).section
    donor.make_snapshot(1, first, "1.1", 0.0)
    donor.make_snapshot(1, second, "1.1", 0.0)
    donor.withdraw()
    assert [donor.make_snapshot(1, section, "1.1", 0.0) is None for section in (first, second)] == [True, False]

    donor.offer(CommitId(2))
    assert donor.make_snapshot(1, second, "1.1", 0.0) is None


def test_the_optimizer_waits_for_a_running_copy():
    copying, may_end, order = threading.Event(), threading.Event(), []

    def copy_slowly(point):
        copying.set()
        may_end.wait(TIMEOUT_S)
        order.append("copied")

    donor, _ = make_donor(copy_slowly)
    with ThreadPoolExecutor(2) as pool:
        snapshot = pool.submit(donor.make_snapshot, 1, WHOLE.section, "1.1", TIMEOUT_S)
        donor.offer(CommitId(1))
        assert copying.wait(TIMEOUT_S)
        withdrawn = pool.submit(lambda: (donor.withdraw(), order.append("withdrawn")))
        threading.Timer(0.1, may_end.set).start()
        withdrawn.result()

    assert (order, snapshot.result().header["outer_step"]) == (["copied", "withdrawn"], 1)
