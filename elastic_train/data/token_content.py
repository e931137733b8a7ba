"""Judges a file by a sample of its bytes: how wide its ids are, or what it holds instead of ids.

Most writers of token files record no width, and ``.bin`` is also the suffix of weights and much else.
"""

from __future__ import annotations

import codecs
import re
from typing import NamedTuple

from elastic_train.data.file_ranges import ReadAt

_WINDOW = 1024
_LARGEST_VOCABULARY = 1 << 20
"""Four times the largest vocabulary in common use. Two ids of 16 bits, read as one, are mostly beyond it."""
_ENOUGH_VALUES = 8
_ENOUGH_BYTES = 64
_FOREIGN = {
    re.compile(rb"PK\x03\x04"): "a zip archive, such as torch.save and numpy.savez write",
    re.compile(rb"\x80\x02\x8a\x0a|\x80[\x04\x05]\x95...\0{5}", re.DOTALL): "a pickle, such as torch.save wrote",
    re.compile(rb"\x1f\x8b\x08[\0\x08]|\x28\xb5\x2f\xfd|\xfd7zXZ\0|BZh\d1AY&SY"): "compressed",
    re.compile(rb"GGUF|.{4}\0{4}\{\"", re.DOTALL): "a file of weights",
}
_CONTROL = re.compile(rb"[\0-\x08\x0e-\x1f]")


class Width(NamedTuple):
    """The bytes of an id. ``certain`` is false if the sample has too few different values to tell."""

    size: int
    certain: bool


def sample_of(read: ReadAt, offset: int, size: int) -> bytes:
    """Return the beginning, middle and end of what follows ``offset``. Ids of any width keep their alignment."""
    length = size - offset
    if length <= 3 * _WINDOW:
        return read(3 * _WINDOW, offset) if length > 0 else b""
    places = (0, length // 16 * 8, (length - _WINDOW) // 8 * 8)
    return b"".join(read(_WINDOW, offset + place) for place in places)


def width_of(sample: bytes) -> Width:
    """Infer the width from the upper bytes, which are zero or tiny in ids of 32 or 64 bits."""
    # Each value counts once, so that padding has no weight.
    words = _words(sample) - {0}
    certain = len(words) >= _ENOUGH_VALUES
    if not words:
        return Width(2, False)
    small = [word for word in words if word < _LARGEST_VOCABULARY]
    # A few wild ids must be reported as such, and not change the width.
    if 10 * len(small) < 9 * len(words):
        return Width(2, certain)
    if 10 * sum(word < 1 << 16 for word in small) < 9 * len(small):
        # Pairs from a vocabulary of a few letters have tiny upper halves too, but also tiny lower ones.
        large_vocabulary = len(words) > 1 and any(word & 0xFF00 for word in small)
        if not large_vocabulary:
            return Width(2, certain)
    upper = memoryview(sample[: len(sample) // 8 * 8]).cast("I")[1::2]
    return Width(8 if len(upper) > 1 and not any(upper) else 4, certain)


def other_content(sample: bytes) -> str | None:
    """Return what a file without header or index is, if it is clearly no array of ids."""
    for signature, name in _FOREIGN.items():
        if signature.match(sample):
            return name
    if len(sample) >= _ENOUGH_BYTES and not sample.strip(b"\0\1"):
        return "only zeros and ones, as a mask or an unfinished file is"
    if _is_text(sample[:_WINDOW]):
        return "text"
    return "an array of floating-point numbers" if _is_floats(sample) else None


def _words(sample: bytes) -> set[int]:
    return set(memoryview(sample[: len(sample) // 4 * 4]).cast("I"))


def _is_text(head: bytes) -> bool:
    # The upper byte of a frequent token is a control character.
    if len(head) < _ENOUGH_VALUES or _CONTROL.search(head):
        return False
    try:
        codecs.utf_8_decode(head, "strict", False)
    except UnicodeDecodeError:
        return False
    return True


def _is_floats(sample: bytes) -> bool:
    """Numbers of ordinary size have their exponents in a narrow band, while ids spread from zero upwards."""
    tops = sample[3::4].replace(b"\0", b"")
    if 2 * len(tops) < len(sample) // 4 or len(set(sample[2::4])) < _ENOUGH_BYTES:
        return False

    def share(low: int, high: int) -> float:
        return 1 - len(tops.translate(None, bytes(range(low, high)))) / len(tops)

    # float32 and bfloat16 have the same exponents. Those of float16 vary more, so both signs must occur.
    positive, negative = share(0x10, 0x50), share(0x90, 0xD0)
    return share(0x38, 0x44) + share(0xB8, 0xC4) > 0.95 or (
        positive + negative > 0.95 and min(positive, negative) > 0.2
    )
