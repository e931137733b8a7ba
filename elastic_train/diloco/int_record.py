"""Encodes small records as 64-bit integers, so that a collective can carry them."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from functools import cache
from typing import Self, get_type_hints

_field_types: Callable[[type], dict[str, type]] = cache(get_type_hints)


def float_bits(value: float) -> int:
    """Return the bits of a float as a signed 64-bit integer."""
    return int(struct.unpack("<q", struct.pack("<d", value))[0])


def float_of(bits: int) -> float:
    """Invert ``float_bits``."""
    return float(struct.unpack("<d", struct.pack("<q", bits))[0])


class IntRecord:
    """Base of dataclasses that collectives carry as one signed 64-bit integer per field.

    A field is an ``int``, a ``bool``, a ``float`` or an ``IntEnum``.
    """

    def to_ints(self) -> list[int]:
        """Encode the fields in their order."""
        return [
            float_bits(getattr(self, name)) if kind is float else int(getattr(self, name))
            for name, kind in _field_types(type(self)).items()
        ]

    @classmethod
    def from_ints(cls, values: Sequence[int]) -> Self:
        """Invert ``to_ints``. Raise ValueError for a wrong length or an invalid enum value."""
        types = _field_types(cls)
        if len(values) != len(types):
            raise ValueError(f"a {cls.__name__} has {len(types)} integers, not {len(values)}")
        pairs = zip(types.items(), values, strict=True)
        return cls(**{name: float_of(value) if kind is float else kind(value) for (name, kind), value in pairs})
