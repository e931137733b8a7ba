"""The fused kernels give the bits of torch's operations, which accelerators use, and of plain numpy."""

import os
import subprocess
import sys

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.arithmetic import Difference, WeightedSum, encode
from elastic_train.diloco.compress import BLOCK, FLOAT32, make_codec
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import OuterState
from elastic_train.diloco.updates.outer_step import outer_step
from tests.support.peer_groups import without_kernels

CODECS = ("none", "bf16", "int8", "int4")
OUTER = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.0)

optimizers = st.builds(
    OuterOptimizer,
    lr=st.sampled_from([1.0, 0.7]),
    momentum=st.sampled_from([0.0, 0.9]),
    nesterov=st.booleans(),
    weight_decay=st.sampled_from([0.0, 0.1]),
)


def with_kernels(name):
    return make_codec(name) or FLOAT32


def numbers(rows, numel, seed, scale=1.0):
    """Rows at every alignment, with zeros of both signs."""
    generator = torch.Generator().manual_seed(seed)
    values = torch.randn(rows, numel, generator=generator) * scale
    return values * (torch.rand(rows, numel, generator=generator) > 0.3)


def bits(tensor):
    return tensor.view(torch.int32).tolist()


def sync(codec, values, weights, outer=OUTER, cut=0, start=77):
    """Return messages, errors, candidate and what was checked. ``values``: the state, then two rows for each member."""
    anchor, momentum, *rest = values
    numel = len(anchor)
    messages = torch.zeros(len(weights), codec.encoded_size(numel), dtype=torch.uint8)
    new_error = torch.ones(len(weights), numel)
    for member, message in enumerate(messages):
        parameters, old_error = rest[2 * member : 2 * member + 2]
        pieces = [Difference(anchor[:cut], parameters[:cut]), Difference(anchor[cut:] - parameters[cut:])]
        encode(
            codec,
            pieces,
            message,
            **({"old_error": old_error, "new_error": new_error[member]} if member else {"factor": 0.3}),
        )
    after = OuterState(anchor=torch.empty(numel), momentum=torch.empty(numel))
    before = OuterState(anchor=anchor, momentum=momentum)
    (checked,) = outer_step(outer, [WeightedSum(codec, messages, weights, numel)], before, after, start)
    return messages, new_error, after, list(map(int, checked))


@pytest.mark.parametrize("name", CODECS)
@given(
    numel=st.integers(1, 300) | st.integers(2040, 4200),
    seed=st.integers(0, 999),
    scale=st.sampled_from([1e-44, 1e-38, 1e-3, 1e30]),
    weights=st.lists(st.sampled_from([0.0, 0.1, 0.3, 1.0]), min_size=1, max_size=3),
    outer=optimizers,
    start=st.sampled_from([0, 77, 3 * BLOCK, 2**33]),
)
def test_kernels_and_torch_give_the_same_bits(name, numel, seed, scale, weights, outer, start):
    values, cut = numbers(8, numel, seed, scale), seed * BLOCK % numel // BLOCK * BLOCK

    fused, plain = (sync(make(name), values, weights, outer, cut, start) for make in (with_kernels, without_kernels))

    assert torch.equal(fused[0], plain[0])
    assert torch.equal(fused[1], plain[1])
    assert (bits(fused[2].anchor), bits(fused[2].momentum)) == (bits(plain[2].anchor), bits(plain[2].momentum))
    assert fused[3] == plain[3]


@pytest.mark.parametrize("name", CODECS)
@given(numel=st.integers(1, 4200), shift=st.sampled_from([0, 1, 16]))
def test_kernels_write_nothing_beside_their_tensors(name, numel, shift):
    codec, (anchor, momentum, parameters) = with_kernels(name), numbers(3, numel, 0)
    room, words = torch.full((4, 4400), 7.0), codec.encoded_size(numel) // 4
    inside = [row[16 + shift :][:size] for row, size in zip(room, (words, numel, numel, numel), strict=True)]
    message = inside[0].view(torch.uint8)

    encode(codec, [Difference(anchor, parameters)], message, new_error=None if name == "none" else inside[1])
    before, after = OuterState(anchor=anchor, momentum=momentum), OuterState(anchor=inside[2], momentum=inside[3])
    outer_step(OUTER, [WeightedSum(codec, message[None], [1.0], numel)], before, after, 0)

    for tensor in inside:
        tensor.fill_(7.0)
    assert (room == 7).all()


def test_every_operation_rounds_by_itself():
    values, single = numbers(6, 5000, 1), np.float32
    anchor, momentum, first, _, second, old_error = values.numpy()
    mean = (anchor - first) * single(0.3) * single(0.3) + (anchor - second + old_error) * single(0.7)
    moved = momentum * single(0.9) + mean

    after = sync(FLOAT32, values, [0.3, 0.7], start=0)[2]

    assert np.array_equal(after.momentum.numpy(), moved)
    assert np.array_equal(after.anchor.numpy(), anchor - (mean + moved * single(0.9)) * single(0.7))


@pytest.mark.parametrize("make", [with_kernels, without_kernels])
@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("poison", [torch.nan, -torch.inf])
@pytest.mark.parametrize("index", [0, 1001, 2499])
def test_a_number_that_is_not_finite_shows_unless_its_weight_is_zero(make, name, poison, index):
    values = numbers(6, 2500, 2)
    values[4, index] = poison
    is_spoiled = [sync(make(name), values, weights, start=0)[3][2] for weights in ([0.5, 0.5], [1.0, 0.0])]
    assert is_spoiled == [True, False]


def test_tensors_that_do_not_fit_never_reach_a_kernel():
    ten, nine, message = torch.zeros(10), torch.zeros(9), torch.zeros(1, 40, dtype=torch.uint8)
    mean, state = WeightedSum(FLOAT32, message, [1.0], 10), OuterState(anchor=ten, momentum=ten)
    for wrong in (
        lambda: encode(FLOAT32, [Difference(ten, nine)], message[0]),
        lambda: encode(FLOAT32, [Difference(ten)], message[0], new_error=nine),
        lambda: encode(FLOAT32, [Difference(ten)], message[0, :36]),
        lambda: WeightedSum(FLOAT32, message, [0.5, 0.5], 10),
        lambda: WeightedSum(FLOAT32, message, [1.0], 11),
        lambda: mean.write(nine),
        lambda: outer_step(OUTER, [mean], state, OuterState(anchor=ten, momentum=nine), 0),
    ):
        with pytest.raises(ValueError, match="do not fit"):
            wrong()


@pytest.mark.slow
def test_unlike_processors_and_releases_share_no_cache_file(tmp_path):
    source = "from elastic_train.kernel_compiler import kernel\nprint(kernel('i8()')(lambda: {})())"

    def run(number, **settings):
        (tmp_path / "tiny.py").write_text(source.format(number))
        environment = os.environ | settings | {"NUMBA_CACHE_DIR": str(tmp_path / "cache")}
        ran = subprocess.run([sys.executable, tmp_path / "tiny.py"], env=environment, capture_output=True, check=True)
        return int(ran.stdout), len(list(tmp_path.glob("cache/**/*.nbi")))

    assert [run(1), run(1), run(1, NUMBA_CPU_NAME="generic"), run(2)] == [(1, 1), (1, 1), (1, 2), (2, 3)]
