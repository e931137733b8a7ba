"""Finds this machine's addresses where the config leaves them open, tries them, and reserves ports."""

from __future__ import annotations

import contextlib
import dataclasses
import ipaddress
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

from elastic_train import runtime
from elastic_train.clock import Clock
from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.orchestrator.patience import JOB_PATIENCE_S
from elastic_train.orchestrator.remote_shell import RemoteShell

_ANSWER_S = 5.0
"""Timeout of one probe of an external Lighthouse, with the lookup of its name."""
_RETRY_S = 1.0
_PATIENCE_S = 10.0
"""A script may have started the Lighthouse just before the run."""
_LOOKUPS = 16
"""Hosts that are resolved at the same time."""
_ANY_PORT = 9
_ANYWHERE = "203.0.113.1"
"""An address for documentation (RFC 5737), to which nothing is sent: it only stands for "not in this network"."""


class AddressProblems(NamedTuple):
    """A sentence for each key whose address or port cannot be used."""

    errors: list[str]
    """These stop a run."""
    notes: list[str]
    """A run trains despite these."""


class _Listener(NamedTuple):
    """A server's host and port, each with its key in the config."""

    host_key: str
    host: str
    port_key: str
    port: int


def with_addresses(config: RunConfig) -> RunConfig:
    """Return the config with this machine's addresses filled in.

    Raises:
        EnvironmentProblem: it reaches no other host, or none by that name.
    """
    host = config.orchestrator.advertise_host
    if not host:
        match config.scheduler.kind:
            case "local" | "process":
                host = "127.0.0.1"
            case "ssh":
                host = _source_address_for_hosts(RemoteShell(config.scheduler.ssh_command), config.scheduler.hosts)
            case _:
                host = _own_address()
    elif not config.scheduler.is_on_this_machine:
        _require_reachable(host)
    return dataclasses.replace(
        config,
        orchestrator=dataclasses.replace(config.orchestrator, advertise_host=host),
        lighthouse=dataclasses.replace(config.lighthouse, host=config.lighthouse.host or host),
    )


def try_addresses(config: RunConfig) -> AddressProblems:
    """Try every address and port of a config on this machine.

    Args:
        config: with its addresses filled in.
    """
    problems: dict[str, str] = {}
    unusable_hosts: set[str] = set()
    with contextlib.ExitStack() as open_ports:
        for host_key, host, port_key, port in _listeners(config):
            if host in unusable_hosts:
                continue
            try:
                ReservedPort(host, 0).close()
            except (OSError, UnicodeError) as error:
                unusable_hosts.add(host)
                problems[host_key] = (
                    f'{host_key} = "{host}" cannot be used ({_error_text(error)}): give an address of this machine'
                )
                continue
            try:
                # It listens until all are tried, so that two keys with one port collide.
                open_ports.enter_context(contextlib.closing(ReservedPort(host, port))).listen()
            except OSError as error:
                problems[port_key] = (
                    f"{port_key} = {port} cannot be used on {host} ({_error_text(error)}): "
                    "choose another port, or 0 for any"
                )
    notes = [problems.pop(key) for key in list(problems) if key.startswith("dashboard.")]
    return AddressProblems(list(problems.values()), notes)


def _listeners(config: RunConfig) -> Iterator[_Listener]:
    """Yield each listener on the controller's machine."""
    kind, lighthouse = config.scheduler.kind, config.lighthouse
    controller = ("orchestrator.advertise_host", config.orchestrator.advertise_host)
    if kind == "local" and config.peer_ckpt.advertise_host:
        yield _Listener(
            "peer_ckpt.advertise_host",
            config.peer_ckpt.advertise_host,
            "diloco.manager_port",
            config.diloco.fixed_manager_port,
        )
    elif config.scheduler.is_on_this_machine:
        yield _Listener(*controller, "diloco.manager_port", config.diloco.fixed_manager_port)
    else:
        yield _Listener(*controller, "scheduler.port", 0 if kind == "ssh" else config.scheduler.port)
    # The registry listens there also beside an external Lighthouse.
    yield _Listener("lighthouse.host", lighthouse.host, "lighthouse.port", 0 if lighthouse.address else lighthouse.port)
    if config.dashboard.enable:
        yield _Listener("dashboard.host", config.dashboard.host, "dashboard.port", config.dashboard.port)


def await_lighthouse(
    address: str,
    progress: Callable[[str], None],
    clock: Clock,
    *,
    is_job: bool,
    sleep: Callable[[float], None] = runtime.sleep,  # noqa: TID251
) -> list[str]:
    """Wait for the external Lighthouse, and return a note if it has not answered. A failure is reported at once.

    The run starts anyway. Only its replicas need the Lighthouse: they wait for it too, and may have a route to it that
    this machine lacks.

    Args:
        address: "": there is none.
        is_job: whether the run is one of a job, which waits much longer.
    """
    timeout_s = JOB_PATIENCE_S if is_job else _PATIENCE_S
    deadline, reported = clock.monotonic() + timeout_s, ""
    while address and (problem := lighthouse_problem(address)):
        if clock.monotonic() + _RETRY_S >= deadline:
            return [f"the replicas will wait for the sync coordinator, because {problem}"]
        if not reported:
            progress(reported := f"waiting up to {timeout_s:g} s, because {problem}")
        sleep(_RETRY_S)
    return []


def lighthouse_problem(address: str) -> str:
    """Probe an external Lighthouse once. Return a sentence that says why it cannot be used; "" if it answers."""
    # Only such a run needs it, and a slow import must not count as silence.
    import grpc  # noqa: F401

    reasons: runtime.SimpleQueue[str] = runtime.SimpleQueue()
    # No timeout of a socket bounds the resolver.
    runtime.Thread(target=lambda: reasons.put(_reach_lighthouse(address)), name="lighthouse", daemon=True).start()
    try:
        reason = reasons.get(timeout=_ANSWER_S)
    except runtime.Empty:
        reason = _no_answer()
    return (
        reason and f'lighthouse.address (or TORCHFT_LIGHTHOUSE) = "{address}" {reason}, or unset it for the run\'s own'
    )


def _reach_lighthouse(address: str) -> str:
    """Connect first, since gRPC has one status for all the reasons why that fails."""
    url = urlsplit(address)
    try:
        with socket.create_connection((url.hostname, url.port or 80), _ANSWER_S) as connection:
            host, port = connection.getpeername()[:2]
    except (socket.gaierror, UnicodeError) as error:
        return f"has an unknown name ({_error_text(error)}): correct the name"
    except ConnectionRefusedError:
        return "refuses connections: start that Lighthouse"
    except TimeoutError:
        return _no_answer()
    except OSError as error:
        return f"cannot be reached ({_error_text(error)}): give an address that this machine reaches"
    return _ask_lighthouse(f"{bracketed(host)}:{port}", url.netloc)


def _ask_lighthouse(target: str, authority: str) -> str:
    """Send an empty request for a quorum, which a Lighthouse refuses. Any valid request would count as a replica.

    Its status page would not do: a proxy in front of it may pass only gRPC, which is all that replicas need.
    """
    import grpc

    options = {"grpc.enable_http_proxy": 0, "grpc.default_authority": authority, "grpc.use_local_subchannel_pool": 1}
    try:
        with grpc.insecure_channel(target, tuple(options.items())) as channel:
            channel.unary_unary("/torchft.LighthouseService/Quorum")(b"", timeout=_ANSWER_S)
        status = grpc.StatusCode.OK
    except grpc.RpcError as error:
        status = error.code()
    if status is grpc.StatusCode.INVALID_ARGUMENT:
        return ""
    if status is grpc.StatusCode.DEADLINE_EXCEEDED:
        return _no_answer()
    return (
        f"is not a Lighthouse, something else listens there (gRPC status {status.name}): correct the port, or start "
        "the Lighthouse behind that proxy"
    )


def _no_answer() -> str:
    return f"gives no answer within {_ANSWER_S:g} s: check that Lighthouse, its name and any firewall"


def own_hosts(config: RunConfig) -> list[str]:
    """Return the hosts of a run that its config names.

    Args:
        config: with its addresses filled in.
    """
    hosts = (config.orchestrator.advertise_host, config.peer_ckpt.advertise_host, config.lighthouse.host)
    return [host for host in (*hosts, urlsplit(config.lighthouse.address).hostname) if host]


def _error_text(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)


def address_of(host: str) -> str:
    """Resolve a host given as [user@]name, preferring IPv4.

    Raises:
        OSError: the name is unknown.
    """
    entries = socket.getaddrinfo(host.rpartition("@")[2], None, type=socket.SOCK_STREAM)
    addresses = [str(socket_address[0]) for *_, socket_address in entries]
    return min(addresses, key=lambda address: family_of(address) != socket.AF_INET)


def host_address(shell: RemoteShell, host: str) -> str:
    """Resolve one of ``scheduler.hosts``, which may be an alias of the remote shell.

    Raises:
        OSError: the name is unknown, or ssh rejects its config.
    """
    name = shell.host_name(host)
    try:
        return address_of(name)
    except (OSError, UnicodeError) as error:
        alias = "" if name.casefold() == host.rpartition("@")[2].casefold() else f"its HostName is {name}: "
        raise OSError(getattr(error, "errno", None), f"{alias}{_error_text(error)}") from error


def host_addresses(shell: RemoteShell, hosts: Sequence[str], *, skip_unknown: bool = False) -> dict[str, str]:
    """Resolve hosts in parallel. Return their addresses, in the hosts' order.

    Raises:
        EnvironmentProblem: a host is unknown or has no route, unless ``skip_unknown``.
    """

    def resolve(host: str) -> str:
        try:
            _source_address_for(address := host_address(shell, host))
        except OSError as error:
            if skip_unknown:
                return ""
            raise EnvironmentProblem(
                f"this machine does not know the way to {host} ({_error_text(error)}): name the host by an address "
                "that this machine reaches directly"
            ) from error
        return address

    with runtime.ThreadPoolExecutor(_LOOKUPS, thread_name_prefix="resolve") as pool:
        return {host: address for host, address in zip(hosts, pool.map(resolve, hosts), strict=True) if address}


def require_distinct(addresses: Mapping[str, str]) -> None:
    """
    Raises:
        EnvironmentProblem: two hosts have one address.
    """
    host_by_address: dict[str, str] = {}
    for host, address in addresses.items():
        if (other := host_by_address.setdefault(address, host)) != host:
            raise EnvironmentProblem(
                f"{other} and {host} are the same host: name it once in scheduler.hosts, and set "
                "scheduler.replicas_per_host"
            )


def require_way_back(advertise_host: str, addresses: Mapping[str, str]) -> None:
    """
    Raises:
        EnvironmentProblem: the controller listens on loopback, and one of the hosts is another machine.
    """
    if _is_loopback(address_of(advertise_host)):
        for host, address in addresses.items():
            if not _is_loopback(_source_address_for(address)):
                raise EnvironmentProblem(
                    f"{host} cannot reach the controller, which listens on {advertise_host}: start the run with "
                    "orchestrator.advertise_host"
                )


def _require_reachable(host: str) -> None:
    """
    Raises:
        EnvironmentProblem: the name resolves to a loopback address.
    """
    with contextlib.suppress(OSError):
        if _is_loopback(address := address_of(host)):
            raise EnvironmentProblem(
                f'orchestrator.advertise_host = "{host}" is {address} on this machine, which other hosts do not reach: '
                "give its address"
            )


def _own_address() -> str:
    """Return a non-loopback address of this machine: that of its host name, or of its default route.

    Raises:
        EnvironmentProblem: it has none.
    """
    with contextlib.suppress(OSError):
        if not _is_loopback(resolved := address_of(socket.gethostname())):
            return resolved
    with contextlib.suppress(OSError):
        if not _is_loopback(routed := _source_address_for(_ANYWHERE)):
            return routed
    raise EnvironmentProblem(
        "this machine has no address but loopback: set orchestrator.advertise_host to the one under which hosts reach "
        "it"
    )


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback


def _source_address_for(address: str) -> str:
    with socket.socket(family_of(address), socket.SOCK_DGRAM) as probe:
        probe.connect((address, _ANY_PORT))
        return str(probe.getsockname()[0])


def _source_address_for_hosts(shell: RemoteShell, hosts: Sequence[str]) -> str:
    """Return the local address that routes to the first remote host; loopback if all are local.

    Raises:
        EnvironmentProblem: a host is unreachable, or listed twice.
    """
    addresses = host_addresses(shell, hosts)
    require_distinct(addresses)
    sources = [_source_address_for(address) for address in addresses.values()]
    return next((source for source in sources if not _is_loopback(source)), sources[0])


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of an IPv4 or IPv6 address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def bracketed(address: str) -> str:
    """Format an address for a URL."""
    return f"[{address}]" if ":" in address else address


class ReservedPort:
    """Keeps a server's port while the server restarts. Replicas get the Lighthouse's and the registry's address only
    once.

    The port is bound without listening. On Linux, a server with SO_REUSEADDR can still listen on it. The kernel gives
    it to no outgoing connection, and to no request for a free port.
    """

    def __init__(self, host: str, port: int) -> None:
        """
        Args:
            port: 0: any that is free.

        Raises:
            OSError: the host is not this machine, or the port is in use.
        """
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        self._socket = socket.socket(family)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.bind((host, port))
        except OSError:
            self._socket.close()
            raise
        self.number: int = self._socket.getsockname()[1]

    def listen(self) -> None:
        """Take the port from servers too.

        Raises:
            OSError: a server listens on it.
        """
        self._socket.listen()

    def close(self) -> None:
        """Release the port. A second call does nothing."""
        self._socket.close()
