import math

import pytest

from elastic_train.config import LighthouseConfig
from elastic_train.tools.simulation.replicas import QuorumView, is_complete, is_complete_by_registry

LIGHTHOUSE = LighthouseConfig(min_replicas=2, join_timeout_ms=60_000, heartbeat_timeout_ms=5000)


@pytest.mark.parametrize(
    ("asked", "beating", "missing", "waited_s", "complete"),
    [
        pytest.param(4, 5, 0, 0.0, True, id="all of the last quorum have asked: no other replica is waited for"),
        pytest.param(1, 1, 0, 0.0, True, id="which holds for fewer than min_replicas as well"),
        pytest.param(3, 4, 1, 0.0, False, id="one that has just died still counts as living"),
        pytest.param(3, 3, 1, 0.0, True, id="it is known as dead"),
        pytest.param(3, 4, 1, 59.9, False, id="one that lives and does not ask is waited for"),
        pytest.param(3, 4, 1, 60.0, True, id="but not for ever"),
        pytest.param(2, 4, 2, 60.0, False, id="half of the living are too few: the other half might do the same"),
        pytest.param(3, 5, 2, 60.0, True, id="more than half are enough"),
        pytest.param(1, 1, 3, 60.0, False, id="fewer than min_replicas"),
        pytest.param(4, 4, None, 0.0, True, id="the first quorum, of all"),
        pytest.param(3, 4, None, 0.0, False, id="the first quorum, and one is late"),
    ],
)
def test_quorum_completes_by_the_rules_of_the_lighthouse(asked, beating, missing, waited_s, complete):
    quorum_view = QuorumView(asked=asked, beating=beating, missing=missing, waited_s=waited_s)
    assert is_complete(quorum_view, LIGHTHOUSE) is complete


@pytest.mark.parametrize(
    ("asked", "beating", "waited_s", "grace_s", "complete"),
    [
        pytest.param(3, 4, 1e9, math.inf, False, id="without a window, one that is not known dead is waited for"),
        pytest.param(3, 3, 0.0, math.inf, True, id="until it is"),
        pytest.param(2, 4, 4.9, 5.0, False, id="the window is not over"),
        pytest.param(2, 4, 5.0, 5.0, True, id="half have waited for it"),
        pytest.param(2, 5, 5.0, 5.0, False, id="fewer than half"),
        pytest.param(1, 2, 5.0, 5.0, False, id="fewer than min_replicas"),
    ],
)
def test_quorum_completes_by_the_rules_of_the_registry(asked, beating, waited_s, grace_s, complete):
    quorum_view = QuorumView(asked=asked, beating=beating, missing=1, waited_s=waited_s)
    assert is_complete_by_registry(quorum_view, min_replicas=2, grace_s=grace_s) is complete
