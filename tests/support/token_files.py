"""Writers of each format of token files. Each takes documents with their end tokens, and returns the file of ids."""

import struct
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

Documents = Sequence[Sequence[int] | np.ndarray]

MEGATRON_CODES = {"uint8": 1, "int8": 2, "int16": 3, "int32": 4, "int64": 5, "float32": 7, "uint16": 8}


def random_documents(count: int, vocabulary: int, end_token: int, longest: int = 200, seed: int = 0) -> list[list[int]]:
    """Documents of 1 to `longest` ids. The last id of each, and no other, is `end_token`."""
    random = np.random.default_rng(seed)
    drawn = (random.integers(vocabulary - 1, size=length) for length in random.integers(longest, size=count))
    return [[*(ids + (ids >= end_token)).tolist(), end_token] for ids in drawn]


def joined(documents: Documents, dtype: str = "int64") -> np.ndarray:
    return np.concatenate([np.empty(0, dtype), *(np.asarray(document, dtype) for document in documents)])


def write_flat(stem: Path, documents: Documents, dtype: str = "uint16", suffix: str = ".bin") -> Path:
    """As nanoGPT writes."""
    path = Path(f"{stem}{suffix}")
    joined(documents, dtype).tofile(path)
    return path


def write_dolma(stem: Path, documents: Documents, dtype: str = "uint16") -> Path:
    """As dolma writes for OLMo-core: no header, despite the suffix."""
    return write_flat(stem, documents, dtype, ".npy")


def write_numpy(stem: Path, documents: Documents, dtype: str = "uint16") -> Path:
    path = Path(f"{stem}.npy")
    np.save(path, joined(documents, dtype))
    return path


def write_llmc(stem: Path, documents: Documents, dtype: str = "uint16") -> Path:
    ids, path = joined(documents, dtype), Path(f"{stem}.bin")
    magic, version = {"uint16": (20240520, 1), "uint32": (20240801, 7)}[dtype]
    with path.open("wb") as file:
        file.write(struct.pack("<iii", magic, version, len(ids)).ljust(1024, b"\0"))
        ids.tofile(file)
    return path


def write_megatron(stem: Path, documents: Documents, dtype: str = "uint16", sentence: int | None = None) -> Path:
    """`sentence` cuts documents into sequences of that length, as --split-sentences does. uint32 becomes int32."""
    dtype = dtype.replace("uint32", "int32")
    lengths, firsts = [], [0]
    for size in map(len, documents):
        lengths += [min(sentence, size - start) for start in range(0, size, sentence)] if sentence else [size]
        firsts.append(len(lengths))
    pointers = np.cumsum([0, *lengths])[:-1] * np.dtype(dtype).itemsize
    header = b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, MEGATRON_CODES[dtype], len(lengths), len(firsts))
    arrays = (np.array(lengths, "<i4"), pointers.astype("<i8"), np.array(firsts, "<i8"))
    Path(f"{stem}.idx").write_bytes(header + b"".join(array.tobytes() for array in arrays))
    return write_flat(stem, documents, dtype)


def write_datatrove(stem: Path, documents: Documents, dtype: str = "uint16") -> Path:
    lengths = [len(document) for document in documents]
    np.cumsum(lengths, dtype="<u8").tofile(f"{stem}.ds.index")
    Path(f"{stem}.ds.metadata").write_text(f"tokenizer.json|{np.dtype(dtype).itemsize}\n{sum(lengths)}\n1.00 kT")
    return write_flat(stem, documents, dtype, ".ds")


WRITERS: dict[str, Callable[..., Path]] = {
    "megatron": write_megatron,
    "nanogpt": write_flat,
    "llmc": write_llmc,
    "dolma": write_dolma,
    "numpy": write_numpy,
    "datatrove": write_datatrove,
}
"""Each takes a path without its suffix, the documents, and "uint16" or "uint32"."""
