"""Gives a Python process the simulated device when it imports torch. Python imports this module at its start."""

import atexit
import gc
import importlib.metadata
import importlib.util
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

from scripts.testbed.simulated_device.settings import Settings


class _TorchFinder:
    def find_spec(self, name: str, path: list[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is None:
            return None
        settings = Settings.of_process()
        if settings.visible() and not settings.present():
            os.environ.update(settings.cpus[settings.visible()[0]])
            return spec
        execute = spec.loader.exec_module

        def execute_with_device(module: ModuleType) -> None:
            from scripts.testbed.simulated_device import runtime

            # torch keeps the first CUDA hooks that it finds, so the library must be there before torch starts.
            runtime.load(Path(spec.origin).parent)
            execute(module)
            # One after the other: what the later ones import binds the classes of torch.cuda.
            for part in ("cuda", "nccl", "compiler"):
                importlib.import_module(f"{runtime.__package__}.{part}").install(settings)

        spec.loader.exec_module = execute_with_device
        return spec


def _version(distribution_name: str) -> str:
    """The launcher looks for no accelerators if torch is a CPU build."""
    version = importlib.metadata.distribution(distribution_name).version
    if distribution_name != "torch":
        return version
    return version.partition("+")[0] + ("+rocm7.0" if Settings.of_process().rocm else "+cu130")


def _run_the_hidden_sitecustomize() -> None:
    """Python imports only the first one on its path, and a test may have its own."""
    here = Path(__file__).parent
    spec = PathFinder.find_spec(__name__, [folder for folder in sys.path if Path(folder) != here])
    if spec is not None:
        module = sys.modules[__name__] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


# Collect garbage rarely, and not at the exit: passes over torch's modules would take seconds in each process.
gc.set_threshold(100_000)
atexit.register(gc.freeze)
importlib.metadata.version = _version
sys.meta_path.insert(0, _TorchFinder())
_run_the_hidden_sitecustomize()
