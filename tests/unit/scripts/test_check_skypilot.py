"""The comparison with the real SkyPilot finds what differs."""

import enum
from types import ModuleType, SimpleNamespace

from scripts.check_skypilot import _differences, _exceptions


class States(enum.Enum):
    UP = "UP"


class OtherStates(enum.Enum):
    UP = "up"


def ours(cluster, refresh=None):
    return cluster, refresh


def theirs(name, cluster, owner):
    return name, cluster, owner


def test_differences_between_fake_and_real_skypilot_are_listed():
    fake = ModuleType("fake")
    fake.__all__ = ["States", "gone", "status"]  # type: ignore[attr-defined]
    fake.States, fake.gone, fake.status = States, ours, ours  # type: ignore[attr-defined]
    known = {name: type(name, (Exception,), {}) for name in _exceptions()[1:]}
    real = SimpleNamespace(States=OtherStates, status=theirs, exceptions=SimpleNamespace(**known))
    assert list(_differences(fake, real)) == [  # type: ignore[arg-type]
        "sky.States has {'UP': 'up'}, not {'UP': 'UP'}",
        "sky.gone is missing",
        "sky.status takes cluster at another place",
        "sky.status has no parameter refresh",
        "sky.status cannot be called without name",
        "sky.status cannot be called without owner",
        f"sky.exceptions.{_exceptions()[0]} is missing",
    ]
