"""Mutual TLS between the processes of a run.

Only the signature is checked, not the host name: hosts change, and addresses come from the registry. So the authority
must belong to this run, or to runs that trust each other. Any holder of its certificates can impersonate any peer, but
requests still need the run's token.
"""

from __future__ import annotations

import json
import os
import ssl
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from elastic_train.config import PeerCkptConfig

_VARIABLE = "ELASTIC_TRAIN_TLS"
"""Holds the paths of this host's identity, in all its processes."""


class TlsProblem(ValueError):
    """A TLS file is missing or invalid. The message names the file."""


class TlsPaths(NamedTuple):
    """The files of an identity."""

    certificate: str
    key: str
    authority: str


@dataclass(frozen=True)
class Tls:
    """PEM files. The certificate may be used by servers and by clients: it has no extended key usage, or both."""

    certificate: Path
    """This process's own, followed by those between it and the authority, if there are any."""
    key: Path
    """The certificate's private key, without a passphrase."""
    authority: Path
    """The authorities whose certificates are accepted."""

    @classmethod
    def of_site(cls, config: PeerCkptConfig) -> Tls | None:
        """Return the files that the config names, if any."""
        if not config.tls_certificate:
            return None
        return cls(Path(config.tls_certificate), Path(config.tls_key), Path(config.tls_authority))

    @property
    def paths(self) -> TlsPaths:
        """Certificate, key and authority."""
        return TlsPaths(str(self.certificate), str(self.key), str(self.authority))

    def server_context(self) -> ssl.SSLContext:
        """Return a server context that requires a client certificate.

        Raises:
            TlsProblem: a file is missing or invalid.
        """
        context = self._context(ssl.PROTOCOL_TLS_SERVER)
        # Sessions are never resumed, and an unread ticket would turn a close into a reset.
        context.num_tickets = 0
        return context

    def client_context(self) -> ssl.SSLContext:
        """Return the shared client context, which requires a server certificate; errors as for ``server_context``."""
        return self._client_context

    @cached_property
    def _client_context(self) -> ssl.SSLContext:
        # Loading the files costs as much as a handshake.
        return self._context(ssl.PROTOCOL_TLS_CLIENT)

    def __reduce__(self) -> tuple[type[Tls], tuple[Path, Path, Path]]:
        # A context cannot be pickled.
        return Tls, (self.certificate, self.key, self.authority)

    def check(self) -> None:
        """Check that a handshake succeeds with these files on both sides.

        Raises:
            TlsProblem: a file is missing or invalid; or the certificate is expired, not signed by the authority, or not
                valid for both servers and clients.
        """
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self.client_context().wrap_bio(to_client, to_server)
        server = self.server_context().wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server) * 2:
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                raise TlsProblem(
                    f"{self.certificate} is no certificate that {self.authority} lets in: {error}"
                ) from error

    def _context(self, protocol: ssl._SSLMethod) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        for file in (self.certificate, self.key, self.authority):
            _check_readable(file)
        _trust(context, self.authority)
        _trust(ssl.SSLContext(protocol), self.certificate)
        try:
            context.load_cert_chain(self.certificate, self.key, password=self._refuse_passphrase)
        except ssl.SSLError as error:
            raise TlsProblem(
                f"{self.key} is not the private key of {self.certificate}, or no PEM file of one: {error}"
            ) from error
        return context

    def _refuse_passphrase(self) -> str:
        # Otherwise OpenSSL would ask for it at the terminal, and wait.
        raise TlsProblem(f"{self.key} has a passphrase: store the key without one, readable by its owner only")


def tls_of(config: PeerCkptConfig) -> Tls | None:
    """Return the files for registry and states: the site's, or else this host's identity; None: plain text."""
    return Tls.of_site(config) or host_tls()


def host_tls() -> Tls | None:
    """Return this host's identity in a run with TLS between its hosts (``orchestrator/certificates.py``)."""
    paths = os.environ.get(_VARIABLE)
    return Tls(*map(Path, json.loads(paths))) if paths else None


def set_host_tls(tls: Tls) -> None:
    """Set ``host_tls`` for this process and its children."""
    os.environ[_VARIABLE] = json.dumps(tls.paths)


def _check_readable(file: Path) -> None:
    try:
        with file.open("rb"):
            pass
    except OSError as error:
        # OpenSSL's error would not name the file.
        raise TlsProblem(f"{file} cannot be read: {error.strerror}") from error


def _trust(context: ssl.SSLContext, certificates: Path) -> None:
    try:
        context.load_verify_locations(certificates)
    except ssl.SSLError as error:
        raise TlsProblem(f"{certificates} is not a PEM file of certificates: {error}") from error
