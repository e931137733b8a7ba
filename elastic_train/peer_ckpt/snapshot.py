"""The state of one rank after an outer step, as its peers may read it while the rank trains on.

The next snapshot may reuse the memory, so the owner retires a section before overwriting it. Readers of that section
are disconnected, and never get mixed data.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import MappingProxyType
from typing import Any, NamedTuple

import torch

from elastic_train import runtime

_BETWEEN_CHUNKS_S = 1.0
"""A peer that requests no further chunk within this time has finished, or is gone."""


class Retired(Exception):
    """The memory of a section belongs to a newer snapshot by now."""


class _Reader(NamedTuple):
    section: str
    cut_off: Callable[[], None]


class Snapshot:
    """Tensors in named sections, with a header that describes them; immutable."""

    def __init__(
        self, header: Mapping[str, Any], sections: Mapping[str, Mapping[str, torch.Tensor]], *, is_on_host: bool = True
    ) -> None:
        """
        Args:
            header: outer_step, rank_hash, state_hash, history and other metadata. It is copied through JSON, so keys
                become strings and tuples lists.
            sections: contiguous host tensors by name, which are not copied. The names of sections are identifiers.
            is_on_host: False: the tensors may lie on an accelerator, and a server copies each chunk that it sends.

        Raises:
            TypeError: JSON cannot express the header.
            ValueError: a tensor or a section name is invalid.
        """
        for section, tensors in sections.items():
            if not section.isidentifier():
                raise ValueError(f"a section cannot be called {section!r}")
            for name, tensor in tensors.items():
                if (is_on_host and tensor.device.type != "cpu") or not tensor.is_contiguous():
                    raise ValueError(f"{section}/{name} is not a contiguous host tensor")
        self._header: Mapping[str, Any] = MappingProxyType(json.loads(json.dumps(dict(header))))
        self._sections: Mapping[str, Mapping[str, torch.Tensor]] = MappingProxyType(
            {section: MappingProxyType(dict(tensors)) for section, tensors in sections.items()}
        )
        self._lock = runtime.Lock()
        self._retired: set[str] = set()
        self._readers: dict[object, _Reader] = {}
        self._read_at = -math.inf

    @property
    def header(self) -> Mapping[str, Any]:
        return self._header

    @property
    def sections(self) -> Mapping[str, Mapping[str, torch.Tensor]]:
        """Tensors by section and name. For the snapshot's owner: others go through ``reading``."""
        return self._sections

    @property
    def is_being_read(self) -> bool:
        """Whether a peer is in the middle of a transfer of it."""
        return bool(self._readers) or runtime.monotonic() - self._read_at < _BETWEEN_CHUNKS_S

    def is_retired(self, section: str) -> bool:
        """Whether the memory of that section may hold something else by now."""
        return section in self._retired

    def retire(self, section: str) -> None:
        """Disconnect the readers of a section, and refuse new ones.

        Pages passed to ``HttpConnection.send_file`` or ``Channel.send`` may still be in transit. If they are
        overwritten, their checksum fails.

        Raises:
            KeyError: there is no such section.
        """
        if section not in self._sections:
            raise KeyError(section)
        with self._lock:
            self._retired.add(section)
            # Under the lock, so that a reader that is just leaving keeps its connection until it was cut off.
            for reader in self._readers.values():
                if reader.section == section:
                    reader.cut_off()

    @contextmanager
    def reading(self, section: str, cut_off: Callable[[], None]) -> Iterator[Mapping[str, torch.Tensor]]:
        """The tensors of a section, to be read inside the ``with`` only.

        Args:
            cut_off: called from another thread if the section is retired meanwhile. It must not block. After it
                returns, data read from the memory must not be used.

        Raises:
            KeyError: there is no such section.
            Retired: the section is already retired.
        """
        tensors, key = self._sections[section], object()
        with self._lock:
            if section in self._retired:
                raise Retired(section)
            self._readers[key] = _Reader(section, cut_off)
        try:
            yield tensors
        finally:
            with self._lock:
                self._read_at = runtime.monotonic()
                del self._readers[key]


class Loan:
    """A snapshot that another thread reads, and that its owner leaves untouched until the loan ends or is recalled."""

    def __init__(
        self,
        snapshot: runtime.Future[Snapshot],
        moments: Mapping[str, torch.Tensor],
        *,
        is_short: bool,
        spare_bytes: int,
    ) -> None:
        """
        Args:
            snapshot: it may still be being made.
            moments: the live tensors that its inner section is a copy of.
            is_short: the owner will recall it at the next commit.
            spare_bytes: the host memory that the owner may yet allocate, to keep a snapshot for a slow reader.
        """
        self.is_short = is_short
        self.spare_bytes = spare_bytes
        self._snapshot = snapshot
        self.moments = moments
        self.has_ended = False
        """The borrower sets it, and then reads the snapshot no more."""
        self.on_recall: Callable[[Callable[[], None]], None] = lambda on_progress: None
        """The owner calls it before it overwrites the snapshot. The borrower must have ended the loan on return."""

    def published(self) -> Snapshot:
        """Wait until the snapshot is made, and return it."""
        return self._snapshot.result()

    def holds(self, snapshot: Snapshot) -> bool:
        """Return whether the borrower may still read that snapshot. Never waits."""
        return not self.has_ended and self._snapshot.done() and self.published() is snapshot
