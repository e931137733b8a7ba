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
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import IO, Any, Literal, NamedTuple, TypeVar, cast

from elastic_train import runtime
from elastic_train.futures import in_daemon_thread
from elastic_train.storage.google_parts import call_google, has_xml_api
from elastic_train.storage.store_client import (
    CLIENTS,
    StoreUnreachable,
    client_of,
    code_and_status,
    has_bad_certificate,
    is_passing,
    renew_clients,
    sending_s,
)
from elastic_train.storage.store_client import StoreRefused as StoreRefused  # noqa: PLC0414 - every caller needs it
from elastic_train.storage.store_transfer import ONE_REQUEST_BYTES, Download, PartUpload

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

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+]*://")
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_SECRETS = re.compile(r"(?<=://)\S*(?=@)|(?<=\?)[^\s\"']+")
_LOST_UPLOAD = ("NoSuchUpload", "InvalidPart")
"""A server that has restarted may have lost an upload or a part. One that dislikes the parts says so each time."""
_UPLOAD_ATTEMPTS = 3
_GONE, _PRECONDITION_FAILED, _NOT_IMPLEMENTED = 410, 412, 501
_CREDENTIALS = {
    "s3": "credentials and endpoint come from the AWS_* variables, ~/.aws or the machine's role",
    "gs": "credentials come from GOOGLE_APPLICATION_CREDENTIALS, gcloud's login or the machine's service account",
}
_AUTHORITY = {"s3": "AWS_CA_BUNDLE", "gs": "SSL_CERT_FILE"}
_PAUSE_S = 2.0
_FIRST_ANSWER_S = 20.0
_READ_AHEAD = 1 << 20
_STREAMED_PIECE = 32 << 20
"""With the 5 MiB of gcsfs, an upload would mostly wait for answers."""


class _UploadLost(StoreRefused):
    """The store does not know an upload that has begun, or not all of its parts."""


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

    def open(self, mode: Literal["rb"], expected: Sequence[range] = ()) -> io.BufferedReader:
        """Open the object. The ``expected`` spans are fetched ahead and in parallel; see ``Download``."""
        download = Download(self.read_bytes, self.size(), expected)
        return io.BufferedReader(download, io.DEFAULT_BUFFER_SIZE if expected else _READ_AHEAD)

    def read_bytes(self, start: int | None = None, end: int | None = None) -> bytes:
        return bytes(self._request(lambda client: client.cat_file(self.key, start=start, end=end)))

    def read_text(self, encoding: str) -> str:
        return self.read_bytes().decode(encoding)

    def write_bytes(self, content: bytes) -> None:
        """Replace the object, atomically."""
        self._request(lambda client: client.pipe_file(self.key, content, timeout=sending_s(len(content))))

    def create(self, content: bytes) -> bool:
        """Write the object unless there is one. Return whether it has this content now.

        On a store without conditional writes, two callers at the same moment may both get True.
        """
        # Some stores ignore the condition, and an attempt whose answer was lost may have succeeded.
        if not self.is_file():
            with contextlib.suppress(FileExistsError):
                if not self._request(partial(self._write_if_new, content)) and not self.is_file():
                    self.write_bytes(content)
        return self.read_bytes() == content

    def upload(self, fill: Callable[[IO[bytes]], T], size: int = 0) -> T:
        """Write a large object, which appears only when it is complete. After an outage ``fill`` may begin anew.

        Args:
            size: about how many bytes it will have. If that is unknown, it may have 500 GB.
        """
        if self.scheme == "gs" and has_xml_api():
            try:
                return self._upload_parts(fill, size)
            except (StoreRefused, FileNotFoundError) as refusal:
                # Parts take permissions of their own.
                logger.warning("%s is sent over one connection, as its parts were not taken: %s", self, refusal)
        for attempt in count(1):
            try:
                if self.scheme == "s3":
                    return self._upload_parts(fill, size)
                return self._request(partial(self._upload_stream, fill))
            except _UploadLost as loss:
                if attempt == _UPLOAD_ATTEMPTS:
                    raise
                logger.warning("%s; it begins anew", loss)
        raise AssertionError("the count has no end")

    def abort_uploads(self, is_dead: Callable[[StorePath], bool]) -> None:
        """Abort unfinished uploads below this prefix. A store lists them apart from its objects, and bills them."""
        if not self._takes_parts:
            return
        try:
            self._request(partial(self._abort_uploads, is_dead))
        except (StoreRefused, FileNotFoundError) as refusal:
            # This takes permissions of its own, without which checkpoints work all the same.
            logger.warning("unfinished uploads stay, unless the bucket has a lifecycle rule for them: %s", refusal)

    def unlink(self, missing_ok: Literal[True]) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._request(lambda client: client.rm_file(self.key))

    def require(self, *, writes: bool = False) -> list[str]:
        """Try what a run will do below this prefix, and return notes on what it must do without.

        Only this call does not wait for the store.

        Raises:
            StoreUnreachable: the store does not answer soon, or is overloaded.
            StoreRefused: it does not allow what every run needs.
        """
        probe = self / f".probe-{runtime.token_hex(4)}"
        bucket, _, name = probe.key.partition("/")
        self._try(lambda client: client.find(bucket, prefix=name))
        if not writes:
            return []

        def write(client: Any) -> None:
            # The client repeats a request whose answer was lost.
            with contextlib.suppress(FileExistsError):
                if not probe._write_if_new(b"probe", client):
                    client.pipe_file(probe.key, b"probe")

        self._try(write)
        self._try(lambda client: client.cat_file(probe.key, start=1, end=3))
        notes = self._lacks(probe)
        self._try(lambda client: client.rm_file(probe.key))
        return notes

    def _lacks(self, probe: StorePath) -> list[str]:
        """Try what only some runs need, given an object that exists. Return a note for each thing that is refused."""
        # Some stores allow one change of an object a second.
        in_parts = self / f"{probe.name}-parts"

        def overwrite(client: Any) -> None:
            with contextlib.suppress(FileExistsError):
                probe._write_if_new(b"again", client)
                raise StoreRefused("the store has no conditional writes")

        def upload(client: Any) -> None:
            file = PartUpload(lambda method, **arguments: in_parts._call(method, arguments, client), 0)
            file.begin()
            file.write(b"probe")
            file.close()
            client.rm_file(in_parts.key)

        trials: dict[str, Callable[[Any], None]] = {"two runs that start at the same moment may both write": overwrite}
        if self._takes_parts:
            too_large = f"no checkpoint is written if a rank's share is above {ONE_REQUEST_BYTES >> 20} MiB"
            trials[too_large if self.scheme == "s3" else "each rank writes over one connection"] = upload
            trials["what a killed writer has uploaded stays"] = partial(self._abort_uploads, in_parts.__eq__)
        notes = []
        for consequence, trial in trials.items():
            try:
                self._try(trial)
            except StoreUnreachable:
                break
            except StoreRefused as refusal:
                notes.append(f"at {self}, {consequence}: {refusal}")
        return notes

    @property
    def _takes_parts(self) -> bool:
        return self.scheme == "s3" or has_xml_api()

    def _try(self, request: Callable[[Any], T]) -> T:
        """Make a request once, with a short timeout."""
        outcome = in_daemon_thread(lambda: request(client_of(self.scheme)))
        try:
            error = outcome.exception(_FIRST_ANSWER_S)
        except TimeoutError:
            error = TimeoutError(f"no answer within {_FIRST_ANSWER_S:g} s")
        if error is not None:
            raise self._refusal(error) from None
        return outcome.result()

    def _write_if_new(self, content: bytes, client: Any) -> bool:
        """Return False if the store refuses the condition, as Backblaze B2 does. Raise FileExistsError if it fails."""
        try:
            client.pipe_file(self.key, content, mode="create", timeout=sending_s(len(content)))
        except Exception as error:
            code, status = code_and_status(error)
            if status == _PRECONDITION_FAILED:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(self)) from None
            if status != _NOT_IMPLEMENTED and code != "NotImplemented":
                raise
            return False
        return True

    def _upload_parts(self, fill: Callable[[IO[bytes]], T], size: int) -> T:
        """An outage repeats only the parts that were in flight."""
        file = PartUpload(lambda method, **arguments: self._request(partial(self._call, method, arguments)), size)
        try:
            result = fill(cast(IO[bytes], file))
            file.close()
        except BaseException:
            if file.upload_id:
                # If the store is away, the next writer aborts it.
                with contextlib.suppress(StoreRefused):
                    self._try(partial(self._call, "abort_multipart_upload", {"UploadId": file.upload_id}))
            raise
        return result

    def _upload_stream(self, fill: Callable[[IO[bytes]], T], client: Any) -> T:
        """Google's resumable upload takes its pieces only in order."""
        file = client.open(self.key, "wb", block_size=_STREAMED_PIECE)
        try:
            result = fill(file)
            file.close()
        except BaseException as error:
            # Closing it, as its finalizer does, would publish the part.
            file.closed = True
            has_begun = file.location is not None
            with contextlib.suppress(Exception):
                file.discard()
            if has_begun and (isinstance(error, FileNotFoundError) or code_and_status(error)[1] == _GONE):
                raise _UploadLost(f"the store has lost the upload of {self}") from None
            raise
        return result

    def _call(self, method: str, arguments: dict[str, Any], client: Any) -> Any:
        """Make a request as botocore names it."""
        bucket, _, name = self.key.partition("/")
        timeout_s = sending_s(len(arguments.get("Body", b"")))
        if self.scheme == "gs":
            return call_google(client, self.key, method, arguments, timeout_s)
        return client.call_s3(method, Bucket=bucket, timeout=timeout_s, **({"Key": name} if name else {}), **arguments)

    def _abort_uploads(self, is_dead: Callable[[StorePath], bool], client: Any) -> None:
        bucket, _, prefix = f"{self.key}/".partition("/")
        after: dict[str, str] = {}
        while True:
            page = StorePath(self.scheme, bucket)._call("list_multipart_uploads", {"Prefix": prefix, **after}, client)
            for upload in page.get("Uploads", ()):
                if is_dead(path := StorePath(self.scheme, f"{bucket}/{upload['Key']}")):
                    # Its writer may have just ended it.
                    with contextlib.suppress(FileNotFoundError):
                        path._call("abort_multipart_upload", {"UploadId": upload["UploadId"]}, client)
            if not page.get("IsTruncated"):
                return
            after = {"KeyMarker": page.get("NextKeyMarker", ""), "UploadIdMarker": page["NextUploadIdMarker"]}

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
                return request(client_of(self.scheme))
            except (StoreRefused, FileExistsError):
                raise
            except Exception as error:
                if not is_passing(error):
                    code = code_and_status(error)[0]
                    if code in _LOST_UPLOAD:
                        raise _UploadLost(f"the store refuses the upload of {self} ({_describe(error)})") from None
                    if isinstance(error, FileNotFoundError) and code != "NoSuchBucket":
                        raise self._missing() from None
                    if is_renewed:
                        raise self._refusal(error) from None
                    # The file of credentials may have been replaced.
                    renew_clients()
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
        store, reason, advice = f"the store of {self}", _describe(error), _CREDENTIALS[self.scheme]
        if is_passing(error):
            return StoreUnreachable(f"{store} cannot be reached ({reason}): {advice}")
        if has_bad_certificate(error):
            return StoreRefused(f"{store} has a bad certificate ({reason}): check {_AUTHORITY[self.scheme]}")
        if code_and_status(error)[1] >= _NOT_IMPLEMENTED:
            return StoreRefused(f"{store} lacks a feature, or room ({reason})")
        return StoreRefused(f"{store} refuses access ({reason}): {advice}")


Location = Path | StorePath
"""A file or folder, on a disk or on a store."""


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
    if scheme not in CLIENTS:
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


def _describe(error: BaseException) -> str:
    return without_secrets(f"{code_and_status(error)[0] or type(error).__name__}: {' '.join(str(error).split())}")
