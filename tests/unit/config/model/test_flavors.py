import typing

from elastic_train.config.model.flavors import FLAVORS, Family, Flavor


def test_every_flavor_has_a_shape():
    assert set(typing.get_args(Family)) == FLAVORS.keys()
    assert set(typing.get_args(Flavor)) == {flavor for flavors in FLAVORS.values() for flavor in flavors}
