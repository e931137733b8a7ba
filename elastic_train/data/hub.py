"""Opens datasets on the hub, and retries reads from it: it may be slow, rate-limited or down."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeVar

import aiohttp
import httpx
import requests

from elastic_train.config import EnvironmentProblem
from elastic_train.data import read_monitor
from elastic_train.data.host_cache import hub_answers
from elastic_train.data.selection import Selection, listed
from elastic_train.helper_process import Helper, Parent
from elastic_train.storage.store_client import error_chain, has_bad_certificate, is_passing_status

if TYPE_CHECKING:
    import datasets

logger = logging.getLogger(__name__)

T = TypeVar("T")

_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 60.0
_REQUEST_TIMEOUT_S = 10.0
_FIRST_RECORDS = 1000
_FIRST_BYTES = 1 << 25
"""Records may be whole books, or have images."""
_BATCH_RECORDS = 20
_FIRST_RECORDS_S = 120.0
_REVISION_ATTEMPTS = 3
_LISTING_S = 600.0
"""The hub counts requests over five minutes, so a listing may have to wait that long."""

_TRANSIENT_ERRORS = (
    ConnectionError,
    TimeoutError,
    aiohttp.ClientConnectionError,
    aiohttp.ClientPayloadError,
    httpx.TransportError,
    requests.ConnectionError,
    requests.Timeout,
)


def read_with_retries(source: str, read: Callable[[], T], *, patient: bool = True) -> T:
    """Retry ``read`` with exponential backoff until it succeeds.

    Meanwhile this rank counts as waiting for ``source`` and not as hanging (``ReadMonitor.wait_for_remote``).

    Args:
        source: name of the dataset, for events.
        read: opens or reads the source, and can be called again after it failed.
        patient: False calls it only once.

    Raises:
        Exception: an error of ``read`` that no later attempt can avoid, such as a dataset that does not exist; any
            error if not ``patient``.
    """
    pause = _FIRST_PAUSE_S
    with read_monitor.current().wait_for_remote(source):
        while True:
            try:
                return read()
            except Exception as error:
                transient_error = _transient(error)
                if not patient or transient_error is None:
                    raise
                read_monitor.current().report_retry(source, reason_of(transient_error))
            # Add jitter, so that readers that failed together do not retry together. The global generator is
            # the user's: its seed would give all the same pauses, and a draw would change the user's numbers.
            time.sleep(pause * random.SystemRandom().uniform(0.5, 1.0))
            pause = min(2 * pause, _LONGEST_PAUSE_S)


def revision_of(dataset: str, key: str = "training.dataset") -> str:
    """Return the current commit of a hub dataset; empty if the hub does not respond, or in offline mode.

    Raises:
        EnvironmentProblem: the hub has no such dataset for this user.
    """
    import huggingface_hub
    from huggingface_hub.errors import HfHubHTTPError, RepositoryNotFoundError

    if huggingface_hub.is_offline_mode():
        return ""
    for attempt in range(_REVISION_ATTEMPTS):
        time.sleep(attempt * _FIRST_PAUSE_S)
        try:
            return huggingface_hub.HfApi().dataset_info(dataset, timeout=_REQUEST_TIMEOUT_S).sha or ""
        except RepositoryNotFoundError as error:
            # This includes gated datasets.
            raise EnvironmentProblem(missing_dataset_message(dataset, key)) from error
        except (HfHubHTTPError, *_TRANSIENT_ERRORS) as error:
            if _transient(error) is None:
                break
    return ""


def open_stream(dataset: str, selection: Selection, revision: str) -> datasets.IterableDataset:
    """Open a dataset on the hub. An empty revision stands for the current one.

    Raises:
        EnvironmentProblem: it has no such split.
        Exception: whatever ``datasets`` raises.
    """
    import datasets

    hub_answers.install()
    splits = datasets.load_dataset(
        dataset,
        name=selection.subset or None,
        data_files=selection.files or None,
        streaming=True,
        revision=revision or None,
    )
    wanted = selection.split or "train"
    if wanted == "all":
        return datasets.concatenate_datasets(list(splits.values()))
    if wanted not in splits:
        raise EnvironmentProblem(
            f'{selection.key} "{dataset}" has no split "{wanted}" but {listed(map(str, splits))}: set '
            f"{selection.key}_split to one"
        )
    return splits[wanted]


@cache
def first_records(dataset: str, selection: Selection) -> list[dict[str, Any]]:
    """Return the first records of a dataset on the hub; none if it does not give them. The run then reports why."""
    with suppress(EnvironmentProblem):
        if revision := revision_of(dataset):
            # The libraries for that are heavy, and leave threads.
            with Helper(
                f"{__name__}:read_in_helper", f"reads {dataset}", raises=EnvironmentProblem, expected=(Exception,)
            ) as helper:
                helper.send(dataset, selection, revision)
                return list(helper.receive(timeout_s=_FIRST_RECORDS_S))
    return []


def read_in_helper(parent: Parent, dataset: str, selection: Selection, revision: str) -> list[dict[str, Any]]:
    import datasets

    from elastic_train.data.files.parquet_and_arrow import records_of

    datasets.disable_progress_bars()
    records, size = list[dict[str, Any]](), 0
    for table in open_stream(dataset, selection, revision).with_format("arrow").iter(batch_size=_BATCH_RECORDS):
        records += records_of(table)
        size += table.nbytes
        if len(records) >= _FIRST_RECORDS or size >= _FIRST_BYTES:
            break
    return records


def listing_of(dataset: str, selection: Selection, revision: str) -> tuple[tuple[str, bytes], ...]:
    """Return the answers that opening a dataset needs (``hub_answers``); none if the hub does not give them."""
    import huggingface_hub

    if huggingface_hub.is_offline_mode():
        return ()
    function = f"{__name__}:list_in_helper"
    try:
        with Helper(function, f"lists {dataset}", raises=EnvironmentProblem, expected=(Exception,)) as helper:
            helper.send(dataset, selection, revision)
            return tuple(helper.receive(timeout_s=_LISTING_S))
    except EnvironmentProblem as problem:
        # The hosts may have other access to the hub. If not, their ranks report why.
        logger.warning("each host lists %s itself: %s", dataset, problem)
        return ()


def list_in_helper(parent: Parent, dataset: str, selection: Selection, revision: str) -> list[tuple[str, bytes]]:
    import datasets

    datasets.disable_progress_bars()
    # A controller without a route to the hub must not hold up hosts that have one.
    is_reachable = bool(revision_of(dataset))
    read_with_retries(dataset, partial(open_stream, dataset, selection, revision), patient=is_reachable)
    return list(hub_answers.used.items())


def missing_dataset_message(dataset: str, key: str) -> str:
    """Return the error message for a dataset that the hub does not have for this user."""
    return (
        f'{key} "{dataset}" is neither a path nor a dataset that the hub has for you: '
        "check the name, and log in (hf auth login) if it is gated"
    )


def root_of(error: BaseException) -> BaseException:
    """Return the root cause, which ``datasets`` wraps in a generic exception."""
    while error.__cause__ is not None and not isinstance(error, EnvironmentProblem):
        error = error.__cause__
    return error


def reason_of(error: BaseException) -> str:
    """Return one line about the cause."""
    root = root_of(error)
    return (str(root).strip() or type(root).__name__).splitlines()[0]


def _transient(error: BaseException) -> BaseException | None:
    """Return the transient error in an exception chain, or None if a retry cannot succeed.

    ``datasets`` reports a hub that is down as a missing file, so the whole chain counts.
    """
    import huggingface_hub

    if huggingface_hub.is_offline_mode() or has_bad_certificate(error):
        return None
    errors = list(error_chain(error))
    statuses = {index: status for index, cause in enumerate(errors) if (status := _status(cause)) is not None}
    if statuses:
        return errors[min(statuses)] if all(map(is_passing_status, statuses.values())) else None
    return next((cause for cause in errors if isinstance(cause, _TRANSIENT_ERRORS)), None)


def _status(error: BaseException) -> int | None:
    """The HTTP status that an error of aiohttp, httpx, requests or huggingface_hub stands for."""
    status = getattr(error, "status", None) or getattr(getattr(error, "response", None), "status_code", None)
    return status if isinstance(status, int) else None
