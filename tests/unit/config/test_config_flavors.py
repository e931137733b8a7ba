import typing

import pytest

from elastic_train.config.flavors import SHAPES, Flavor, Shape


def test_every_flavor_has_a_shape():
    assert set(typing.get_args(Flavor)) == SHAPES.keys()


@pytest.mark.parametrize("flavor", SHAPES)
def test_shapes_are_those_of_the_models(flavor):
    from elastic_train.replica.titan.models import model_spec

    model = model_spec(flavor).model
    attention = model.layers[0].attention
    heads = attention.n_heads
    assert SHAPES[flavor] == Shape(
        layers=len(model.layers),
        heads=heads,
        kv_heads=attention.n_kv_heads or heads,
        dim=model.dim,
        hidden=model.layers[0].feed_forward.w1.out_features,
        vocabulary=model.vocab_size,
        is_tied=model.enable_weight_tying,
        rope_factor=attention.rope.scaling_factor,
    )
