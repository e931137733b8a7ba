"""The limit on nesting."""

import pytest

from elastic_train.net.bounded_json import DEPTH_LIMIT, parse_json
from tests.support.mutations import DEEP


def test_json_may_be_nested_up_to_the_limit() -> None:
    assert parse_json("[" * DEPTH_LIMIT + "1" + "]" * DEPTH_LIMIT)
    for text in ("[" * (DEPTH_LIMIT + 1) + "]" * (DEPTH_LIMIT + 1), DEEP):
        with pytest.raises(ValueError, match="nested more than 64 levels"):
            parse_json(text)
