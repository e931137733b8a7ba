"""The simulated device punishes the mistakes that real hardware does, and no others."""

import ctypes
import mmap
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from elastic_train.device import detect, page_lock, page_unlock
from scripts.testbed.simulated_device.runtime import copied_bytes
from scripts.testbed.simulated_device.settings import REPORTS_VARIABLE
from tests.support.paths import ROOT

MIB = 1 << 20


def keep_the_host_out():
    ones = torch.ones(4, device="cuda")
    with pytest.raises(RuntimeError, match="same device"):
        ones + torch.ones(4)
    with pytest.raises(TypeError):
        ones.numpy()
    assert torch.empty(4, device="cuda").isnan().all()
    for act, code in ((lambda: ctypes.string_at(ones.data_ptr(), 4), -signal.SIGSEGV), (torch.cuda.synchronize, 1)):
        fork = multiprocessing.get_context("fork").Process(target=act)
        fork.start()
        fork.join()
        assert fork.exitcode == code


def compute_with_integers():
    numbers = torch.arange(1 << 40, (1 << 40) + 4)
    assert ((numbers.cuda() * 0x9E3779B97F4A7C1) >> 7).sum().item() == ((numbers * 0x9E3779B97F4A7C1) >> 7).sum().item()
    with pytest.raises(NotImplementedError):
        numbers.cuda() @ numbers.cuda()


def divide_by_the_reciprocal_of_a_host_number():
    numbers = torch.arange(1000.0)
    assert not torch.equal(numbers / 127, numbers * (1 / 127))
    assert torch.equal((numbers.cuda() / 127).cpu(), numbers * (1 / 127))
    assert torch.equal(numbers.cuda().div_(127).cpu(), numbers * (1 / 127))
    assert torch.equal((numbers.cuda() / torch.full((1,), 127.0).cuda()).cpu(), numbers / 127)


def copy_late_and_count():
    ones, side = torch.ones(1024, device="cuda"), torch.cuda.Stream()
    pages = torch.frombuffer(mmap.mmap(-1, 2 * mmap.PAGESIZE), dtype=torch.float32)
    page_lock(pages.data_ptr(), mmap.PAGESIZE)
    with pytest.raises(RuntimeError, match="712"):
        page_lock(pages.data_ptr(), pages.nbytes)
    with pytest.raises(RuntimeError, match="leaves a page-locked range"):
        pages.cuda()
    side.wait_stream(torch.cuda.current_stream())
    with copied_bytes() as copied, torch.cuda.stream(side):
        pages[:1024].copy_(ones, non_blocking=True)
        arrived = side.record_event()
        assert pages.sum() == 0
        arrived.synchronize()
        assert pages.sum() == 1024
        torch.ones(3).cuda()[:2].cpu()
    page_unlock(pages.data_ptr())
    assert copied == {"to_device_pageable": 12, "to_device_locked": 0, "to_host_pageable": 8, "to_host_locked": 4096}


def run_out_of_memory():
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    kept = torch.empty(MIB, dtype=torch.uint8, device="cuda")
    torch.empty(2 * MIB, dtype=torch.uint8, device="cuda")
    with pytest.raises(torch.OutOfMemoryError, match="CUDA out of memory"):
        torch.empty(3 * MIB + 1, dtype=torch.uint8, device="cuda")
    assert torch.cuda.memory_allocated() - before == kept.nbytes
    assert torch.cuda.max_memory_allocated() - before == 3 * MIB
    assert torch.cuda.memory_stats()["num_ooms"] == 1


def draw_at_the_launch():
    torch.manual_seed(3)
    generator = torch.Generator("cuda").manual_seed(3)
    first, second = (torch.rand(4, device="cuda", generator=generator) for _ in range(2))
    generator.manual_seed(4)
    assert torch.equal(first, torch.rand(4, device="cuda"))
    assert not torch.equal(first, second)
    with pytest.raises(RuntimeError, match="Expected a 'cuda' device type for generator"):
        torch.rand(4, device="cuda", generator=torch.Generator())


def attend_as_torch_does():
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    inputs = [torch.randn(1, heads, 8, 4, requires_grad=True) for heads in (4, 2, 2)]
    mask = create_block_mask(lambda batch, head, query, key: query >= key, None, None, 8, 8, "cuda")
    actual, _ = torch.compile(flex_attention)(*(tensor.cuda() for tensor in inputs), block_mask=mask, scale=None)
    expected = torch.nn.functional.scaled_dot_product_attention(*inputs, is_causal=True, enable_gqa=True)
    gradients = [torch.autograd.grad(tensor.square().sum(), inputs) for tensor in (actual, expected)]
    torch.testing.assert_close((actual.cpu(), gradients[0]), (expected, gradients[1]))


def behave():
    keep_the_host_out()
    compute_with_integers()
    divide_by_the_reciprocal_of_a_host_number()
    copy_late_and_count()
    run_out_of_memory()
    draw_at_the_launch()
    attend_as_torch_does()


@pytest.mark.slow
def test_memory_and_copies_behave_as_on_hardware(simulated):
    simulated(memory=4 * MIB).call(behave)


def start_late():
    calls = []
    torch.cuda._lazy_call(lambda: calls.append(torch.cuda.device_count()))
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    assert torch.cuda.is_available()
    os.environ |= {"CUDA_VISIBLE_DEVICES": "2,3", "PYTORCH_NVML_BASED_CUDA_CHECK": "0"}
    assert torch.cuda.is_available()
    os.environ["CUDA_VISIBLE_DEVICES"] = "2"
    assert (torch.cuda.is_initialized(), calls) == (False, [])
    torch.ones(1, device="cuda")
    torch.cuda.synchronize()
    assert (torch.cuda.is_initialized(), calls) == (True, [2])


def test_the_driver_and_torch_start_when_they_would_on_hardware(simulated):
    simulated().call(start_late)


def read_on_another_stream(careful):
    ones, side = torch.ones(4, device="cuda"), torch.cuda.Stream()
    # Its result has no memory yet, so the simulation runs the stream. That must not hide the race.
    ones.sort()
    if careful:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        ones.cpu()


def free_what_another_stream_uses(careful):
    ones, side = torch.ones(4, device="cuda"), torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        ones.neg_()
    if careful:
        ones.record_stream(side)
    del ones
    torch.zeros(4, device="cuda")


def share_a_locked_buffer(careful):
    buffer, side = torch.zeros(4, pin_memory=True), torch.cuda.Stream()
    buffer.copy_(torch.ones(4, device="cuda"), non_blocking=True)
    if careful:
        torch.cuda.current_stream().synchronize()
    with torch.cuda.stream(side):
        buffer.cuda(non_blocking=True)


def lock_in_a_new_thread(careful):
    def lock():
        if careful:
            torch.cuda.set_device(1)
        page_lock(buffer.data_ptr(), buffer.nbytes)
        page_unlock(buffer.data_ptr())

    buffer, thread = torch.zeros(4), threading.Thread(target=lock)
    thread.start()
    thread.join()


def read_what_a_future_brings(careful):
    ones = torch.ones(4, device="cuda")
    future = dist.all_reduce(ones, async_op=True).get_future()
    if careful:
        future.wait()
    ones.abs()


MISTAKES = {
    read_on_another_stream: "a race: a copy to the host does not wait for aten::fill_",
    free_what_another_stream_uses: "does not wait for freed memory's last use, aten::neg",
    share_a_locked_buffer: "a race: a copy to the device does not wait for a copy to the host",
    lock_in_a_new_thread: "a stray context, on cuda:0",
    read_what_a_future_brings: "a race: aten::abs",
}


def make_mistakes():
    torch.cuda.set_device(1)
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    for careful in (True, False):
        assert not Path(os.environ[REPORTS_VARIABLE]).exists()
        for mistake in MISTAKES:
            mistake(careful)
            torch.cuda.synchronize()


def test_each_mistake_is_reported_and_its_remedy_is_not(simulated):
    machine = simulated()
    machine.call(make_mistakes)

    for report, expected in zip(machine.take_reports(), MISTAKES.values(), strict=True):
        assert expected in report


def kind_and_kernels():
    return detect().kind, torch.backends.cpu.get_cpu_capability()


@pytest.mark.slow
def test_a_process_whose_device_is_missing_has_plain_torch(simulated):
    machine = simulated(devices=1, cpus={"0": {"ATEN_CPU_CAPABILITY": "default"}})

    assert machine.call(kind_and_kernels) == ("cpu", "DEFAULT")


@pytest.mark.slow
def test_a_command_fails_if_the_device_reports_anything(simulated):
    simulated()
    program = "import torch; print(torch.version.hip, torch.cuda.device_count()); [torch.ones(1).to(i) for i in (0, 1)]"
    command = [
        "-m",
        "scripts.testbed.simulated_device",
        "--rocm",
        "--devices",
        "3",
        "--",
        sys.executable,
        "-c",
        program,
    ]
    done = subprocess.run([sys.executable, *command], cwd=ROOT, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout) == (1, "7.0 3\n"), done.stderr
    assert done.stderr.endswith("a stray context, on cuda:1\n")
