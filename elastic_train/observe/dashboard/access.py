"""Who may do what by the page.

To look is open to whoever reaches the port. To act takes the run's secret, which only its owner can read. The page of
another site in the same browser gets at neither: a name that somebody has pointed to this machine is not answered, and
the secret goes in a header that other sites cannot set.
"""

from __future__ import annotations

import contextlib
import hmac
import ipaddress
import json
import os
import secrets
from dataclasses import dataclass, field
from pathlib import Path
from socket import getfqdn, gethostname

from elastic_train.atomic_file import write_atomically

FILE = "dashboard.json"
"""In the run folder: the address of the page, with the secret; readable by the owner alone."""


@dataclass(frozen=True)
class Access:
    """The rules of one server."""

    token: str = field(repr=False)
    """Empty: nobody may act."""
    names: frozenset[str]
    """By which this machine may be called, beside any address."""

    @classmethod
    def to(cls, run_dir: Path, host: str) -> Access:
        """For the dashboard of that run at `host`. A run has one secret, however often it is looked at."""
        names = {"localhost", gethostname(), getfqdn(), host}
        return cls(_token_of(run_dir), frozenset(name.lower() for name in names))

    def knows(self, host: str) -> bool:
        """Whether a request that was sent to `host`, with or without a port, means this server."""
        name = host.lower().rpartition("]")[0].lstrip("[") if host.startswith("[") else host.lower().partition(":")[0]
        if name in self.names:
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True

    def allows(self, authorization: str) -> bool:
        """Whether a request with that header may act."""
        kind, _, token = authorization.partition(" ")
        return bool(self.token) and kind == "Bearer" and hmac.compare_digest(os.fsencode(token), self.token.encode())

    def announce(self, run_dir: Path, address: str) -> str:
        """Writes down where the page is; returns its address with the secret behind the #, which no browser sends."""
        url = f"{address}#token={self.token}" if self.token else address
        with contextlib.suppress(OSError):
            _write(run_dir / FILE, {"pid": os.getpid(), "url": url, "token": self.token})
        return url


def _token_of(run_dir: Path) -> str:
    """Empty where the folder cannot keep a secret: it belongs to somebody else."""
    path = run_dir / FILE
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        if token := str(json.loads(path.read_text())["token"]):
            return token
    token = secrets.token_urlsafe(24)
    try:
        _write(path, {"token": token})
    except OSError:
        return ""
    return token


def _write(path: Path, content: object) -> None:
    write_atomically(path, json.dumps(content).encode(), mode=0o600)
