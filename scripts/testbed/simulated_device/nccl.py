"""torch's NCCL backends for the simulated device. gloo moves the numbers, and results arrive late on a stream."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
import torch.cuda.nccl
import torch.distributed as dist
from torch import Tensor
from torch._C import _distributed_c10d as c10d

from scripts.testbed.simulated_device.runtime import hidden
from scripts.testbed.simulated_device.settings import Settings

_VERSION = (2, 30, 7)


class Work(dist.Work):
    """``wait`` blocks until gloo is done, and queues the copies of the results on the current stream."""

    def __init__(self, works: Sequence[dist.Work] = (), results: Sequence[tuple[Tensor, Tensor]] = ()) -> None:
        """
        Args:
            results: each output, with the host tensor that gloo fills for it.
        """
        super().__init__()
        self._works, self._results = works, results
        self._outputs = [output for output, _ in results]
        self._device = next((output.device for output in self._outputs if output.is_cuda), None)
        """NCCL works on its tensors' device, whichever the thread has selected."""
        self._launched = torch.cuda.current_stream(self._device).record_event() if results else None

    def wait(self, timeout: timedelta | None = None) -> bool:
        works, results, self._works, self._results = self._works, self._results, (), ()
        for work in works:
            work.wait()
        if self._launched is not None:
            torch.cuda.current_stream(self._device).wait_event(self._launched)
        with hidden():
            for output, result in results:
                output.data.copy_(result.reshape(output.shape).pin_memory(), non_blocking=True)
        if results:
            # A second stream that waits must get the results too.
            self._launched = torch.cuda.current_stream(self._device).record_event()
        return True

    def is_completed(self) -> bool:
        return not self._works

    def get_future(self) -> torch.futures.Future[list[Tensor]]:
        """For DDP. It blocks until gloo is done, but a stream has the results only once it has waited for this."""
        device = self._device or torch.device("cuda", torch.cuda.current_device())
        future: torch.futures.Future[list[Tensor]] = torch.futures.Future(devices=[device])
        with torch.cuda.stream(_own_stream(device)):
            self.wait()
            future.set_result(self._outputs)
        return future


@cache
def _own_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


def _staged(tensor: Tensor) -> Tensor:
    # CPU offload asks for "cuda:nccl,cpu:gloo", and one group serves both here.
    if not tensor.is_cuda and not (dist.is_initialized() and "cpu:" in dist.get_backend()):
        raise ValueError("NCCL needs tensors on a device")
    with hidden():
        return tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)


class ProcessGroupNCCL(dist.ProcessGroup):
    """The classic backend."""

    class Options(SimpleNamespace):
        enable_reconfigure = False

    def __init__(self, store: dist.Store, rank: int, size: int, options: Options) -> None:
        super().__init__(rank, size)
        self._gloo_arguments = store, rank, size, options._timeout
        self._error = c10d.ErrorType.SUCCESS
        if not options.enable_reconfigure:
            self._connect()

    def _connect(self) -> None:
        self._gloo = dist.ProcessGroupGloo(*self._gloo_arguments)
        # A group keeps its name and timeout in a backend.
        self._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.GLOO, self._gloo)

    def _reduce(
        self, outputs: list[Tensor], inputs: list[Tensor], options: Any, share: Callable[[Tensor], Tensor]
    ) -> Work:
        sums, plain = [_staged(tensor) for tensor in inputs], dist.AllreduceOptions()
        op = options.reduceOp
        if op == dist.ReduceOp.AVG:
            sums = [tensor / self.size() for tensor in sums]
        elif op == dist.ReduceOp.PREMUL_SUM:
            sums = [tensor * op.__getstate__()[1] for tensor in sums]
        else:
            plain.reduceOp = op
        works = [self._gloo.allreduce([tensor], plain) for tensor in sums]
        if op == dist.ReduceOp.SUM and self._has_other_order():
            for work, total in zip(works, sums, strict=True):
                work.wait()
                if total.is_floating_point():
                    # Whole numbers have the same sum in any order.
                    total.copy_(total.where(total == total.round(), total.nextafter(total * 2)))
        return Work(works, list(zip(outputs, map(share, sums), strict=True)))

    def _has_other_order(self) -> bool:
        settings = Settings.of_process()
        return type(self) is ProcessGroupNCCL and not set(settings.other_order).isdisjoint(settings.present())

    def allreduce(self, tensors: list[Tensor], options: Any) -> Work:
        return self._reduce(tensors, tensors, options, lambda total: total)

    def reduce_scatter_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], options: Any) -> Work:
        return self._reduce(outputs, inputs, options, lambda total: total.view(self.size(), -1)[self.rank()])

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, options: Any) -> Work:
        return self.reduce_scatter_single_coalesced([output], [tensor], options)

    def _gather(self, tensor: Tensor) -> tuple[dist.Work, Tensor]:
        rows = torch.empty(self.size(), *tensor.shape, dtype=tensor.dtype)
        return self._gloo.allgather([list(rows)], [_staged(tensor)]), rows

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], options: Any = None) -> Work:
        work, rows = self._gather(inputs[0])
        return Work([work], list(zip(outputs[0], rows, strict=True)))

    def all_gather_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], options: Any = None) -> Work:
        works, rows = zip(*map(self._gather, inputs), strict=True)
        return Work(works, list(zip(outputs, rows, strict=True)))

    def all_gather_single(self, output: Tensor, tensor: Tensor, options: Any = None) -> Work:
        return self.all_gather_single_coalesced([output], [tensor])

    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, output_sizes: list[int], input_sizes: list[int], options: Any = None
    ) -> Work:
        received = torch.empty(output.shape, dtype=output.dtype)
        work = self._gloo.alltoall_base(received, _staged(tensor), output_sizes, input_sizes)
        return Work([work], [(output, received)])

    def broadcast(self, tensors: list[Tensor], options: Any) -> Work:
        staged = _staged(tensors[0])
        return Work([self._gloo.broadcast([staged], options)], [(tensors[0], staged)])

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Work:
        return Work([self._gloo.send([_staged(tensors[0])], peer, tag)])

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> Work:
        received = torch.empty(tensors[0].shape, dtype=tensors[0].dtype)
        return Work([self._gloo.recv([received], peer, tag)], [(tensors[0], received)])

    def barrier(self, opts: Any = None) -> Work:
        return Work([self._gloo.barrier()])

    def abort(self) -> None:
        self._error = c10d.ErrorType.COMM_ERROR

    def get_error(self) -> Any:
        return self._error

    def eager_connect_single_device(self, device: torch.device) -> None:
        torch.cuda.set_device(device)

    def _set_sequence_number_for_group(self) -> None:
        pass

    allreduce_coalesced = allreduce
    alltoall_base = all_to_all_single
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single


class ProcessGroupNCCL2(ProcessGroupNCCL):
    """torch 2.14's reconfigurable backend. With RCCL its constructor refuses to be that."""

    def __init__(self, store: dist.Store, rank: int, size: int, options: ProcessGroupNCCL.Options) -> None:
        if torch.version.hip and options.enable_reconfigure:
            raise RuntimeError("nccl2 does not support enable_reconfigure with RCCL")
        super().__init__(store, rank, size, options)
        self.supports_reconfigure = not torch.version.hip

    def get_reconfigure_handle(self) -> str:
        return str(self.rank())

    def reconfigure(self, options: Any) -> Work:
        # NCCL connects on the thread's current device.
        torch.cuda.set_device(torch.cuda.current_device())
        self._connect()
        return Work()


def install(settings: Settings) -> None:
    c10d.ProcessGroupNCCL = dist.distributed_c10d.ProcessGroupNCCL = ProcessGroupNCCL
    dist.distributed_c10d._NCCL_AVAILABLE = True
    dist.distributed_c10d.default_pg_nccl_timeout = dist.default_pg_timeout
    torch.cuda.nccl.version = lambda: _VERSION
    if settings.nccl2:
        c10d.ProcessGroupNCCL2, c10d.ReconfigureOptions = ProcessGroupNCCL2, SimpleNamespace
