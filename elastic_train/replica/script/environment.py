"""A script's environment variables: those of torchrun's agent, and those that it sets in its first lines.

Under torchrun a script sets variables before it imports torch, which reads many of them then. Here the fork server has
imported torch long before. So each assignment is followed by what the import would have done with it.
"""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import torch

from elastic_train.process_setup import ALLOCATOR_VARIABLES, DEFAULT_ALLOCATOR
from elastic_train.replica.incarnation import Incarnation

_THREADS = ("MKL_NUM_THREADS", "OMP_NUM_THREADS")
"""torch prefers the first."""
_VISIBLE_DEVICES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
_CONFIGS = (
    "torch.compiler.config",
    "torch._dynamo.config",
    "torch._functorch.config",
    "torch._inductor.config",
    "torch.fx.experimental._config",
)
_READ_BY_LOADER = ("TORCH_CPP_LOG_LEVEL", "OPENBLAS_NUM_THREADS", "OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY")
"""A compiled library reads these once, when it is loaded."""


def set_agent_variables(incarnation: Incarnation) -> None:
    """Set the variables of torchrun that only scripts read."""
    os.environ |= {
        "ROLE_NAME": "default",
        "TORCHELASTIC_RUN_ID": incarnation.run_dir.name,
        # It is 0 in every replica, or a script might take its own way to resume in some of them.
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": "0",
    }


def follow_environment(note: Callable[[str], object]) -> None:
    """Give effect to each variable that this process sets from now on, or tell ``note`` why it has none."""
    kind: Any = type(os.environ)
    assign = kind.__setitem__
    shares = {name: os.environ[name].split(",") for name in _VISIBLE_DEVICES if os.environ.get(name)}

    def set_variable(environ: Any, name: Any, value: Any) -> None:
        if environ is not os.environ or not isinstance(value, str):
            assign(environ, name, value)
        elif name in shares:
            assign(environ, name, _among(shares[name], name, value, note))
        elif value != environ.get(name):
            configs = {module: _read_settings(module) for module in _configs_that_read(name)}
            assign(environ, name, value)
            for module, before in configs.items():
                _apply_changes(module, before)
            _apply(name, value, note)

    kind.__setitem__ = set_variable


def _among(share: list[str], name: str, value: str, note: Callable[[str], object]) -> str:
    """Return the devices that a script means. It counts as if the host were its own, but replicas share hosts."""
    wanted = [device.strip() for device in value.split(",")]
    if value in ("", "-1") or wanted == share:
        return value
    if all(device.isdecimal() and int(device) < len(share) for device in wanted):
        return ",".join(share[int(device)] for device in wanted)
    if set(wanted) <= set(share):
        return value
    note(f"the script's {name} = {value} is ignored, as each replica has its own GPUs: set it before `launch`")
    return ",".join(share)


def _apply(name: str, value: str, note: Callable[[str], object]) -> None:
    if name in _THREADS:
        threads = next(filter(None, map(os.environ.get, _THREADS)), "").partition(",")[0]
        if threads.isdecimal() and int(threads):
            torch.set_num_threads(int(threads))
    elif name.startswith(("TORCH_LOGS", "TORCH_TRACE")):
        torch._logging._init_logs()
    elif name == "TORCH_DISTRIBUTED_DEBUG":
        torch.distributed.set_debug_level_from_env()
    elif name in ALLOCATOR_VARIABLES[1:] and os.environ.get(ALLOCATOR_VARIABLES[0]) == DEFAULT_ALLOCATOR:
        # Releases of torch differ in the name that they prefer.
        del os.environ[ALLOCATOR_VARIABLES[0]]
    elif name in _READ_BY_LOADER:
        note(f"the script sets {name} too late, as its libraries are loaded ahead of it: set it before `launch`")


def _configs_that_read(name: str) -> list[Any]:
    modules: list[Any] = [sys.modules[each] for each in _CONFIGS if each in sys.modules]
    return [module for module in modules if name in _variables_in(module.__file__)]


@cache
def _variables_in(file: str) -> frozenset[str]:
    return frozenset(re.findall(r'"([A-Z0-9_]+)"', Path(file).read_text(encoding="utf-8")))


def _read_settings(module: Any) -> dict[str, Any]:
    """Return the plain settings that one of torch's config modules would have if it were imported now."""
    fresh = type(sys)(f"{module.__name__}_anew")
    fresh.__package__, fresh.__file__ = module.__package__, module.__file__
    sys.modules[fresh.__name__] = fresh
    try:
        exec(module.__loader__.get_code(module.__name__), vars(fresh))
    finally:
        del sys.modules[fresh.__name__]
    # Some are deprecated.
    with warnings.catch_warnings(action="ignore"):
        settings = {key: getattr(fresh, key) for key, entry in fresh._config.items() if entry.alias is None}
    return {key: value for key, value in settings.items() if isinstance(value, bool | int | float | str | None)}


def _apply_changes(module: Any, before: dict[str, Any]) -> None:
    for key, value in _read_settings(module).items():
        if value != before.get(key):
            setattr(module, key, value)
