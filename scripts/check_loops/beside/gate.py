"""Holds a launched script back while a fault plays out. Without the gate's file, nothing waits."""

import time
from pathlib import Path

_POLL_S = 0.015


class Gate:
    """A file in a seed's folder, with the last step that its script may train."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "gate"
        self._file = self._folder / "last_step"

    def open_to(self, step: int) -> None:
        self._folder.mkdir(exist_ok=True)
        (new := self._file.with_suffix(".new")).write_text(str(step))
        new.replace(self._file)

    def remove(self) -> None:
        self._file.unlink(missing_ok=True)

    def is_awaited(self, step: int) -> bool:
        """Return whether a process has come to wait before that step."""
        return (self._folder / f"before_{step}").exists()

    def forget_waits(self) -> None:
        for mark in self._folder.glob("before_*"):
            mark.unlink()

    def wait_for(self, step: int) -> None:
        if not self._is_open(step):
            (self._folder / f"before_{step}").touch()
        while not self._is_open(step):
            time.sleep(_POLL_S)

    def _is_open(self, step: int) -> bool:
        try:
            return int(self._file.read_text()) >= step
        except FileNotFoundError:
            return True


wait_at_gate = Gate(Path(__file__).parent).wait_for
