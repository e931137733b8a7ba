"""A run's own certificate authority, and the identity that each of its hosts gets from it.

Each host draws its own key and sends only the public half. No key is ever written to a disk: libraries that need a path
get one to a file in memory, which only its owner can open and which goes with its process.

A site's own certificate always serves the registry and the states, which check no names. For the rest, see ``adopt``.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import os
import socket
import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.net.tls import Tls, set_host_tls
from elastic_train.orchestrator import monarch_env
from elastic_train.orchestrator.addresses import address_of
from elastic_train.system_calls import small_memory_file

# A run has no longest duration, and hosts' clocks may be wrong. The certificates end with the run, as all keys do.
_NOT_BEFORE = datetime(2000, 1, 1, tzinfo=UTC)
_NO_EXPIRY = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)

_DER = serialization.Encoding.DER


class Authority:
    """Signs the certificates of one run. Its key never leaves the controller's memory."""

    def __init__(self) -> None:
        self._key = _new_key()
        self._name = _common_name(f"elastic_train run {x509.random_serial_number():x}"[:40])
        usage = x509.KeyUsage(False, False, False, False, False, True, False, False, False)  # key_cert_sign alone
        self.certificate = self._issue(self._name, self._key.public_key(), x509.BasicConstraints(True, 0), usage)
        """Its own, as DER."""

    def sign(self, public_key: bytes, address: str) -> bytes:
        """Return a certificate for a host at an IP address, as server and as client. Key and certificate are DER.

        Raises:
            ValueError: the key is not one of ``HostKey``.
        """
        try:
            key = serialization.load_der_public_key(public_key)
        except UnsupportedAlgorithm as error:
            raise ValueError(str(error)) from error
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise ValueError("it is no elliptic-curve key")
        ip_address = ipaddress.ip_address(address.partition("%")[0])
        return self._issue(
            _common_name(str(ip_address)),
            key,
            x509.BasicConstraints(False, None),
            x509.SubjectAlternativeName([x509.IPAddress(ip_address)]),
        )

    def _issue(self, subject: x509.Name, key: ec.EllipticCurvePublicKey, *extensions: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            self._name, subject, key, x509.random_serial_number(), _NOT_BEFORE, _NO_EXPIRY
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=not isinstance(extension, x509.SubjectAlternativeName))
        return builder.sign(self._key, hashes.SHA256()).public_bytes(_DER)


def authority_of(config: RunConfig) -> Authority | None:
    """Return the authority of this process's run; None if the run uses no TLS between its hosts.

    There is one for a process, because Monarch has one identity for a process.
    """
    return _authority() if config.has_tls else None


_authority = functools.cache(Authority)


class HostKey:
    """The key of one host, or of the controller."""

    def __init__(self) -> None:
        self._key = _new_key()
        self.public = self._key.public_key().public_bytes(_DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        """As DER."""

    def files(self, certificate: bytes, authority: bytes) -> Tls:
        """Return this key with its certificate and the authority's (both DER), as files in memory."""
        private = self._key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return Tls(_write_to_memory(_pem(certificate)), _write_to_memory(private), _write_to_memory(_pem(authority)))


class AdoptedIdentity(NamedTuple):
    """The name under which a process is reached, and a note for the user, which may be empty."""

    name: str
    note: str


def adopt(issued: Tls, address: str, site: Tls | None) -> AdoptedIdentity:
    """Choose the identity of this process and its children. Call it before Monarch is imported.

    Monarch checks names, so a site's certificate serves only if it names this host.

    Args:
        issued: from the run's authority, for ``address``.
        site: the files of ``peer_ckpt.tls_*``.

    Returns:
        the name to dial this host by, and a note for the user or "".
    """
    tls, name, note = issued, address, ""
    if site is not None:
        if (certified := _certified_name(site, address)) is None:
            note = (
                f"{site.certificate} is no host certificate that names {address}: the controller's services use "
                "one of the run's own authority here"
            )
        else:
            tls, name = site, certified
        trusted = _write_to_memory(issued.authority.read_bytes() + site.authority.read_bytes())
        tls = Tls(tls.certificate, tls.key, trusted)
    set_host_tls(tls)
    monarch_env.use_tls(tls)
    return AdoptedIdentity(name, note)


class ControllerIdentity(NamedTuple):
    """The address for Monarch's root, and a note for the user, which may be empty."""

    root_address: str
    note: str


def secure_controller(config: RunConfig) -> ControllerIdentity:
    """Give the controller its identity."""
    host = config.orchestrator.advertise_host
    if (authority := authority_of(config)) is None:
        return ControllerIdentity(monarch_env.monarch_address(host, 0, tls=False), "")
    key, address = HostKey(), address_of(host)
    issued = key.files(authority.sign(key.public, address), authority.certificate)
    name, note = adopt(issued, address, Tls.of_site(config.peer_ckpt))
    return ControllerIdentity(monarch_env.monarch_address(name, 0, tls=True), note)


def tls_note(config: RunConfig) -> str:
    """Return a warning if the config takes traffic between hosts out of TLS, else ""."""
    if config.scheduler.is_on_this_machine:
        return ""
    if not config.orchestrator.tls:
        return "orchestrator.tls = false: any client that reaches a host can run code there; keep the network closed"
    if config.peer_ckpt.transport == "process_group":
        return 'peer_ckpt.transport = "process_group" sends states without TLS: use "tcp" to encrypt them'
    return ""


def _certified_name(site: Tls, address: str) -> str | None:
    """Return a name in the site's certificate that leads to ``address``."""
    certificate = x509.load_pem_x509_certificates(site.certificate.read_bytes())[0]
    extensions = {type(extension.value): extension.value for extension in certificate.extensions}
    names, constraints = extensions.get(x509.SubjectAlternativeName), extensions.get(x509.BasicConstraints)
    # Monarch's TLS library takes no authority's certificate as a host's.
    if names is None or (constraints is not None and constraints.ca):
        return None
    if ipaddress.ip_address(address.partition("%")[0]) in names.get_values_for_type(x509.IPAddress):
        return address
    certified = {name.lower() for name in names.get_values_for_type(x509.DNSName)}
    for name in _names_of(address) if certified else ():
        with contextlib.suppress(OSError):
            if certified & {name, f"*.{name.partition('.')[2]}"} and address_of(name) == address:
                return name
    return None


def _names_of(address: str) -> Iterator[str]:
    yield socket.gethostname().lower()
    yield socket.getfqdn().lower()
    with contextlib.suppress(OSError):
        name, aliases, _ = socket.gethostbyaddr(address)
        yield from (alias.lower() for alias in (name, *aliases))


def _new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def _pem(certificate: bytes) -> bytes:
    return ssl.DER_cert_to_PEM_cert(certificate).encode()


def _write_to_memory(content: bytes) -> Path:
    """Return the path of a file that lasts as long as this process, and that no cleaner of /tmp removes."""
    try:
        descriptor = small_memory_file("elastic_train-tls")
    except OSError as error:
        raise EnvironmentProblem(
            f"keys are kept in memory, but memfd_create is refused and /dev/shm fails ({error.strerror}): allow that "
            "call, or mount a tmpfs there"
        ) from error
    os.fchmod(descriptor, 0o400)
    os.write(descriptor, content)
    return Path(f"/proc/{os.getpid()}/fd/{descriptor}")
