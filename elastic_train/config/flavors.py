"""The shapes of the Llama 3 flavors, for config checks and for the plan of a run.

torchtitan has these numbers too, but importing it takes seconds.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Flavor = Literal["tiny", "debugmodel", "1B", "3B", "8B", "70B", "405B"]


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The dimensions of a model."""

    layers: int
    heads: int
    kv_heads: int
    dim: int
    hidden: int
    """Width inside the feed-forward layers."""
    vocabulary: int = 128_256
    is_tied: bool = False
    """The output layer has the embedding's weights."""
    rope_factor: float = 8.0
    """RoPE scaling factor of the lowest frequencies: Llama 3.1's, and 3.2's for the small models."""

    @property
    def kv_dim(self) -> int:
        """Width of the keys, and of the values, of one token."""
        return self.dim // self.heads * self.kv_heads


SHAPES: dict[str, Shape] = {
    "tiny": Shape(layers=2, heads=4, kv_heads=4, dim=64, hidden=192, vocabulary=2048),
    "debugmodel": Shape(layers=6, heads=16, kv_heads=16, dim=256, hidden=768, vocabulary=2048),
    "1B": Shape(layers=16, heads=32, kv_heads=8, dim=2048, hidden=8192, is_tied=True, rope_factor=32.0),
    "3B": Shape(layers=28, heads=24, kv_heads=8, dim=3072, hidden=8192, is_tied=True, rope_factor=32.0),
    "8B": Shape(layers=32, heads=32, kv_heads=8, dim=4096, hidden=14_336),
    "70B": Shape(layers=80, heads=64, kv_heads=8, dim=8192, hidden=28_672),
    "405B": Shape(layers=126, heads=128, kv_heads=8, dim=16_384, hidden=53_248),
}
