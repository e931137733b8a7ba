"""The wire format of a snapshot: a manifest, then chunks. It follows safetensors, so decoding runs no code.

The manifest has eight bytes of length (little-endian), a JSON header and a checksum. The header gives each tensor's
type, shape and offsets, and everything else under ``__metadata__``.

The tensors' bytes follow without gaps. Each section is split into chunks, which are fetched, verified and retried
separately. Each chunk ends in a checksum, which the donor computes while sending. Without the checksums, manifest and
chunks form a safetensors file.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
import xxhash

from elastic_train.net.bounded_json import parse_json
from elastic_train.net.http_client import HttpResponse
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.shards import raw_bytes

CHUNK_BYTES = 32 << 20
"""Maximum chunk size. A chunk is fetched again if its donor fails in the middle."""
_MIN_CHUNK_BYTES = 1 << 20
_TARGET_CHUNKS = 16
"""Target number of chunks, so that several donors can share a state."""

LENGTH_BYTES = 8
HEADER_LIMIT = 64 << 20
"""Bytes: far more than any model needs, and still safe to allocate."""
STATE_LIMIT = 1 << 44
"""Bytes of one rank's tensors."""
SECTION_LIMIT = 64
CHUNK_LIMIT = 1 << 20
"""Chunks of one transfer. The joiner queues them all."""
DIMENSION_LIMIT = 32

_ALIGN = 8
_METADATA = "__metadata__"
DTYPES = {
    "BOOL": torch.bool,
    "U8": torch.uint8,
    "I8": torch.int8,
    "U16": torch.uint16,
    "I16": torch.int16,
    "U32": torch.uint32,
    "I32": torch.int32,
    "U64": torch.uint64,
    "I64": torch.int64,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F32": torch.float32,
    "F64": torch.float64,
}
"""Types of tensors by their names in a safetensors file."""
DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}

CHECKSUM_BYTES = 8
"""xxh3, 64 bit, big-endian."""


@dataclass(frozen=True, kw_only=True)
class Chunk:
    """A byte range of a section."""

    section: str
    start: int
    stop: int
    """Exclusive."""

    @property
    def size(self) -> int:
        """Bytes."""
        return self.stop - self.start


class TensorSpan(NamedTuple):
    """The bytes of one tensor that lie in a chunk; never empty."""

    tensor_index: int
    start: int
    stop: int


def chunk_bytes_of(size: int, limit: int = CHUNK_BYTES) -> int:
    """Return the chunk size for a state of ``size`` bytes, at most ``limit``."""
    return min(limit, max(_MIN_CHUNK_BYTES, size // _TARGET_CHUNKS))


def split_section(section: str, size: int, limit: int = CHUNK_BYTES) -> tuple[Chunk, ...]:
    """Split a section of ``size`` bytes into consecutive chunks of ``limit`` bytes. The last may be shorter.

    Raises:
        ValueError: ``size`` or ``limit`` is out of range.
    """
    if size < 0 or limit < 1:
        raise ValueError(f"{size} bytes cannot be cut into chunks of {limit}")
    return tuple(Chunk(section=section, start=start, stop=min(start + limit, size)) for start in range(0, size, limit))


def spans(sizes: Sequence[int], chunk: Chunk) -> Iterator[TensorSpan]:
    """Locate a chunk in the consecutive tensors of its section, given their ``sizes`` in bytes.

    Raises:
        ValueError: the section ends before the chunk.
    """
    end = 0
    for index, size in enumerate(sizes):
        begin, end = end, end + size
        start, stop = max(chunk.start, begin), min(chunk.stop, end)
        if start < stop:
            yield TensorSpan(index, start - begin, stop - begin)
        if chunk.stop <= end:
            return
    raise ValueError(f"{chunk.section} ends at byte {end}, before byte {chunk.stop}")


def views(tensors: Sequence[torch.Tensor], chunk: Chunk) -> Iterator[memoryview]:
    """Yield a chunk's memory in the host tensors of its section; ValueError as for ``spans``."""
    for index, start, stop in spans([tensor.nbytes for tensor in tensors], chunk):
        yield raw_bytes(tensors[index])[start:stop]


class LayoutError(ValueError):
    """Bytes that do not describe a snapshot."""


@dataclass(frozen=True, kw_only=True)
class TensorSpec:
    """One tensor on the wire."""

    section: str
    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """Bytes."""
        return math.prod(self.shape) * self.dtype.itemsize

    @classmethod
    def from_json(cls, section: str, name: str, entry: Any) -> TensorSpec:
        """Parse a tensor's ``dtype`` and ``shape``. Raises LayoutError."""
        match entry:
            case {"dtype": str(dtype), "shape": list(shape)} if dtype in DTYPES and _is_shape(shape):
                return cls(section=section, name=name, dtype=DTYPES[dtype], shape=tuple(shape))
        raise LayoutError(f"{section}/{name} has an invalid type or shape")


def _is_shape(shape: list[Any]) -> bool:
    return (
        len(shape) <= DIMENSION_LIMIT
        and all(type(size) is int and 0 <= size <= STATE_LIMIT for size in shape)
        # torch computes the strides of an empty tensor too.
        and math.prod(size or 1 for size in shape) <= STATE_LIMIT
    )


@dataclass(frozen=True, kw_only=True)
class Layout:
    """The tensors of a transfer, in wire order."""

    header: Mapping[str, Any]
    """The snapshot's."""
    sections: tuple[str, ...]
    specs: tuple[TensorSpec, ...]
    """Section by section."""
    part_bytes: int = CHUNK_BYTES
    """Maximum chunk size."""

    @property
    def size(self) -> int:
        """Bytes of all tensors."""
        return sum(spec.size for spec in self.specs)

    def size_of(self, section: str) -> int:
        """Bytes of its tensors."""
        return sum(spec.size for spec in self.specs if spec.section == section)

    @property
    def count(self) -> int:
        """Number of chunks."""
        return sum(-(-self.size_of(section) // self.part_bytes) for section in self.sections)

    def chunks(self) -> Iterator[Chunk]:
        """All chunks, in order."""
        for section in self.sections:
            yield from split_section(section, self.size_of(section), self.part_bytes)

    @classmethod
    def of(cls, snapshot: Snapshot, sections: Sequence[str], part_bytes: int = CHUNK_BYTES) -> Layout:
        """Raises KeyError if there is no such section."""
        specs = tuple(
            TensorSpec(section=section, name=name, dtype=tensor.dtype, shape=tuple(tensor.shape))
            for section in sections
            for name, tensor in snapshot.sections[section].items()
        )
        return cls(header=snapshot.header, sections=tuple(sections), specs=specs, part_bytes=part_bytes)

    def encode(self) -> bytes:
        """Encode the length and the header. Raises KeyError for an unsupported dtype."""
        entries: dict[str, Any] = {
            _METADATA: {
                "header": json.dumps(dict(self.header)),
                "sections": json.dumps(self.sections),
                "part_bytes": str(self.part_bytes),
            }
        }
        end = 0
        for spec in self.specs:
            start, end = end, end + spec.size
            entries[f"{spec.section}/{spec.name}"] = {
                "dtype": DTYPE_NAMES[spec.dtype],
                "shape": spec.shape,
                "data_offsets": (start, end),
            }
        text = json.dumps(entries).encode()
        text += b" " * (-len(text) % _ALIGN)
        return len(text).to_bytes(LENGTH_BYTES, "little") + text

    @classmethod
    def decode(cls, text: bytes) -> Layout:
        """Decode the header that follows the length.

        Raises:
            LayoutError: it describes no snapshot.
        """
        try:
            entries = parse_json(text)
            metadata = entries.pop(_METADATA)
            header, sections = parse_json(metadata["header"]), parse_json(metadata["sections"])
            if not isinstance(header, dict):
                raise LayoutError("the snapshot's header is not an object")
            if not isinstance(sections, list) or not all(isinstance(section, str) for section in sections):
                raise LayoutError("its sections are not a list of names")
            if len(sections) > SECTION_LIMIT:
                raise LayoutError(f"it has {len(sections)} sections, above the limit of {SECTION_LIMIT}")
            if not 1 <= (part_bytes := int(metadata["part_bytes"])) <= STATE_LIMIT:
                raise LayoutError(f"its chunks have {part_bytes} bytes")
            if len(set(sections)) < len(sections):
                raise LayoutError("a section is listed twice")
            end, last_index, specs = 0, 0, []
            for full_name, entry in entries.items():
                section, _, name = full_name.partition("/")
                if section not in sections:
                    raise LayoutError(f"{full_name} lies in no section")
                if (section_index := sections.index(section)) < last_index:
                    raise LayoutError(f"{full_name} lies behind another section")
                last_index = section_index
                spec = TensorSpec.from_json(section, name, entry)
                if entry["data_offsets"] != [end, end + spec.size]:
                    raise LayoutError(f"{full_name} has wrong offsets")
                end += spec.size
                specs.append(spec)
            layout = cls(header=header, sections=tuple(sections), specs=tuple(specs), part_bytes=part_bytes)
        except LayoutError:
            raise
        except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
            raise LayoutError(f"the header cannot be parsed: {error!r:.200}") from error
        if end > STATE_LIMIT:
            raise LayoutError(f"it has {end} bytes, above the limit of {STATE_LIMIT}")
        if layout.count > CHUNK_LIMIT:
            raise LayoutError(f"it has {layout.count} chunks, above the limit of {CHUNK_LIMIT}")
        return layout


def encode_manifest(layout: Layout) -> bytes:
    """Encode a layout and append its checksum."""
    head = layout.encode()
    return head + xxhash.xxh3_64_digest(head)


def read_manifest(response: HttpResponse) -> Layout:
    """Read and verify a donor's manifest.

    Raises:
        LayoutError: the manifest is invalid or corrupt.
        OSError: it does not arrive.
    """
    head = response.read(LENGTH_BYTES)
    length = int.from_bytes(head, "little")
    if length > HEADER_LIMIT or response.length != length + CHECKSUM_BYTES:
        raise LayoutError(f"a header of {length} bytes in a manifest of {LENGTH_BYTES + response.length}")
    text = response.read(length)
    if response.read(CHECKSUM_BYTES) != xxhash.xxh3_64_digest(head + text):
        raise LayoutError("its layout arrived damaged")
    return Layout.decode(text)
