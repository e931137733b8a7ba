"""Reads from data hubs, which may be slow, limit their callers or be away for a while."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

import aiohttp
import httpx
import huggingface_hub
import requests
from huggingface_hub.errors import HfHubHTTPError, RepositoryNotFoundError

from elastic_train.config import EnvironmentProblem
from elastic_train.replica.data import read_monitor

T = TypeVar("T")

FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 60.0
_ASKED_FOR_S = 10.0

_PASSING_STATUS = {408, 425, 429}
"""HTTP statuses below 500 that a later request may not get: timeout, too early, too many requests."""
_PASSING_ERRORS = (
    ConnectionError,
    TimeoutError,
    aiohttp.ClientConnectionError,
    aiohttp.ClientPayloadError,
    httpx.TransportError,
    requests.ConnectionError,
    requests.Timeout,
)


def patiently(source: str, read: Callable[[], T], *, patient: bool = True, first_pause_s: float = FIRST_PAUSE_S) -> T:
    """Call ``read`` until it succeeds, with growing pauses between the attempts.

    Meanwhile this rank counts as waiting for ``source`` and not as hanging (``ReadMonitor.remote``).

    Args:
        source: what is read, for events.
        read: opens or reads the source, and can be called again after it failed.
        patient: False calls it only once.
        first_pause_s: the pause after the first failure. Each following one is up to twice as long, up to a minute.

    Raises:
        Exception: an error of ``read`` that no later attempt can avoid, such as a dataset that does not exist; any
            error if not ``patient``.
    """
    pause = first_pause_s
    with read_monitor.current().remote(source):
        while True:
            try:
                return read()
            except Exception as error:
                trouble = _passing(error)
                if not patient or trouble is None:
                    raise
                read_monitor.current().retried(source, reason_of(trouble))
            # Readers that failed together must not come back together.
            time.sleep(pause * random.uniform(0.5, 1.0))
            pause = min(2 * pause, _LONGEST_PAUSE_S)


def revision_of(dataset: str) -> str:
    """Return the commit that a dataset on the hub is at; empty if the hub does not answer, or is not to be asked.

    Raises:
        EnvironmentProblem: the hub has no such dataset for this user.
    """
    if huggingface_hub.is_offline_mode():
        return ""
    try:
        return huggingface_hub.HfApi().dataset_info(dataset, timeout=_ASKED_FOR_S).sha or ""
    except RepositoryNotFoundError as error:
        # A gated dataset is one of them.
        raise EnvironmentProblem(missing(dataset)) from error
    except (HfHubHTTPError, *_PASSING_ERRORS):
        return ""


def missing(dataset: str) -> str:
    """Return what to say of a dataset that the hub does not have for this user."""
    return (
        f'training.dataset "{dataset}" is neither a path nor a dataset that the hub has for you: '
        "check the name, and log in (hf auth login) if it is gated"
    )


def root_of(error: BaseException) -> BaseException:
    """Return the cause: ``datasets`` wraps it in an exception that only says that something failed."""
    while error.__cause__ is not None and not isinstance(error, EnvironmentProblem):
        error = error.__cause__
    return error


def reason_of(error: BaseException) -> str:
    """Return one line about the cause."""
    root = root_of(error)
    return (str(root).strip() or type(root).__name__).splitlines()[0]


def _passing(error: BaseException) -> BaseException | None:
    """Return what went wrong if the same read can succeed later, else None.

    ``datasets`` reports a hub that is down as a missing file, so the errors behind an error count.
    """
    if huggingface_hub.is_offline_mode():
        return None
    errors = list(_chain(error))
    answers = [(each, status) for each in errors if (status := _status(each)) is not None]
    if answers:
        passes = all(status >= 500 or status in _PASSING_STATUS for _, status in answers)
        return answers[0][0] if passes else None
    return next((each for each in errors if isinstance(each, _PASSING_ERRORS)), None)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _status(error: BaseException) -> int | None:
    """The HTTP status that an error of aiohttp, httpx, requests or huggingface_hub stands for."""
    status = getattr(error, "status", None) or getattr(getattr(error, "response", None), "status_code", None)
    return status if isinstance(status, int) else None
