"""A run's token, and TLS identities of hosts as its authority issues them."""

from elastic_train.net.tls import Tls
from elastic_train.orchestrator.certificates import Authority, HostKey

TOKEN = "0123456789abcdef"


def identity(authority: Authority, trusts: Authority | None = None) -> Tls:
    """One for loopback. It trusts its own authority, unless another is given."""
    key = HostKey()
    return key.files(authority.sign(key.public, "127.0.0.1"), (trusts or authority).certificate)
