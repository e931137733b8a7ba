"""``alerts.webhook``: the URL alone allows posts to that channel, so no loaded config has it.

Configs are stored with runs and checkpoints, sent to all hosts, and shown in reports. They get the name of an
environment variable in its place.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from urllib.parse import urlsplit

from elastic_train.config.errors import WARNING
from elastic_train.config.keys import WEBHOOK, Problem
from elastic_train.config.schema import RunConfig

VARIABLE = "ELASTIC_TRAIN_WEBHOOK"

_NAMES_VARIABLE = re.compile(r"\$([A-Za-z_][A-Za-z0-9_]*)|\$\{([A-Za-z_][A-Za-z0-9_]*)\}")
_WANTED = "an http:// or https:// URL without spaces, user name or password"


def variable_of(config: RunConfig) -> str:
    """Return the environment variable that the key names; empty if it names none."""
    match = _NAMES_VARIABLE.fullmatch(config.alerts.webhook.strip())
    return "" if match is None else match[1] or match[2]


def webhook_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield a problem if the key is neither a URL nor a variable."""
    if config.alerts.webhook and not variable_of(config) and not _is_url(config.alerts.webhook.strip()):
        yield Problem((WEBHOOK,), f'{WEBHOOK} wants {_WANTED}, or "$NAME" for the URL in an environment variable')


def without_url(config: RunConfig, environ: Mapping[str, str]) -> tuple[RunConfig, str]:
    """Return the config with a variable in place of a URL, and the URL; that is empty if there is none to be had."""
    if variable := variable_of(config):
        url = environ.get(variable, "").strip()
        return config, url if _is_url(url) else ""
    if not (url := config.alerts.webhook.strip()):
        return config, ""
    return replace(config, alerts=replace(config.alerts, webhook=f"${VARIABLE}")), url


def export_url(config: RunConfig, url: str) -> None:
    """Set the variable for this process's children, such as a job of SLURM or the runs of a sweep."""
    if url:
        os.environ[variable_of(config)] = url


def missing_url_note(config: RunConfig) -> str:
    """Say why nothing is posted, for a config whose variable has no URL."""
    return f"{WARNING}no alert will be posted: for {WEBHOOK}, set the variable {variable_of(config)} to {_WANTED}"


def _is_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        is_plain = bool(re.fullmatch(r"[!-~]+", text)) and url.username is None
        return is_plain and url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:
        return False
