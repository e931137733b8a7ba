"""Inputs for parsers: random bytes, and valid inputs with a few changes."""

import copy
import json
import os
from collections.abc import Iterator
from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st

EXAMPLES_VARIABLE = "ELASTIC_TRAIN_FUZZ"
"""Examples for each property, drawn anew in every run. Without it, each gets a few that are always the same."""

DEEP = b"[" * 100_000
"""More nesting than Python's parser has stack for."""

_NUMBERS = [0, -1, 1, 127, 2**16, 2**31, 2**32 - 2, 2**63 - 1, 2**63, 10**400, 0.5, 1e-320, 9e9, -9e9, 3e38, 1e308]
_TEXTS = ["", "1", "-x", "a\0b", "\ud800", "é²٣", "../x", "[/b]$x^{$", "x" * 5000, "9" * 5000]
_OTHERS = [None, True, float("nan"), float("inf"), [], {}, [[]], [None], [-1], [0] * 100, {"a": 1}]
_TOKENS = [b"\r\n", b"\n", b"\0", b" ", b":", b"-", b"\xff", b"\xef\xbb\xbf", b"9" * 5000, b"e999", b"[" * 5000]

values = st.one_of(
    *map(st.sampled_from, (_NUMBERS, _TEXTS, _OTHERS)),
    st.recursive(
        st.integers() | st.floats() | st.text(max_size=5),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
        max_leaves=4,
    ),
)


def fuzz(examples: int = 100) -> settings:
    """Settings of a property: `examples` seeded ones, or as many random ones as the environment asks for."""
    requested = int(os.environ.get(EXAMPLES_VARIABLE, "0"))
    return settings(
        max_examples=requested or examples,
        derandomize=not requested,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )


def _paths(value: Any) -> Iterator[tuple[Any, ...]]:
    keys = value.keys() if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ()
    for key in keys:
        yield (key,)
        yield from ((key, *below) for below in _paths(value[key]))


@st.composite
def changed(draw: st.DrawFn, valid: Any) -> Any:
    """A JSON value in which up to three parts are replaced or missing."""
    root = [json.loads(json.dumps(valid))]
    for _ in range(draw(st.integers(1, 3))):
        *above, key = draw(st.sampled_from(list(_paths(root))[::-1]))
        parent = root
        for step in above:
            parent = parent[step]
        if above and draw(st.integers(0, 4)) == 4:
            del parent[key]
        else:
            parent[key] = copy.deepcopy(draw(values))
    return root[0]


@st.composite
def damaged(draw: st.DrawFn, valid: bytes) -> bytes:
    """Bytes in which up to three stretches are replaced."""
    for _ in range(draw(st.integers(1, 3))):
        start = draw(st.integers(0, len(valid)))
        stop = start + draw(st.sampled_from([0, 1, 4, len(valid)]))
        valid = valid[:start] + draw(st.sampled_from(_TOKENS) | st.binary(max_size=4)) + valid[stop:]
    return valid


def json_like(valid: Any) -> st.SearchStrategy[bytes]:
    """Encoded JSON: mostly `valid` with changed parts, else with damaged bytes, else anything."""
    parts = changed(valid).map(lambda value: json.dumps(value).encode())
    others = damaged(json.dumps(valid).encode()) | st.binary(max_size=40)
    return st.integers(0, 3).flatmap(lambda choice: others if choice == 3 else parts)
