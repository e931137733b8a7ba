"""Paths on object stores (``s3://``, ``gs://``), with the part of ``pathlib.Path`` that checkpoints and data need.

fsspec makes the requests. Its own ``exists`` and ``isdir``, and the path classes built on them, answer False when a
store is unreachable. Here a request waits for the store, as on a hard NFS mount. A refusal is no OSError, so that no
caller takes it for a missing or damaged file. Nothing is cached, and fsspec is imported at the first request.
"""

from __future__ import annotations

import contextlib
import errno
import io
import logging
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import count
from pathlib import Path
from typing import IO, Any, Literal, NamedTuple, TypeVar

from elastic_train import runtime

logger = logging.getLogger(__name__)

T = TypeVar("T")

CLIENT_VARIABLES = {
    "s3": (
        *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_PROFILE"),
        *("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_REGION", "AWS_DEFAULT_REGION"),
    ),
    "gs": ("GOOGLE_APPLICATION_CREDENTIALS", "STORAGE_EMULATOR_HOST"),
}
"""The usual variables by which a scheme's client finds its store and its credentials."""

_CLIENTS = {"s3": "s3fs", "gs": "gcsfs"}
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+]*://")
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_SECRETS = re.compile(r"(?<=://)\S*(?=@)|(?<=\?)[^\s\"']+")
_TRANSIENT_CODES = ("RequestTimeout", "ConditionalRequestConflict", "OperationAborted", "NoSuchUpload", "InvalidPart")
"""S3's errors below status 500 that another attempt mends. A server that has restarted may have lost an upload."""
_TRANSIENT_TYPES = frozenset(
    ("ConnectionError", "TimeoutError", "HTTPClientError", "IncompleteReadError", "ResponseParserError")
) | {"ClientConnectionError", "ClientPayloadError", "TransportError"}
"""Base classes of Python, botocore, aiohttp and google-auth. By name, since either client may be missing."""
_CREDENTIALS = {
    "s3": "credentials and endpoint come from the AWS_* variables, ~/.aws or the machine's role",
    "gs": "credentials come from GOOGLE_APPLICATION_CREDENTIALS, gcloud's login or the machine's service account",
}
_PAUSE_S = 2.0
_FIRST_ANSWER_S = 20.0
_READ_AHEAD = 1 << 20
_LARGEST_READ = 64 << 20
_CLIENTS_LOCK = runtime.Lock()


class StoreRefused(RuntimeError):
    """A store cannot be used: its client, the bucket or the permission is missing. The message says what to do."""


class Version(NamedTuple):
    """An object as it is now."""

    size: int
    tag: str
    """Changes with the content. The same content, uploaded in the same way, has the same one as a rule."""


@dataclass(frozen=True, order=True)
class StorePath:
    """An object, or the objects below a prefix. Every method that makes a request may raise StoreRefused."""

    scheme: str
    key: str
    """The bucket and the name in it, without a slash at either end."""

    def __str__(self) -> str:
        return f"{self.scheme}://{self.key}"

    def __truediv__(self, name: str) -> StorePath:
        return StorePath(self.scheme, f"{self.key}/{name}")

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    @property
    def suffix(self) -> str:
        return Path(self.name).suffix

    @property
    def parent(self) -> StorePath:
        """A bucket is its own parent."""
        return StorePath(self.scheme, self.key.rpartition("/")[0] or self.key)

    def resolve(self) -> StorePath:
        return self

    def mkdir(self, parents: bool = False, exist_ok: bool = False) -> None:
        """Do nothing: a prefix exists once it has an object."""

    def exists(self) -> bool:
        return self._info() is not None

    def is_file(self) -> bool:
        return (self._info() or {}).get("type") == "file"

    def is_dir(self) -> bool:
        return next(self.iterdir(), None) is not None

    def iterdir(self) -> Iterator[StorePath]:
        try:
            names = self._request(lambda client: client.ls(self.key, detail=False))
        except FileNotFoundError:
            names = []
        return (StorePath(self.scheme, key) for name in names if (key := name.rstrip("/")) != self.key)

    def sizes(self) -> dict[StorePath, int]:
        """Return the bytes of all objects below this prefix, at any depth."""
        return {path: version.size for path, version in self.versions().items()}

    def versions(self) -> dict[StorePath, Version]:
        """Return all objects below this prefix, at any depth."""
        listing = self._request(lambda client: client.find(self.key, detail=True))
        keys = (key for key in listing if key.startswith(f"{self.key}/") and not key.endswith("/"))
        return {StorePath(self.scheme, key): _version(listing[key]) for key in keys}

    def size(self) -> int:
        """Return the bytes of this object, or raise FileNotFoundError."""
        return self.version().size

    def version(self) -> Version:
        """Raise FileNotFoundError if this is no object."""
        info = self._info()
        if info is None or info["type"] != "file":
            raise self._missing()
        return _version(info)

    def open(self, mode: Literal["rb"]) -> io.BufferedReader:
        return io.BufferedReader(_Download(self), _READ_AHEAD)

    def read_bytes(self, start: int | None = None, end: int | None = None) -> bytes:
        return bytes(self._request(lambda client: client.cat_file(self.key, start=start, end=end)))

    def read_text(self, encoding: str) -> str:
        return self.read_bytes().decode(encoding)

    def write_bytes(self, content: bytes) -> None:
        """Replace the object, atomically."""
        self._request(lambda client: client.pipe_file(self.key, content))

    def create(self, content: bytes) -> bool:
        """Write the object unless there is one. Return whether it has this content now."""
        # Some stores ignore the condition, and an attempt whose answer was lost may have succeeded.
        if not self.is_file():
            with contextlib.suppress(FileExistsError):
                self._request(lambda client: client.pipe_file(self.key, content, mode="create"))
        return self.read_bytes() == content

    def upload(self, fill: Callable[[IO[bytes]], T]) -> T:
        """Write a large object, which appears only when it is complete. After an outage ``fill`` begins anew.

        s3fs sends parts of 50 MiB, and S3 takes 10,000 of them. So an object there may have about 500 GB.
        """

        attempts = count()

        def attempt(client: Any) -> T:
            if next(attempts):
                self.parent.abort_uploads(self.__eq__)
            file = client.open(self.key, "wb")
            try:
                result = fill(file)
                file.close()
            except BaseException:
                # Closing it, as its finalizer does, would publish the part.
                file.closed = True
                with contextlib.suppress(Exception):
                    file.discard()
                raise
            return result

        return self._request(attempt)

    def abort_uploads(self, is_dead: Callable[[StorePath], bool]) -> None:
        """Abort unfinished uploads below this prefix. S3 lists them apart from the objects, and bills them for ever."""
        if self.scheme != "s3":
            return
        bucket, _, prefix = f"{self.key}/".partition("/")

        def abort(client: Any) -> None:
            after: dict[str, str] = {}
            while True:
                page = client.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix, **after)
                for upload in page.get("Uploads", ()):
                    if is_dead(StorePath(self.scheme, f"{bucket}/{upload['Key']}")):
                        # Its writer may have just ended it.
                        with contextlib.suppress(FileNotFoundError):
                            client.abort_mpu(bucket, upload["Key"], upload["UploadId"])
                if not page.get("IsTruncated"):
                    return
                after = {"KeyMarker": page.get("NextKeyMarker", ""), "UploadIdMarker": page["NextUploadIdMarker"]}

        try:
            self._request(abort)
        except StoreRefused as refusal:
            # This takes permissions of its own, without which checkpoints work all the same.
            logger.warning("unfinished uploads stay, unless the bucket has a lifecycle rule for them: %s", refusal)

    def unlink(self, missing_ok: Literal[True]) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._request(lambda client: client.rm_file(self.key))

    def require(self, *, writes: bool = False) -> None:
        """Raise StoreRefused unless the store answers soon, and allows what is needed. Only this call times out."""
        probe = self / f".probe-{runtime.token_hex(4)}"
        outcome = runtime.Future[None]()

        def attempt() -> None:
            try:
                client = _client(self.scheme)
                bucket, _, name = probe.key.partition("/")
                client.find(bucket, prefix=name)
                if writes:
                    client.pipe_file(probe.key, b"probe")
                    client.cat_file(probe.key)
                    client.rm_file(probe.key)
                outcome.set_result(None)
            except Exception as error:
                outcome.set_exception(error)

        runtime.Thread(target=attempt, name="store check", daemon=True).start()
        try:
            error = outcome.exception(_FIRST_ANSWER_S)
        except TimeoutError:
            error = TimeoutError(f"no answer within {_FIRST_ANSWER_S:g} s")
        if error is not None:
            raise self._refusal(error) from None

    def _info(self) -> dict[str, Any] | None:
        try:
            return dict(self._request(lambda client: client.info(self.key)))
        except FileNotFoundError:
            return None

    def _request(self, request: Callable[[Any], T]) -> T:
        """Retry a request while the store is unreachable. After a refusal, retry it once with a new client."""
        has_warned = is_renewed = False
        while True:
            try:
                return request(_client(self.scheme))
            except Exception as error:
                code, status = _code_and_status(error)
                if not _is_transient(error):
                    if isinstance(error, FileNotFoundError) and code != "NoSuchBucket":
                        raise self._missing() from None
                    if isinstance(error, FileExistsError) or status == 412:
                        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(self)) from None
                    if is_renewed:
                        raise self._refusal(error) from None
                    # A client reads files of credentials only once, and they may have been replaced since.
                    with _CLIENTS_LOCK:
                        _client_of.cache_clear()
                    is_renewed = True
                    continue
                # Credentials may also expire during an outage.
                is_renewed = False
                if not has_warned:
                    has_warned = True
                    logger.warning("waiting for the store of %s: %s", self, _describe(error))
            runtime.Event().wait(_PAUSE_S)

    def _missing(self) -> FileNotFoundError:
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))

    def _refusal(self, error: BaseException) -> StoreRefused:
        if isinstance(error, StoreRefused):
            return error
        if isinstance(error, FileNotFoundError):
            return StoreRefused(f"{self}: there is no bucket {self.key.partition('/')[0]}: create it, or name another")
        problem = "cannot be reached" if _is_transient(error) else "refuses access"
        return StoreRefused(f"the store of {self} {problem} ({_describe(error)}): {_CREDENTIALS[self.scheme]}")


Location = Path | StorePath
"""A file or folder, on a disk or on a store."""


class _Download(io.RawIOBase):
    """Reads an object by ranges, so that an outage repeats only one of them."""

    def __init__(self, path: StorePath) -> None:
        self._path, self._size, self._offset = path, path.size(), 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._offset = offset + (0, self._offset, self._size)[whence]
        return self._offset

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self._read_next(_LARGEST_READ), b""))

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        piece = self._read_next(min(len(view), _LARGEST_READ))
        view[: len(piece)] = piece
        return len(piece)

    def _read_next(self, limit: int) -> bytes:
        end = min(self._offset + limit, self._size)
        piece = self._path.read_bytes(self._offset, end) if end > self._offset else b""
        self._offset += len(piece)
        return piece


def is_url(text: str) -> bool:
    """Return whether a text begins as a URL does, of whatever scheme."""
    return _URL.match(text) is not None


def parse_url(url: str) -> StorePath:
    """Return the location that a URL names.

    Raises:
        ValueError: it names none. The message is worded to follow the URL, and has no part of it.
    """
    scheme, _, rest = url.partition("://")
    parts = rest.rstrip("/").split("/")
    if "@" in rest or "?" in rest or ":" in parts[0]:
        raise ValueError("has credentials, a port or options, which logs would show: put them into the environment")
    if scheme not in _CLIENTS:
        raise ValueError("is a URL, but of these only s3:// and gs:// are supported: mount it, and write that path")
    if not _BUCKET.fullmatch(parts[0]):
        raise ValueError(f"names no bucket: its name must follow {scheme}://")
    if any(part in ("", ".", "..") for part in parts) or re.search(r"[#*\[\]\\\x00-\x1f\ud800-\udfff]", rest):
        raise ValueError("has an empty name, . or .., or one of # * [ ] \\: write plain names between single slashes")
    return StorePath(scheme, "/".join(parts))


def location(text: str, below: Path | None = None) -> Location:
    """Return the location that a checked URL or a path names. A relative path lies ``below`` a folder."""
    if is_url(text):
        with contextlib.suppress(ValueError):
            return parse_url(text)
    return Path(text) if below is None else below / text


def is_same_location(first: Location, second: Location) -> bool:
    """Return whether two paths lead to the same file or folder. On disks, raise OSError if either is missing."""
    return first.samefile(second) if isinstance(first, Path) and isinstance(second, Path) else first == second


def without_secrets(text: str) -> str:
    """Return a text without the user, password and query of the URLs in it."""
    return _SECRETS.sub("...", text) if "://" in text else text


def _version(info: dict[str, Any]) -> Version:
    # Google's own ETag also changes with an object's metadata.
    return Version(int(info["size"]), str(info.get("crc32c") or info.get("ETag", "")).strip('"'))


def _client(scheme: str) -> Any:
    """Return fsspec's file system. Its own cache would keep one for each thread that ever asked."""
    with _CLIENTS_LOCK:
        return _client_of(scheme, os.getpid())


@cache
def _client_of(scheme: str, process: int) -> Any:
    import fsspec

    try:
        return fsspec.filesystem(scheme, use_listings_cache=False, skip_instance_cache=True)
    except ImportError as error:
        # The newest client needs the newest fsspec. Unpinned, pip would take that, although datasets refuses it.
        client = _CLIENTS[scheme]
        raise StoreRefused(
            f"{scheme}:// needs {client}, on every host: pip install {client} fsspec=={fsspec.__version__}"
        ) from error


def error_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that led to it. Clients of remote storage wrap the one that tells the reason."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _code_and_status(error: BaseException) -> tuple[str, int]:
    """Return S3's code of an error and the HTTP status; empty and 0 if the store gave none."""
    for cause in error_chain(error):
        if isinstance(response := getattr(cause, "response", None), dict):
            status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
            return response.get("Error", {}).get("Code", ""), status
        if isinstance(status := getattr(cause, "status", None) or getattr(cause, "code", None), int):
            return "", status
    return "", 0


def _is_transient(error: BaseException) -> bool:
    """Return whether an error is one of a store that is unreachable or overloaded."""
    code, status = _code_and_status(error)
    if status >= 400 or isinstance(error, FileNotFoundError):
        return status >= 500 or status in (408, 429) or code in _TRANSIENT_CODES
    types = {kind.__name__ for cause in error_chain(error) for kind in type(cause).__mro__}
    return code in ("InternalError", "SlowDown") or not types.isdisjoint(_TRANSIENT_TYPES)


def _describe(error: BaseException) -> str:
    return without_secrets(f"{_code_and_status(error)[0] or type(error).__name__}: {' '.join(str(error).split())}")
