"""When a guest stops following. ``tests/unit/scripts/explore/test_world_moves.py`` has its whole way."""

from types import SimpleNamespace

import pytest

from elastic_train.config import LighthouseConfig, RunConfig
from elastic_train.diloco.engine import SyncFailed
from elastic_train.diloco.gradients.guest import Guest
from elastic_train.lighthouse.members import Member, guest_slot


def guest_with(restarts=0, min_replicas=1):
    config = RunConfig(lighthouse=LighthouseConfig(min_replicas=min_replicas))
    return Guest(SimpleNamespace(live=SimpleNamespace(config=config)), SimpleNamespace(restarts=restarts))


def beside(slot):
    return SimpleNamespace(members=[Member(slot, 0), Member(guest_slot(1), 1)])


def test_it_gives_up_after_it_has_begun_anew_too_often():
    guest_with(restarts=3).check(beside(0))
    with pytest.raises(SyncFailed, match="missed too many steps"):
        guest_with(restarts=4).check(beside(0))


def test_it_counts_for_min_replicas_only_in_place_of_its_predecessor():
    guest_with(min_replicas=2).check(beside(0))
    with pytest.raises(SyncFailed, match="min_replicas"):
        guest_with(min_replicas=2).check(beside(1))
