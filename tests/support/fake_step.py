"""A rank of a config at its real size, on tensors without memory and in a group without peers."""

import os
import tempfile
import weakref
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.utils._pytree import tree_leaves

from elastic_train.config import RunConfig
from elastic_train.tools.planning.memory import memory_of


class FakeMemory:
    """Counts the bytes that the tensors of ``mode`` would take. torch's own tracker stops the compiler."""

    def __init__(self) -> None:
        self.mode = FakeTensorMode(allow_non_fake_inputs=True)
        # Flex attention has a rule for this class, and none for a subclass.
        self.mode.dispatch = self._dispatch
        self.allocated = self.peak = 0
        self._sizes: dict[int, int] = {}
        self._depth = 0

    def _dispatch(self, *arguments: Any, **keywords: Any) -> Any:
        self._depth += 1
        try:
            results = FakeTensorMode.dispatch(self.mode, *arguments, **keywords)
        finally:
            self._depth -= 1
        # What an operator's decomposition makes, its kernel would not.
        for result in () if self._depth else tree_leaves(results):
            if isinstance(result, FakeTensor) and result.is_cuda:
                storage = result.untyped_storage()
                if id(storage) not in self._sizes:
                    weakref.finalize(storage, self._forget, id(storage))
                    self._count(id(storage), storage.nbytes())
        return results

    def counting_resizes(self) -> Any:
        """FSDP frees what it has gathered by resizing the storage."""
        resize = torch.UntypedStorage.resize_

        def counted(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
            if id(storage) in self._sizes:
                self._count(id(storage), size)
            return resize(storage, size)

        return mock.patch.object(torch.UntypedStorage, "resize_", counted)

    def _count(self, key: int, size: int) -> None:
        self.allocated += size - self._sizes.get(key, 0)
        self._sizes[key] = size
        self.peak = max(self.peak, self.allocated)

    def _forget(self, key: int) -> None:
        self.allocated -= self._sizes.pop(key)


def requiring_cache_keys() -> Any:
    """Raise for a graph that AOTAutograd's cache would pass over. Without Inductor, torch makes no key itself."""
    from torch._dynamo.backends import common
    from torch._functorch._aot_autograd.autograd_cache import autograd_cache_key
    from torch._functorch.aot_autograd import AOTConfig, aot_module_simplified

    def keyed(graph: torch.fx.GraphModule, inputs: Any, **options: Any) -> Any:
        autograd_cache_key(graph, inputs, AOTConfig(None, None, None, {}, 0, 0, False))
        return aot_module_simplified(graph, inputs, **options)

    return mock.patch.object(common, "aot_module_simplified", keyed)


def peak_of_a_step(config: RunConfig) -> int:
    """Build rank 0 of a replica and train one step. Return the most bytes that it had on its accelerator."""
    from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (before the rest of torchtitan)
    from torchtitan.trainer import Trainer

    from elastic_train.replica.compilation.compiler_fixes import adapt_compiler
    from elastic_train.replica.titan.throw_away_step import throw_away_step
    from elastic_train.replica.titan.translate import translate

    memory, ranks = FakeMemory(), config.orchestrator.procs_per_replica
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(ranks))
    dist.init_process_group("fake", rank=0, world_size=ranks)
    to_empty = torch.nn.Module.to_empty

    def to_fake(model: torch.nn.Module, *, device: str) -> torch.nn.Module:
        with memory.mode:
            return to_empty(model, device=device)

    with tempfile.TemporaryDirectory() as folder, mock.patch.object(torch.nn.Module, "to_empty", to_fake):
        trainer = Trainer(translate(config, slot=0, run_dir=Path(folder), new_weights=False))
    adapt_compiler(trainer.model_parts, config)
    with memory.mode, memory.counting_resizes(), requiring_cache_keys():
        # The moments come with the optimizer's first step. In it DTensor also tries each operator on whole tensors.
        for parameter in trainer.model_parts[0].parameters():
            parameter.grad = torch.zeros_like(parameter)
        trainer.optimizers.step()
        trainer.optimizers.zero_grad(set_to_none=True)
        memory.peak = 0
        throw_away_step(trainer)
    return memory.peak


def counted_bytes(config: RunConfig) -> int:
    """The dry run's estimate for the accelerator, without the parts that are no tensors of the rank."""
    return sum(item.size for item in memory_of(config).device if not item.name.endswith("(assumed)"))
