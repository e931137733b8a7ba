"""Faults of the whole run, which a script injects from outside: a killed controller and a stalled disk."""

from __future__ import annotations

from collections.abc import Collection

import click

from elastic_train.config import RunConfig
from scripts.faults.run_storage import why_no_stalls

CONTROLLER = "controller"
"""SIGKILL to the controller, and ``--resume`` at once."""
STALL = "stall"
"""The file system of the run's folder answers nothing for a while."""
OUTAGES = (CONTROLLER, STALL)


def left_out(kinds: Collection[str], config: RunConfig, *, asked_for: Collection[str]) -> dict[str, str]:
    """Return those of ``kinds`` that this config or machine rules out, with the reason, and print them.

    Raises:
        click.UsageError: the user has ``asked_for`` one of them.
    """
    reasons = {kind: reason for kind in OUTAGES if kind in kinds and (reason := _why_not(kind, config))}
    for kind, reason in reasons.items():
        if kind in asked_for:
            raise click.UsageError(f'the fault "{kind}" is not possible here: {reason}')
        click.echo(f'the fault "{kind}" is left out: {reason}', err=True)
    return reasons


def _why_not(kind: str, config: RunConfig) -> str | None:
    if kind == CONTROLLER:
        return None if config.diloco.engine == "elastic" else '--resume needs diloco.engine = "elastic"'
    if config.scheduler.kind not in ("local", "process"):
        return "other hosts do not see a file system that is mounted here"
    return why_no_stalls()
