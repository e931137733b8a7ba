"""What a process inherits from its shell or job: output, folders, proxies, DNS timeout and NCCL's variables."""

from __future__ import annotations

import logging
import os
import resource
import socket
import stat
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TextIO

from elastic_train.storage.relay import Relay

_FORMAT = "%(asctime)s %(levelname).1s %(name)s: %(message)s"

HASH_SEED_VARIABLE = "PYTHONHASHSEED"
ALLOCATOR_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")
DEFAULT_ALLOCATOR = "expandable_segments:True"

_RESOLVER_VARIABLE = "RES_OPTIONS"
_SHORT_TIMEOUT = "timeout:1 attempts:2"
"""Options as in resolv.conf(5). One second per attempt is the minimum."""

_TEMPORARY_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")
_TEMPORARY_BYTES = 48
"""The path of a Unix socket has at most 107 bytes. The rest is for Monarch's names and ours."""

_RELAY_TIMEOUT_S = 2.0
"""How long a block waits for its relay. The disk may be stalled, or a child may still have the pipe."""


def rank_log_path(run_dir: Path, slot: int, rank: int) -> Path:
    """Return the file for a rank's output, which all incarnations share."""
    return run_dir / "logs" / f"replica_{slot}" / f"rank_{rank}.log"


def redirect_output(path: Path) -> None:
    """Append stdout, stderr and logging of this process to ``path``, permanently.

    The output passes through a relay, so that no write waits, and none fails: torchft's Rust code panics then.
    """
    relay = Relay(path)
    for stream, descriptor in ((sys.stdout, 1), (sys.stderr, 2)):
        stream.flush()
        os.dup2(relay.descriptor, descriptor)
    relay.close()
    logging.basicConfig(level=logging.INFO, format=_FORMAT, stream=sys.stderr, force=True)


@contextmanager
def stderr_to(path: Path) -> Iterator[None]:
    """Append stderr and logging of this process to ``path`` within the block; stdout stays on the console."""
    with _relayed(2, sys.stderr, path):
        logging.basicConfig(level=logging.INFO, format=_FORMAT, stream=sys.stderr, force=True)
        yield


def relayed_console() -> AbstractContextManager[None]:
    """Pass stdout through a relay within the block if it is a file, as in a batch job, or a pipe, as to ``tee``."""
    with suppress(OSError):
        if stat.S_IFMT(os.fstat(1).st_mode) in (stat.S_IFREG, stat.S_IFIFO):
            return _relayed(1, sys.stdout, 1)
    return nullcontext()


@contextmanager
def _relayed(descriptor: int, stream: TextIO, target: Path | int) -> Iterator[None]:
    stream.flush()
    relay, (sender, receiver) = Relay(target), socket.socketpair()
    with sender, receiver:
        # The original waits in a socket. As a descriptor, each new child would close it, and so wait for its disk.
        socket.send_fds(sender, [b"."], [descriptor])
        os.dup2(relay.descriptor, descriptor)
        relay.close()
        try:
            yield
        finally:
            with suppress(OSError, ValueError):
                stream.flush()
            (original,) = socket.recv_fds(receiver, 1, 1)[1]
            os.dup2(original, descriptor)
            os.close(original)
            relay.wait(_RELAY_TIMEOUT_S)


def limit_dns_timeout(environ: MutableMapping[str, str] = os.environ) -> None:
    """Shorten the DNS timeout of this process (before its first lookup) and its children, unless it is already set.

    torch's stores block on a reverse lookup of every address that they connect to, only for their messages. glibc
    retries a lost query after 5 s, and in that time a replica can miss a quorum.
    """
    environ.setdefault(_RESOLVER_VARIABLE, _SHORT_TIMEOUT)


def has_proxy(environ: Mapping[str, str]) -> bool:
    """Return whether the environment names a proxy."""
    return any(environ.get(name) or environ.get(name.upper()) for name in ("http_proxy", "https_proxy", "all_proxy"))


def bypass_proxy(hosts: Iterable[str], environ: MutableMapping[str, str] = os.environ) -> None:
    """Exempt loopback and ``hosts`` from the environment's proxy, if it names one. Proxies lead to the internet."""
    if not has_proxy(environ):
        return
    # Libraries disagree on which spelling wins.
    names = ("no_proxy", "NO_PROXY")
    exempt = [host.strip() for name in names for host in environ.get(name, "").split(",")]
    no_proxy = (
        "*" if "*" in exempt else ",".join(filter(None, dict.fromkeys([*exempt, "localhost", "127.0.0.1", *hosts])))
    )
    environ.update(dict.fromkeys(names, no_proxy))


def choose_temporary_folder(environ: MutableMapping[str, str] = os.environ) -> str:
    """Point TMPDIR to a folder that can hold Unix sockets, for this process and its children.

    Returns:
        a note for the user if the folder is another than TMPDIR named; else "".
    """
    wanted = os.path.abspath(environ.get("TMPDIR") or _TEMPORARY_FOLDERS[0])
    problem = _why_no_sockets(wanted)
    usable = (
        next((folder for folder in _TEMPORARY_FOLDERS if not _why_no_sockets(folder)), wanted) if problem else wanted
    )
    environ["TMPDIR"] = usable
    # tempfile remembers its first choice.
    tempfile.tempdir = None
    return f"TMPDIR = {wanted} cannot hold the run's sockets ({problem}): the run uses {usable}" if problem else ""


def _why_no_sockets(folder: str) -> str:
    if len(os.fsencode(folder)) > _TEMPORARY_BYTES:
        return f"its path has more than {_TEMPORARY_BYTES} bytes"
    try:
        with tempfile.TemporaryDirectory(dir=folder) as private, socket.socket(socket.AF_UNIX) as probe:
            probe.bind(f"{private}/probe")
    except OSError as error:
        return error.strerror or str(error)
    return ""


def quiet_torchao() -> None:
    """Drop the warnings of torchao's import, which transformers causes for every model if torchao is installed.

    They are about compiled kernels for another torch, which only MXFP8 needs and checks, and about torchao's own code.
    """
    logging.getLogger("torchao").addFilter(lambda record: "Failed to load" not in record.getMessage())
    logging.getLogger("torch.utils._pytree").addFilter(lambda record: "register_constant" not in record.getMessage())


@contextmanager
def hiding_torchao() -> Iterator[None]:
    """Let imports in the block find no torchao, unless it is imported already.

    torchtitan and transformers import it whenever it is installed, and it asks the GPU for its kind. That starts the
    driver, which no fork of the process could then use.
    """
    if "torchao" in sys.modules:
        yield
        return
    sys.modules["torchao"] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        del sys.modules["torchao"]


def current_folder() -> str:
    """Return the current folder, or the root if it was deleted. A run's paths are absolute, so either serves."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return "/"


def nccl_variables(replica: str, environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the variables for NCCL between replicas, in a rank of that replica. The user's own values stay."""
    defaults = {
        # NCCL would connect replicas of one host by shared memory, which a death leaves broken.
        "NCCL_HOSTID": replica,
        # NCCL would leave most connections to a group's first collective. The sync would wait for them then, and a
        # second death soon after a first would strike in the middle of that.
        "NCCL_RUNTIME_CONNECT": "0",
    }
    return {name: environ.get(name, default) for name, default in defaults.items()}


def hash_seed(environ: Mapping[str, str] = os.environ) -> str:
    """Return the hash seed for the ranks of a script: the user's, if that is a number.

    The order of a set of strings depends on it. A script may number its classes or its words in that order.
    """
    seed = environ.get(HASH_SEED_VARIABLE, "")
    return seed if seed.isdecimal() else "0"


def raise_open_file_limit() -> None:
    """Allow as many descriptors as the hard limit does. The usual soft limit is 1024."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def hide_in_command_line(secrets: Iterable[str]) -> None:
    """Overwrite these texts in the arguments that ``ps`` shows to every user. Python has its own copy."""
    with suppress(OSError), open("/proc/self/mem", "r+b", buffering=0) as memory:
        # The fields arg_start and arg_end of proc_pid_stat(5).
        start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
        arguments = os.pread(memory.fileno(), end - start, start)
        for secret in map(os.fsencode, filter(None, secrets)):
            arguments = arguments.replace(secret, b"x" * len(secret))
        os.pwrite(memory.fileno(), arguments, start)
