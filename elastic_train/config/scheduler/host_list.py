"""Parses ``scheduler.hosts``: single hosts, and lists as SLURM, pdsh and nmap write them."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Iterator
from itertools import product

from elastic_train.config.errors import ConfigError

MAX_HOSTS = 10_000
MAX_NAME = 255
MAX_TEXT = 500_000
"""Characters of all names together. The stored config has each name, and must stay below the limit of a file."""

_ITEM = re.compile(r"(?:[^,\[]|\[[^\[\]]*+\]?)++")
_GROUP = re.compile(r"\[([^\[\]]*+)\]")
_RANGE = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")
_ADDRESSES = re.compile(r"((?:[^@]*@)?(?:[0-9]{1,3}\.){3})([0-9]{1,3}-[0-9]{1,3})")
# The remote shell would read a leading hyphen as an option.
_USER = re.compile(r"[^\s-]\S*")
_NAME = re.compile(r"\w[\w.+%/-]*")


def expand(entries: Iterable[str]) -> list[str]:
    """Return one string for each host of entries such as ``a``, ``me@a,b``, ``node[01-04,7]`` and ``10.0.0.1-4``.

    Raises:
        ConfigError: an entry names no hosts, a host is there twice, or the list is beyond a limit.
    """
    hosts: dict[str, str] = {}
    size = 0
    for entry in entries:
        # An entry without items goes on as it is, and is refused as a host.
        for item in [item.strip() for item in _ITEM.findall(entry) if item.strip()] or [entry]:
            for host in _hosts(item):
                machine = _machine(host)
                if machine in hosts:
                    also = "" if hosts[machine] == host else f', also as "{host}"'
                    raise ConfigError(
                        f'scheduler.hosts names "{hosts[machine]}" more than once{also}: scheduler.replicas_per_host '
                        "says how many replicas it may have"
                    )
                hosts[machine] = host
                size += len(host)
                if len(hosts) > MAX_HOSTS or size > MAX_TEXT:
                    raise _too_many()
    return list(hosts.values())


def _hosts(item: str) -> Iterator[str]:
    if addresses := _ADDRESSES.fullmatch(item):
        item = f"{addresses[1]}[{addresses[2]}]"
    # Text and the contents of brackets take turns.
    parts = _GROUP.split(item)
    if len(parts) > MAX_NAME:
        raise _no_host(item, f"a name has at most {MAX_NAME} characters")
    choices, count = [], 1
    for index, part in enumerate(parts):
        choices.append(_numbers(item, part) if index % 2 else [part])
        count *= len(choices[-1])
        if count > MAX_HOSTS:
            raise _too_many()
    return map("".join, product(*choices))


def _numbers(item: str, ranges: str) -> list[str]:
    """Return the numbers of ``01-04,7``, each as wide as the first of its range."""
    numbers: list[str] = []
    for text in ranges.split(","):
        match = _RANGE.fullmatch(text.strip())
        span = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
        if not (match and span):
            raise _no_host(item, "brackets hold rising numbers, as in node[01-04,07]; an IPv6 address has none")
        if len(numbers) + len(span) > MAX_HOSTS:
            raise _too_many()
        numbers += (str(number).zfill(len(match[1])) for number in span)
    return numbers


def _machine(host: str) -> str:
    """Return the form that all spellings of a host share, or raise ConfigError if it is not a host."""
    user, at, name = host.rpartition("@")
    if len(host) > MAX_NAME:
        raise _no_host(host, f"a name has at most {MAX_NAME} characters")
    if at and not (_USER.fullmatch(user) and user.isprintable()):
        raise _no_host(host, "write name or user@name")
    try:
        return str(ipaddress.ip_address(name))
    except ValueError:
        pass
    if re.search(r"(?::| slots=)[0-9]+$", name):
        raise _no_host(
            host,
            "leave the number out. Ranks belong in orchestrator.procs_per_replica, and a port in "
            'scheduler.ssh_command, as "ssh -p 2222"',
        )
    if re.fullmatch(r"[0-9]+(?:\.[0-9]+){3}[0-9./-]*", name):
        raise _no_host(host, "write an address as 10.0.0.1, or a range as 10.0.0.1-4")
    if not _NAME.fullmatch(name):
        raise _no_host(host, "write name or user@name, with commas between several")
    return name.casefold().removesuffix(".")


def _no_host(text: str, remedy: str) -> ConfigError:
    return ConfigError(f'scheduler.hosts: "{text[:MAX_NAME]}" is not a host: {remedy}')


def _too_many() -> ConfigError:
    return ConfigError(
        f"scheduler.hosts has more than {MAX_HOSTS:,} hosts, or {MAX_TEXT:,} characters of names: check its ranges"
    )
