"""Keeps the hub's answers about a dataset's commit, which never change, and gives each request to the hub a timeout.

``datasets`` lists a dataset anew in each process, and the hub allows about 1,000 such requests in five minutes. So the
controller lists it, and each host gets those answers for its cache. They are kept below ``datasets``, as HTTP answers,
so that it still chooses the files, their order and their reader by its own rules.
"""

from __future__ import annotations

import gzip
import json
import re
import zlib
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import httpx
import xxhash

from elastic_train.data.host_cache.folder import cache_folder, close_cache, hold_lock
from elastic_train.storage.atomic_file import flush, write_atomically
from elastic_train.storage.optional_file import read_or_empty
from elastic_train.storage.private_folder import make_private

_ABOUT_A_COMMIT = re.compile(r"/api/datasets/.+/(tree|revision|paths-info)/[0-9a-f]{40}\b.*")
_ERROR_CODE, _NO_SUCH_FILE = "X-Error-Code", "EntryNotFound"
_SILENCE_S = 60.0

used: dict[str, bytes] = {}
"""The answers that this process has used, by the names of their files."""


@cache
def install() -> None:
    """Let all requests of this process to the hub pass through this module."""
    import huggingface_hub
    from huggingface_hub.utils import _http

    # The user's own code may have set one, for a proxy.
    make_plain = _http._GLOBAL_CLIENT_FACTORY

    def make() -> httpx.Client:
        client: Any = make_plain()
        client.send = partial(_send, client.send)
        return client

    huggingface_hub.set_client_factory(make)


def keep(answers: Iterable[tuple[str, bytes]]) -> None:
    """Put answers into this host's cache. If it cannot be written, the hub is asked again."""
    with suppress(OSError):
        for name, stored in answers:
            if read_or_empty(file := _file(name)) != stored:
                close_cache()
                make_private(file.parent)
                write_atomically(file, stored)
                flush(file)


def _file(name: str) -> Path:
    return cache_folder() / "hub" / name


def _send(send: Callable[..., httpx.Response], request: httpx.Request, **options: Any) -> httpx.Response:
    # The library sets none for listings.
    timeouts = request.extensions.get("timeout", {})
    request.extensions["timeout"] = {kind: seconds or _SILENCE_S for kind, seconds in timeouts.items()}
    # A mirror of the hub may have a prefix.
    if (asked := _ABOUT_A_COMMIT.search(request.url.raw_path.decode())) is None:
        return send(request, **options)
    name = xxhash.xxh3_128_hexdigest(asked[0].encode() + request.read())
    with ExitStack() as stack:
        with suppress(OSError):
            # Of the ranks that start together, one asks.
            if not _file(name).exists():
                stack.enter_context(hold_lock(_file(name), lambda _: None))
        if (response := _response_from(stored := read_or_empty(_file(name)), request)) is None:
            response = send(request, **options)
            if response.status_code != 200 and response.headers.get(_ERROR_CODE) != _NO_SUCH_FILE:
                return response
            keep([(name, stored := _stored(response))])
    used[name] = stored
    return response


def _stored(response: httpx.Response) -> bytes:
    # Only the query of the next page: a stored address would get the token of each user of this cache.
    following = httpx.URL(response.links.get("next", {}).get("url", "")).query.decode()
    return gzip.compress(json.dumps([response.status_code, following, response.read().decode()]).encode(), mtime=0)


def _response_from(stored: bytes, request: httpx.Request) -> httpx.Response | None:
    """Return None if nothing is stored, or it is damaged."""
    try:
        status, following, text = json.loads(gzip.decompress(stored))
    except (OSError, EOFError, ValueError, zlib.error):
        return None
    headers = {} if status == 200 else {_ERROR_CODE: _NO_SUCH_FILE}
    if following:
        headers["Link"] = f'<{request.url.copy_with(query=following.encode())}>; rel="next"'
    return httpx.Response(status, headers=headers, text=text, request=request)
