"""fsspec's clients of object stores, with timeouts, and which of their errors pass."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import cache
from typing import Any

from elastic_train import runtime

CLIENTS = {"s3": "s3fs", "gs": "gcsfs"}

_CONNECT_S = 10.0
_SILENCE_S = 60.0
_REQUEST_S = 600.0
_SLOWEST_BYTES_PER_S = 100_000
_CONNECTIONS = 64
"""botocore's 10 would be taken by one file, and a pulse would wait behind its pieces."""
_LASTING_STATUSES = (501, 505, 507)
"""The server lacks a feature, the version of HTTP, or room."""
_PASSING_STATUSES = (408, 425, 429)
_PASSING_CODES = ("RequestTimeout", "ConditionalRequestConflict", "OperationAborted", "InternalError", "SlowDown")
_PASSING_TYPES = frozenset(
    ("ConnectionError", "TimeoutError", "HTTPClientError", "IncompleteReadError", "ResponseParserError")
) | {"ClientConnectionError", "ClientPayloadError", "TransportError"}
"""Base classes of Python, botocore, aiohttp and google-auth. By name, since either client may be missing."""
_LOCK = runtime.Lock()


class StoreRefused(RuntimeError):
    """A store cannot be used: its client, the bucket or the permission is missing. The message says what to do."""


class StoreUnreachable(StoreRefused):
    """A store is away or overloaded, so a later attempt may succeed. Only ``StorePath.require`` raises it."""


def client_of(scheme: str) -> Any:
    """Return fsspec's file system. Its own cache would keep one for each thread that ever asked."""
    with _LOCK:
        return _client_in(os.getpid(), scheme)


def renew_clients() -> None:
    """Let later requests have new clients. A client reads files of credentials only once."""
    with _LOCK:
        _client_in.cache_clear()


@cache
def _client_in(process: int, scheme: str) -> Any:
    import aiohttp
    import fsspec

    try:
        client = fsspec.filesystem(scheme, use_listings_cache=False, skip_instance_cache=True)
    except ImportError as error:
        # The newest client needs the newest fsspec. Unpinned, pip would take that, although datasets refuses it.
        name = CLIENTS[scheme]
        raise StoreRefused(
            f"{scheme}:// needs {name}, on every host: pip install {name} fsspec=={fsspec.__version__}"
        ) from error
    # As arguments, these would override the user's own settings of fsspec.
    if scheme == "s3":
        client.config_kwargs = {"max_pool_connections": _CONNECTIONS, **_signing(), **client.config_kwargs}
    elif client.requests_timeout is None:
        # Unlike s3fs, gcsfs would wait for ever on a connection that has died silently.
        client.requests_timeout = aiohttp.ClientTimeout(total=_REQUEST_S, sock_connect=_CONNECT_S, sock_read=_SILENCE_S)
    return client


def _signing() -> dict[str, Any]:
    """Return the setting by which botocore treats content over plain HTTP as over HTTPS: it signs only a CRC.

    Otherwise one thread computes the SHA-256 of all parts, which can take longer than to send them one by one.
    """
    import botocore.session

    setting = botocore.session.Session().get_config_variable
    endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL", "")
    has_crc = setting("request_checksum_calculation") == "when_supported"
    if not endpoint.startswith("http://") or not has_crc or "payload_signing_enabled" in (setting("s3") or {}):
        return {}
    return {"s3": {"payload_signing_enabled": False}}


def sending_s(size: int) -> float:
    """Return the timeout of a request that sends so many bytes. The one of s3fs begins only once all are sent."""
    return _REQUEST_S + size / _SLOWEST_BYTES_PER_S


def error_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that led to it. Clients of remote storage wrap the one that tells the reason."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def code_and_status(error: BaseException) -> tuple[str, int]:
    """Return S3's code of an error and the HTTP status; empty and 0 if the store gave none."""
    for cause in error_chain(error):
        if isinstance(response := getattr(cause, "response", None), dict):
            status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
            return response.get("Error", {}).get("Code", ""), status
        if isinstance(status := getattr(cause, "status", None) or getattr(cause, "code", None), int):
            return "", status
    return "", 0


def is_passing(error: BaseException) -> bool:
    """Return whether an error is one of a store that is unreachable or overloaded."""
    code, status = code_and_status(error)
    if code in _PASSING_CODES:
        return True
    if status >= 400 or isinstance(error, FileNotFoundError):
        return is_passing_status(status)
    return not _types_of(error).isdisjoint(_PASSING_TYPES) and not has_bad_certificate(error)


def is_passing_status(status: int) -> bool:
    """Return whether a request that got this HTTP status may succeed later."""
    return status in _PASSING_STATUSES or (status >= 500 and status not in _LASTING_STATUSES)


def has_bad_certificate(error: BaseException) -> bool:
    """Return whether the server's certificate is not trusted. Clients report that as a failure to connect."""
    return "SSLCertVerificationError" in _types_of(error)


def _types_of(error: BaseException) -> set[str]:
    return {kind.__name__ for cause in error_chain(error) for kind in type(cause).__mro__}
