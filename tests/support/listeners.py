"""The listening TCP and UDP sockets of a network namespace, read from the kernel without connecting to them."""

from __future__ import annotations

import contextlib
import re
import subprocess
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from scripts.testbed.namespaces import Node, command_in
from tests.support.waiting import wait_until


@dataclass(frozen=True, kw_only=True)
class Listener:
    """One socket."""

    node: Node
    protocol: str
    """``tcp`` or ``udp``."""
    address: str
    port: int
    pid: int
    descriptor: int

    def is_served_by(self, thread_name: str) -> bool:
        """Whether a thread of that name waits for its connections. That tells the libraries in one process apart."""
        for thread in Path(f"/proc/{self.pid}/task").iterdir():
            # A thread may end meanwhile.
            with contextlib.suppress(OSError):
                if (thread / "comm").read_text(encoding="utf-8").strip() == thread_name:
                    watched = wait_until(partial(_watched_by, thread), within_s=60)
                    if re.search(rf"^tfd: +{self.descriptor} ", watched, re.MULTILINE):
                        return True
        return False


def listeners(node: Node, without: Collection[int] = ()) -> list[Listener]:
    """All of a namespace, except those of the kernel and of the processes in ``without``."""
    command = (*command_in(node.name), "ss", "--no-header", "--listening", "--numeric", "--tcp", "--udp", "--processes")
    sockets = []
    for line in subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.splitlines():
        protocol, _, _, _, local, *_ = line.split()
        address, _, port = local.rpartition(":")
        owner = re.search(r"pid=(\d+),fd=(\d+)", line)
        if owner and int(owner[1]) not in without:
            pid, descriptor = map(int, owner.groups())
            sockets.append(
                Listener(node=node, protocol=protocol, address=address, port=int(port), pid=pid, descriptor=descriptor)
            )
    return sockets


def _watched_by(thread: Path) -> str:
    """What the kernel says of the epoll instance in which a thread waits; "" while it does something else."""
    _, *arguments = (thread / "syscall").read_text(encoding="utf-8").split()
    first = thread / "fdinfo" / str(int(arguments[0], 16)) if arguments else None
    described = first.read_text(encoding="utf-8") if first and first.exists() else ""
    return described if "tfd:" in described else ""
