"""A hash of samples that is the same on hosts whose arithmetic differs in its last bits."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
import xxhash

_DEEPEST = 8


def digest_of(samples: Any) -> str:
    return xxhash.xxh3_64_hexdigest(repr(list(_facts(samples, _DEEPEST))).encode())


def _facts(value: Any, depth: int) -> Iterator[object]:
    """Yield nothing of a path or any other object, which may differ between hosts with the same data."""
    if isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_nested:
        values = value.detach().cpu()
        value = (values.float() if values.is_floating_point() else values).numpy()
    if isinstance(value, float) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        if array.dtype.kind in "biu":
            yield xxhash.xxh3_64_hexdigest(array.tobytes())
        elif array.dtype.kind == "f":
            yield f"{array.reshape(-1) @ np.cos(np.arange(array.size)):.3g}"
    elif isinstance(value, int | bytes) or (isinstance(value, str) and not value.startswith("/")):
        yield value
    elif depth and isinstance(value, Mapping | list | tuple):
        for entry in value.values() if isinstance(value, Mapping) else value:
            yield from _facts(entry, depth - 1)
    elif depth and hasattr(value, "__dataclass_fields__"):
        yield from _facts([getattr(value, name) for name in value.__dataclass_fields__], depth - 1)
