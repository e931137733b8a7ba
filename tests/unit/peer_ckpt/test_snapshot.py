from collections.abc import Callable

import pytest
import torch

from elastic_train.peer_ckpt.snapshot import Retired, Snapshot


def make_snapshot() -> Snapshot:
    return Snapshot({"outer_step": 3}, {"outer": {"weight": torch.ones(2)}, "inner": {"moment": torch.zeros(2)}})


def never() -> None:
    raise AssertionError("nothing was to be cut off")


class Cut:
    def __init__(self) -> None:
        self.count = 0

    def __call__(self) -> None:
        self.count += 1


def test_the_header_is_what_a_peer_will_read() -> None:
    history = {3: "ab"}
    snapshot = Snapshot({"history": history, "shape": (1, 2)}, {})
    history[4] = "cd"
    assert snapshot.header == {"history": {"3": "ab"}, "shape": [1, 2]}


@pytest.mark.parametrize("change", [lambda s: s.header.update(a=1), lambda s: s.sections.clear()])
def test_a_snapshot_is_immutable(change: Callable[[Snapshot], None]) -> None:
    with pytest.raises(AttributeError):
        change(make_snapshot())


def test_a_header_that_json_does_not_know_is_refused() -> None:
    with pytest.raises(TypeError):
        Snapshot({"tensor": torch.ones(1)}, {})


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"a/b": {}}, "cannot be called"),
        ({"a,b": {}}, "cannot be called"),
        ({"a": {"w": torch.ones(2, 3).T}}, "a/w is not a contiguous host tensor"),
        ({"a": {"w": torch.ones(2, device="meta")}}, "a/w is not a contiguous host tensor"),
    ],
)
def test_an_invalid_section_name_or_tensor_is_refused(
    sections: dict[str, dict[str, torch.Tensor]], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        Snapshot({}, sections)


def test_tensors_are_not_copied() -> None:
    memory = torch.ones(2)
    snapshot = Snapshot({}, {"outer": {"weight": memory}})
    with snapshot.reading("outer", never) as tensors:
        assert tensors["weight"].data_ptr() == memory.data_ptr()


def test_a_reader_of_a_retired_section_is_cut_off() -> None:
    snapshot, outer, inner = make_snapshot(), Cut(), Cut()
    with snapshot.reading("outer", outer), snapshot.reading("outer", outer), snapshot.reading("inner", inner):
        snapshot.retire("outer")
        assert (outer.count, inner.count) == (2, 0)
    assert snapshot.is_retired("outer")
    assert not snapshot.is_retired("inner")


def test_a_finished_reader_is_left_alone() -> None:
    snapshot = make_snapshot()
    with snapshot.reading("outer", never):
        pass
    snapshot.retire("outer")


def test_a_failed_reader_is_left_alone() -> None:
    snapshot = make_snapshot()
    with pytest.raises(OSError, match="gone"), snapshot.reading("outer", never):
        raise OSError("gone")
    snapshot.retire("outer")


def test_a_retired_section_cannot_be_read() -> None:
    snapshot = make_snapshot()
    snapshot.retire("outer")
    with pytest.raises(Retired), snapshot.reading("outer", never):
        pass
    with snapshot.reading("inner", never) as tensors:
        assert torch.equal(tensors["moment"], torch.zeros(2))


def test_a_section_that_does_not_exist_is_an_error() -> None:
    with pytest.raises(KeyError):
        make_snapshot().retire("other")
    with pytest.raises(KeyError), make_snapshot().reading("other", never):
        pass
