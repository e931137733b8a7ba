"""A rank's heartbeat: a small shared memory file that shows whether the rank makes progress.

A process that holds the GIL or was stopped cannot answer a message, and no supervision reports it. So the rank's main
thread writes its phase, step and data record to the file. A background thread records that Python still runs. The
ReplicaActor reads the file from another process, also after the rank's death.

The file's times are of ``runtime.boot_time``, which all processes of a host share. The reader turns each new one into
its own waking time, so that it does not count its own pauses against the rank.
"""

from __future__ import annotations

import math
import mmap
import os
import struct
import zlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import IntEnum
from pathlib import Path

from elastic_train import runtime
from elastic_train.config import RunConfig

_LAYOUT = struct.Struct("=qqddd??")
_CHECKSUM = struct.Struct("=I")
_SAMPLE_BYTES = _LAYOUT.size + _CHECKSUM.size
_RECORD_HEAD = struct.Struct("=IH")
"""Checksum and length of the record's name, which follows."""
_LONGEST_RECORD = 4096 + 64
"""In bytes: Linux's longest path, plus the record number."""
_SIZE = _SAMPLE_BYTES + _RECORD_HEAD.size + _LONGEST_RECORD
_PULSE_S = 0.25
_START_FACTOR = 4
"""Factor on the silence timeout. Imports and compiling hold the GIL for long when many processes share few cores."""


class Phase(IntEnum):
    """The activity of a rank's main thread. Each phase has its own timeout."""

    BUILD = 0
    """Loading libraries, model and data; in a joiner also the donor's state."""
    STEP = 1
    """An inner step after the first."""
    SYNC = 2
    """The data phase of an outer sync. Its operations have their own timeouts."""
    QUORUM = 3
    """Waiting for peers. This may take any time, as long as the rank keeps polling."""
    IDLE = 4
    """Between two calls from the ReplicaActor: at the start barrier, or after training."""
    SAVE = 5
    """Writing a checkpoint."""
    EVALUATE = 6
    """Evaluating on the validation data."""
    FIRST_STEP = 7
    """The first inner step of the incarnation, which may have to compile the model."""
    DATA = 8
    """Reading from a data hub, inside any other phase."""
    FIRST_EVALUATE = 9
    """An evaluation that may have to compile the model, or to connect the ranks."""
    SCRIPT = 10
    """A script's lines after a loop. They may take any time."""


_RUNS_THE_MODEL = (Phase.STEP, Phase.FIRST_STEP, Phase.EVALUATE, Phase.FIRST_EVALUATE)


@dataclass(frozen=True, kw_only=True)
class HeartbeatSample:
    """One reading of a heartbeat. Times are of the reading process's ``runtime.monotonic``."""

    phase: Phase
    step: int
    progress_at: float
    """When the main thread last made progress."""
    alive_at: float
    """When any Python code last ran."""
    has_accelerator: bool = False
    is_compiling: bool = False
    compiled_at: float = -math.inf
    """When a compilation last began or ended. That counts as progress."""

    def waiting_for(self, others: Collection[HeartbeatSample]) -> HeartbeatSample:
        """Return this sample with the compilations of the replica's ranks, for which it waits in a collective."""
        is_compiling = any(other.is_compiling for other in others)
        return replace(self, is_compiling=is_compiling, compiled_at=max(other.compiled_at for other in others))

    @property
    def may_wait_in_driver(self) -> bool:
        """Whether the rank may be silent only because it waits for another.

        Inductor loads and launches its kernels without releasing the GIL. Both block while the accelerator's queue is
        stuck behind a collective, for example while the neighbour that it waits for still compiles.
        """
        return self.has_accelerator and self.phase in _RUNS_THE_MODEL


@dataclass(frozen=True, kw_only=True)
class PhaseTimeouts:
    """Seconds that a rank may spend without progress."""

    progress_s: Mapping[Phase, float]
    """By phase. ``IDLE`` and ``SCRIPT`` have none."""
    silence_s: float
    """Without running any Python code at all."""

    @classmethod
    def of(cls, config: RunConfig) -> PhaseTimeouts:
        """Return the timeouts of a config."""
        recovery, diloco = config.recovery, config.diloco
        quorum_s = recovery.hang_timeout_s
        if diloco.traits.heals_in_quorum:
            # torchft waits and heals in one blocking call. The elastic engine polls several times a second.
            quorum_s += diloco.quorum_timeout_s + max(diloco.timeout_s, config.peer_ckpt.timeout_s)
        progress_s = {
            Phase.BUILD: recovery.start_hang_timeout_s,
            Phase.FIRST_STEP: recovery.first_step_hang_timeout_s,
            Phase.STEP: recovery.hang_timeout_s,
            # From one operation of the sync to the next.
            Phase.SYNC: recovery.hang_timeout_s,
            Phase.QUORUM: quorum_s,
            Phase.EVALUATE: recovery.evaluate_hang_timeout_s,
            Phase.FIRST_EVALUATE: max(recovery.first_step_hang_timeout_s, recovery.evaluate_hang_timeout_s),
            Phase.SAVE: recovery.save_hang_timeout_s,
            Phase.DATA: recovery.data_hang_timeout_s,
        }
        return cls(progress_s=progress_s, silence_s=recovery.silence_timeout_s)

    def of_silence(self, phase: Phase) -> float:
        """Return how long a rank may run no Python code in a phase."""
        # The first read from a hub loads libraries as well.
        is_starting = phase in (Phase.BUILD, Phase.FIRST_STEP, Phase.FIRST_EVALUATE, Phase.DATA, Phase.SCRIPT)
        return self.silence_s * (_START_FACTOR if is_starting else 1)


def silence_reason(
    sample: HeartbeatSample, now: float, timeouts: PhaseTimeouts, stalled_at: float = -math.inf
) -> str | None:
    """Return why this rank counts as hung for running no Python code, or None.

    Args:
        stalled_at: when the storage of its data or code last did not answer. Up to the timeout for data, the timeout
            counts from then: a read from a mapped file holds the GIL.
    """
    silent_s, phase = now - sample.alive_at, Phase.FIRST_STEP if sample.is_compiling else sample.phase
    if min(silent_s, now - _excused_until(sample, timeouts, stalled_at)) <= timeouts.of_silence(phase):
        return None
    return f"ran no Python code for {silent_s:.1f} s {_where(sample)} (stopped, or something holds the GIL)"


def standstill_reason(
    sample: HeartbeatSample, now: float, timeouts: PhaseTimeouts, stalled_at: float = -math.inf
) -> str | None:
    """As ``silence_reason``, for a main thread that makes no progress."""
    stuck_s, timeout = (
        now - max(sample.progress_at, sample.compiled_at),
        timeouts.progress_s.get(sample.phase, math.inf),
    )
    if sample.is_compiling:
        timeout = max(timeout, timeouts.progress_s[Phase.FIRST_STEP])
    if min(stuck_s, now - _excused_until(sample, timeouts, stalled_at)) <= timeout:
        return None
    return f"made no progress for {stuck_s:.1f} s {_where(sample)}"


def _excused_until(sample: HeartbeatSample, timeouts: PhaseTimeouts, stalled_at: float) -> float:
    return min(stalled_at, sample.progress_at + timeouts.progress_s[Phase.DATA])


def _where(sample: HeartbeatSample) -> str:
    activity = "while waiting for peers" if sample.phase is Phase.QUORUM else f"in phase {sample.phase.name.lower()}"
    return f"{activity} at step {sample.step}{', while torch was compiling' if sample.is_compiling else ''}"


class Heartbeat:
    """The writing side, in the rank itself. ``phase`` and ``step`` are the main thread's."""

    def __init__(self, path: Path, *, has_accelerator: bool = False) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._has_accelerator = has_accelerator
        self._lock = runtime.Lock()
        self._phase, self._step, self._progress_at = Phase.BUILD, 0, runtime.boot_time()
        self._own_progress_at = runtime.monotonic()
        self._is_compiling, self._compiled_at, self._own_compiled_at = False, -math.inf, -math.inf
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            os.write(descriptor, self._pack_sample(self._progress_at))
            os.ftruncate(descriptor, _SIZE)
            self._memory = mmap.mmap(descriptor, _SIZE)
        finally:
            os.close(descriptor)
        self._stop = runtime.Event()
        self._pulse = runtime.Thread(target=self._beat, name="heartbeat", daemon=True)
        self._pulse.start()

    def record_progress(self, phase: Phase, step: int | None = None) -> None:
        """Record that the main thread made progress and is now in ``phase``."""
        with self._lock:
            self._phase = phase
            self._step = self._step if step is None else step
            self._progress_at, self._own_progress_at = runtime.boot_time(), runtime.monotonic()
            self._memory[:_SAMPLE_BYTES] = self._pack_sample(self._progress_at)

    def record_compiling(self, is_compiling: bool) -> None:
        """Record that a compilation begins or ends, in any thread. The first step's timeouts hold meanwhile."""
        with self._lock:
            self._is_compiling = is_compiling
            self._compiled_at, self._own_compiled_at = runtime.boot_time(), runtime.monotonic()
            self._memory[:_SAMPLE_BYTES] = self._pack_sample(self._compiled_at)

    @contextmanager
    def during(self, phase: Phase) -> Iterator[None]:
        """Set ``phase`` for the block, then restore the previous one."""
        before = self._phase
        self.record_progress(phase)
        try:
            yield
        finally:
            self.record_progress(before)

    def sample(self) -> HeartbeatSample:
        """Return what a reader would see now."""
        with self._lock:
            return HeartbeatSample(
                phase=self._phase,
                step=self._step,
                progress_at=self._own_progress_at,
                alive_at=runtime.monotonic(),
                is_compiling=self._is_compiling,
                compiled_at=self._own_compiled_at,
            )

    def set_data_record(self, record: str) -> None:
        """Store the name of the data record being read; empty: none. Called per record, so it must be cheap."""
        name = record.encode(errors="surrogateescape")
        if len(name) > _LONGEST_RECORD:
            name = b""
        packed = _RECORD_HEAD.pack(zlib.crc32(name), len(name)) + name
        self._memory[_SAMPLE_BYTES : _SAMPLE_BYTES + len(packed)] = packed

    def close(self) -> None:
        self._stop.set()
        self._pulse.join()
        self._memory.close()

    def _beat(self) -> None:
        while not self._stop.wait(_PULSE_S):
            with self._lock:
                self._memory[:_SAMPLE_BYTES] = self._pack_sample(runtime.boot_time())

    def _pack_sample(self, alive_at: float) -> bytes:
        """Pack a sample with its checksum, since a reader in another process may see a partial write."""
        times = (self._progress_at, alive_at, self._compiled_at)
        body = _LAYOUT.pack(self._phase, self._step, *times, self._has_accelerator, self._is_compiling)
        return body + _CHECKSUM.pack(zlib.crc32(body))


class HeartbeatReader:
    """The reading side, in the ReplicaActor."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._last: HeartbeatSample | None = None
        self._own_times: dict[float, float] = {}
        """Those of the last sample, by the times in the file."""

    def read(self) -> HeartbeatSample | None:
        """Return the last complete sample; None before the first."""
        data = self._read_bytes(0, _SAMPLE_BYTES)
        body, checksum = data[: _LAYOUT.size], data[_LAYOUT.size :]
        if len(data) == _SAMPLE_BYTES and _CHECKSUM.pack(zlib.crc32(body)) == checksum:
            phase, step, progress_at, alive_at, compiled_at, has_accelerator, is_compiling = _LAYOUT.unpack(body)
            self._own_times = {at: self._own_time(at) for at in (progress_at, alive_at, compiled_at)}
            self._last = HeartbeatSample(
                phase=Phase(phase),
                step=step,
                progress_at=self._own_times[progress_at],
                alive_at=self._own_times[alive_at],
                has_accelerator=has_accelerator,
                is_compiling=is_compiling,
                compiled_at=self._own_times[compiled_at],
            )
        return self._last

    def data_record(self) -> str:
        """Return the data record that the rank reads, or read when it died; empty: none, or half of a write."""
        data = self._read_bytes(_SAMPLE_BYTES, _SIZE - _SAMPLE_BYTES)
        if len(data) < _RECORD_HEAD.size:
            return ""
        checksum, length = _RECORD_HEAD.unpack_from(data)
        name = data[_RECORD_HEAD.size :][:length]
        return name.decode(errors="surrogateescape") if zlib.crc32(name) == checksum else ""

    def _own_time(self, at: float) -> float:
        """A time from before the last pause counts as its end. It is kept then, or each pause would excuse a hang."""
        own = runtime.monotonic() - min(runtime.boot_time() - at, runtime.awake_s())
        # The two clocks are not read in the same moment, and the difference must not turn time back.
        return self._own_times.get(at, max([own, *(known for then, known in self._own_times.items() if then < at)]))

    def _read_bytes(self, begin: int, count: int) -> bytes:
        """Read up to ``count`` bytes at offset ``begin``."""
        try:
            with self._path.open("rb", buffering=0) as file:
                file.seek(begin)
                return file.read(count)
        except FileNotFoundError:
            return b""

    def remove(self) -> None:
        """Remove the heartbeat file of a dead rank."""
        self._path.unlink(missing_ok=True)
