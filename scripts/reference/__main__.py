"""Write or check the generated references: five pages in docs/, and configs/reference.toml."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

import click

from elastic_train.config.reference import toml_reference
from scripts.reference import commands, configuration, events, limits, metrics
from scripts.reference.markdown import COMMAND
from scripts.testbed.command_line import CONTEXT, FAILED, PASSED, main

ROOT = Path(__file__).parents[2]

FILES: Mapping[str, Callable[[], str]] = {
    "configs/reference.toml": toml_reference,
    "docs/commands.md": commands.page,
    "docs/configuration.md": configuration.page,
    "docs/events.md": events.page,
    "docs/limits.md": limits.page,
    "docs/metrics.md": metrics.page,
}


@click.command(context_settings=CONTEXT)
@click.option("--check", is_flag=True, help="Write nothing. Exit code 1: a file is out of date.")
def reference(check: bool) -> int:
    """Write the references of config keys, commands, events, metrics and limits from the code."""
    texts = {name: generate() for name, generate in FILES.items()}
    stale = [name for name, text in texts.items() if not _has_text(ROOT / name, text)]
    if check and stale:
        click.echo(f"out of date: {', '.join(stale)}; run {COMMAND}", err=True)
        return FAILED
    for name in stale:
        (ROOT / name).write_text(texts[name], encoding="utf-8")
    return PASSED


def _has_text(path: Path, text: str) -> bool:
    return path.is_file() and path.read_text(encoding="utf-8") == text


if __name__ == "__main__":
    main(reference)
