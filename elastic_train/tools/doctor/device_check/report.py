"""The file that ``check-device`` writes for a user to send: the machine, and each check's result, without secrets."""

from __future__ import annotations

import json
import platform
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from packaging.utils import canonicalize_name

from elastic_train.machine_limits import usable_cores, usable_memory
from elastic_train.release import full_version
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.storage.line_file import to_json_value
from elastic_train.storage.optional_file import read_or_empty
from elastic_train.storage.store_path import without_secrets
from elastic_train.tools.doctor import versions
from elastic_train.tools.doctor.device_check.trial import Figures
from elastic_train.tools.doctor.probe import Probe

HIDDEN = "(hidden)"

_HEAD = b'{\n  "elastic_train": '
"""The first bytes of every report."""
_TAIL_LINES = 60
_TAIL_BYTES = 12_000
_MOST_LOGS = 9
"""The console and the ranks of one host."""
_DRIVERS = (Path("/proc/driver/nvidia/version"), Path("/sys/module/amdgpu/version"))
_LIBRARY_VARIABLE = re.compile(r"(NCCL|RCCL|GLOO|CUDA|HIP|HSA|ROCR|PYTORCH|TORCH|TORCHINDUCTOR|OMP)_\w+")
_SECRET_NAME = re.compile("TOKEN(?!IZER)|SECRET|PASS|CREDENTIAL|AUTH|KEY|COOKIE", re.IGNORECASE)
_SHORTEST_SECRET = 6
"""Hiding every "1" or "true" would leave no log."""
_LABEL_END = (
    "token|secret|pass(?:word|wd|phrase)|_pass|credentials?|auth(?:orization)?|cookie"
    "|(?:[_-]|api|access|account|private|secret)key(?:_?id)?"
)
"""Narrower than ``_SECRET_NAME``, so that a log keeps what follows "tokens:" or "KeyError:"."""
_LABELLED_SECRET = re.compile(
    rf"""((?:{_LABEL_END})['"]?\s*[=:]\s*(?:b?['"])?(?:(?:Bearer|Basic|Token) )?|\bBearer )"""
    r"""(?:(?<=')[^'\n]+|(?<=")[^"\n]+|[^\s'",]+)""",
    re.IGNORECASE,
)


def is_replaceable(file: Path) -> bool:
    """Return whether writing a report to this path loses nothing but an earlier report."""
    if not file.is_file():
        return not file.exists()
    with file.open("rb") as opened:
        head = opened.read(len(_HEAD))
    return head in (b"", _HEAD)


class DeviceReport:
    """Collects the results, and keeps the file up to date. So a machine that dies in a check leaves the others."""

    def __init__(self, file: Path, environment: Mapping[str, str], private: Iterable[str]) -> None:
        """
        Args:
            environment: of the checks.
            private: variables that may hold a secret, whatever their names.

        Raises:
            OSError: the file cannot be written.
        """
        self._file = file
        shown = {name for name in environment if _LIBRARY_VARIABLE.fullmatch(name) and not _SECRET_NAME.search(name)}
        hidden = {*private, *filter(_SECRET_NAME.search, environment)} - shown
        values = {environment.get(name, "") for name in hidden}
        lines = {line for value in values for line in value.splitlines() if len(line) >= _SHORTEST_SECRET}
        # The longest first, as one may contain another.
        self._secrets = sorted(lines, key=len, reverse=True)
        requirements = versions.read_requirements()
        self.content: Figures = {
            "elastic_train": full_version(),
            "failed": [],
            "complete": False,
            "checks": {},
            "python": platform.python_version(),
            "packages": versions.installed(
                [canonicalize_name(library.name) for library in requirements.libraries] if requirements else []
            ),
            "system": platform.platform(),
            "cores": usable_cores(),
            "host_memory_bytes": usable_memory().total,
            "driver": next(filter(None, (_read_last_lines(path).partition("\n")[0] for path in _DRIVERS)), ""),
            "environment": {name: environment[name] for name in sorted(shown)},
        }
        self._write()

    def describe(self, probe: Probe) -> None:
        """Add what torch says of itself and of the accelerators."""
        seen = probe.accelerators
        self.content |= {
            "kind": ("rocm" if probe.rocm else "cuda") if seen else "cpu",
            "device": seen[0].name if seen else "cpu",
            **{key: value for key, value in asdict(probe).items() if key != "failures"},
        }

    def add(self, name: str, result: Figures, logs: Mapping[str, Path]) -> Figures:
        """Add a check's result, with the ends of these logs. Return it as the file has it."""
        tails = {label: _read_last_lines(path).splitlines() for label, path in list(logs.items())[:_MOST_LOGS]}
        self.content["checks"][name] = cleaned = self._redacted(result | ({"logs": tails} if tails else {}))
        if not result["ok"]:
            self.content["failed"].append(name)
        self._write()
        return dict(cleaned)

    def finish(self) -> Figures:
        """Mark the report as complete, and return it as the file has it."""
        survival = self.content["checks"].get("survival", {})
        self.content |= {key: survival.get(key) for key in ("survivors_kept", "sync_s", "recovery_s")}
        self.content["speed_ratio"] = self.content["checks"].get("speed", {}).get("ratio")
        self.content["complete"] = True
        self._write()
        return dict(self._redacted(self.content))

    def _write(self) -> None:
        write_atomically(self._file, json.dumps(to_json_value(self._redacted(self.content)), indent=2).encode() + b"\n")

    def _redacted(self, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: self._redacted(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self._redacted(item) for item in value]
        if not isinstance(value, str):
            return value
        for secret in self._secrets:
            value = value.replace(secret, HIDDEN)
        return _LABELLED_SECRET.sub(rf"\1{HIDDEN}", without_secrets(value))


def _read_last_lines(path: Path) -> str:
    """Return the last whole lines of a file; nothing if it cannot be read. A cut line might hold half a secret."""
    tail = read_or_empty(path, last_bytes=_TAIL_BYTES + 1)
    lines = tail[-_TAIL_BYTES:].decode(errors="replace").splitlines()
    return "\n".join(lines[1 if len(tail) > _TAIL_BYTES else 0 :][-_TAIL_LINES:])
