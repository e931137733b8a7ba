"""Access control of the dashboard.

Any client that reaches the port can view the run. Control requests need the run's token, which only its owner can read.
Another site in the same browser can do neither. The server rejects foreign host names (DNS rebinding), and the token
goes in a header that other sites cannot set.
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

from elastic_train.storage.atomic_file import write_atomically

FILE = "dashboard.json"
"""The file in the run folder with the page's address and the token. Only the owner can read it."""


@dataclass(frozen=True)
class Access:
    """The rules of one server."""

    token: str = field(repr=False)
    """If empty, all control requests are refused."""
    names: frozenset[str]
    """The accepted host names. Any IP address is accepted too."""

    @classmethod
    def create(cls, run_dir: Path, host: str) -> Access:
        """Return the rules for that run's dashboard at `host`. All dashboards of a run share one token."""
        names = {"localhost", gethostname(), getfqdn(), host}
        return cls(_ensure_token(run_dir), frozenset(name.lower() for name in names))

    def knows(self, host: str) -> bool:
        """Return whether the Host header `host`, with or without a port, means this server."""
        name = host.lower().rpartition("]")[0].lstrip("[") if host.startswith("[") else host.lower().partition(":")[0]
        if name in self.names:
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True

    def allows(self, authorization: str) -> bool:
        """Return whether that Authorization header permits control requests."""
        kind, _, token = authorization.partition(" ")
        return bool(self.token) and kind == "Bearer" and hmac.compare_digest(os.fsencode(token), self.token.encode())

    def announce(self, run_dir: Path, address: str) -> str:
        """Save and return the page's address. The token follows the #, a part that browsers do not send."""
        url = f"{address}#token={self.token}" if self.token else address
        with contextlib.suppress(OSError):
            _write(run_dir / FILE, {"pid": os.getpid(), "url": url, "token": self.token})
        return url


def _ensure_token(run_dir: Path) -> str:
    """Read or create the run's token; empty if the folder cannot store it, as when another user owns it."""
    path = run_dir / FILE
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        if token := str(json.loads(path.read_bytes())["token"]):
            return token
    token = secrets.token_urlsafe(24)
    try:
        _write(path, {"token": token})
    except OSError:
        return ""
    return token


def _write(path: Path, content: object) -> None:
    write_atomically(path, json.dumps(content).encode(), mode=0o600)
