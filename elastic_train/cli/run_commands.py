"""Commands that inspect an existing run, or act on a live one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from elastic_train.cli.config_flags import FOLDER
from elastic_train.config.fault_spec import DEFAULT_POINT, KINDS, POINTS


@click.command()
@click.argument("run_dir", type=FOLDER)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def status(run_dir: Path, as_json: bool) -> int:
    """Show the status of a live or finished run."""
    _require_run(run_dir)

    from elastic_train.observe.status import show

    show(run_dir, as_json)
    return 0


@click.command(short_help="Follow a run's progress in the terminal.")
@click.argument("run_dir", type=FOLDER)
def watch(run_dir: Path) -> int:
    """Follow the run in RUN_DIR until it ends, with the same display as `run`.

    Exit code 1: its controller was killed.
    """
    _require_run(run_dir)

    from elastic_train.observe.live import watch

    return 0 if watch(run_dir) else 1


@click.command()
@click.argument("run_dir", type=FOLDER)
@click.option("--host", default="127.0.0.1", show_default=True, help="Address at which to listen.")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=0, help="Port at which to listen. [default: any free one]"
)
@click.option("--while_open", is_flag=True, hidden=True)
def dashboard(run_dir: Path, host: str, port: int, while_open: bool) -> int:
    """Serve a web dashboard for a live or finished run.

    The printed address also grants the right to inject faults and drain replicas.
    """
    _require_run(run_dir)

    from elastic_train.observe.dashboard.app import serve
    from elastic_train.orchestrator.control_socket import send_request

    serve(run_dir, host=host, port=port, ask=send_request, announce=click.echo, while_open=while_open)
    return 0


@click.command()
@click.argument("run_dirs", metavar="RUN_DIR...", type=FOLDER, nargs=-1, required=True)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object: the files and all figures.")
def report(run_dirs: tuple[Path, ...], as_json: bool) -> int:
    """Write an HTML report of one or several runs.

    The first RUN_DIR is compared with the others. The page, index.html, and its charts as PNGs go to report/ in the
    first run's folder. A run without failures among them is the reference. Live runs work too.
    """
    for run_dir in run_dirs:
        _require_run(run_dir)

    from elastic_train.observe.report.page import report as write_report

    write_report(run_dirs, as_json)
    return 0


@click.command()
@click.argument("run_dir", type=FOLDER)
@click.option("--replica", type=click.IntRange(min=0), required=True, help="Which replica, counted from 0.")
@click.option("--rank", type=click.IntRange(min=0), required=True, help="Which of its ranks, counted from 0.")
@click.option("--kind", type=click.Choice(KINDS), required=True, help="Kind of fault.")
@click.option(
    "--point",
    type=click.Choice(POINTS),
    default=DEFAULT_POINT,
    show_default=True,
    help="Phase in which the fault fires.",
)
def inject(run_dir: Path, replica: int, rank: int, kind: str, point: str) -> int:
    """Inject a fault into a live run."""
    return _send(run_dir, {"op": "inject", "replica": replica, "rank": rank, "kind": kind, "point": point})


@click.command(short_help="Restart a replica gracefully at its next sync.")
@click.argument("run_dir", type=FOLDER)
@click.option("--replica", type=click.IntRange(min=0), required=True, help="Which replica, counted from 0.")
def drain(run_dir: Path, replica: int) -> int:
    """Drain a replica of the live run in RUN_DIR: it leaves at its next sync.

    No step is lost. The replica restarts, on another host if the scheduler has one.
    """
    return _send(run_dir, {"op": "drain", "replica": replica})


def _send(run_dir: Path, request: dict[str, Any]) -> int:
    """Send a request to the live run, and print its reply."""
    _require_run(run_dir)

    from elastic_train.observe.status import find_run
    from elastic_train.orchestrator.control_socket import send_request

    reply = send_request(find_run(run_dir), request)
    click.echo(reply["text"])
    return 0 if reply["ok"] else 1


def _require_run(run_dir: Path) -> None:
    if not run_dir.is_dir():
        raise click.UsageError(f"{run_dir}: there is no such run folder; the newest one is <job.dump_folder>/latest")


COMMANDS = (status, watch, dashboard, report, inject, drain)
