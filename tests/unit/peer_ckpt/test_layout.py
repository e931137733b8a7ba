import json
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.peer_ckpt.layout import LENGTH_BYTES, Layout, LayoutError, TensorSpec
from elastic_train.peer_ckpt.snapshot import Snapshot

DTYPES = [torch.bool, torch.uint8, torch.int64, torch.bfloat16, torch.float32, torch.float8_e4m3fn]
SHAPES = st.lists(st.integers(0, 3), max_size=3)
TENSORS = st.dictionaries(st.text(), st.tuples(st.sampled_from(DTYPES), SHAPES), max_size=4)


def layout_of(sections: dict[str, dict[str, tuple[torch.dtype, list[int]]]], order: list[str]) -> Layout:
    tensors = {
        section: {name: torch.zeros(shape, dtype=dtype) for name, (dtype, shape) in described.items()}
        for section, described in sections.items()
    }
    return Layout.of(Snapshot({"outer_step": 4, "x": "ü"}, tensors), order, 5)


@given(st.dictionaries(st.sampled_from(["outer", "inner", "data"]), TENSORS), st.randoms())
def test_a_layout_survives_encoding_and_decoding(sections: dict[str, Any], rng: Any) -> None:
    order = list(sections)
    rng.shuffle(order)
    layout = layout_of(sections, order)
    encoded = layout.encode()
    assert int.from_bytes(encoded[:LENGTH_BYTES], "little") == len(encoded) - LENGTH_BYTES
    assert len(encoded) % 8 == 0
    assert Layout.decode(encoded[LENGTH_BYTES:]) == layout
    chunks = list(layout.chunks())
    assert len(chunks) == layout.count
    assert sum(chunk.size for chunk in chunks) == layout.size == sum(map(layout.size_of, order))
    assert list(dict.fromkeys(chunk.section for chunk in chunks)) == [name for name in order if layout.size_of(name)]
    assert layout.size == sum(
        torch.zeros(shape, dtype=dtype).nbytes for described in sections.values() for dtype, shape in described.values()
    )


METADATA = {"header": "{}", "sections": '["a"]', "part_bytes": "32"}
ENTRY = {"dtype": "F32", "shape": [2, 3], "data_offsets": [0, 24]}


def described(metadata: object = None, **entries: object) -> bytes:
    known = METADATA if metadata is None else metadata
    return json.dumps(
        {"__metadata__": known} | {name.replace("__", "/"): entry for name, entry in entries.items()}
    ).encode()


def test_a_header_entry_decodes_to_its_tensor_spec() -> None:
    spec = TensorSpec(section="a", name="w", dtype=torch.float32, shape=(2, 3))
    assert Layout.decode(described(a__w=ENTRY)).specs == (spec,)


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"\xff",
        b"{}",
        b"[" * 100_000,
        described(metadata=[]),
        described(metadata={"header": "{}"}),
        described(metadata=METADATA | {"header": "[]"}),
        described(metadata=METADATA | {"header": "{"}),
        described(metadata=METADATA | {"sections": '["a", "a"]'}),
        described(metadata=METADATA | {"sections": '[["a"]]'}),
        described(metadata=METADATA | {"part_bytes": "0"}),
        described(metadata=METADATA | {"part_bytes": "many"}),
        described(metadata={"header": "{}", "sections": "[]"}),
        described(
            metadata=METADATA | {"sections": '["a", "b"]'},
            b__w=ENTRY,
            a__w=ENTRY | {"data_offsets": [24, 48]},
        ),
        described(b__w=ENTRY),
        described(w=ENTRY),
        described(a__w=3),
        described(a__w=ENTRY | {"dtype": "F31"}),
        described(a__w=ENTRY | {"dtype": ["F32"]}),
        described(a__w=ENTRY | {"shape": [2, 4]}),
        described(a__w=ENTRY | {"shape": [-2, -3]}),
        described(a__w=ENTRY | {"shape": [2.0, 3]}),
        described(a__w=ENTRY | {"shape": 6}),
        described(a__w=ENTRY | {"data_offsets": [8, 32]}),
        described(a__w=ENTRY | {"data_offsets": [0, 28]}),
        described(a__w=ENTRY, a__v=ENTRY),
    ],
)
def test_an_invalid_header_is_refused(text: bytes) -> None:
    with pytest.raises(LayoutError):
        Layout.decode(text)


@given(st.binary(max_size=60))
def test_random_bytes_are_refused_as_a_header(text: bytes) -> None:
    with pytest.raises(LayoutError):
        Layout.decode(text)
