"""Take screenshots of a run's dashboard and report for the docs: laptop and phone, light and dark.

The manual shows dashboard.png and report-page.png of these commands:

    elastic-train run llama3_tiny --run_dir outputs/faults --training.steps 400 --debug.seed 1 --validation.freq 80 \\
      --faults.every_s 10 --faults.seed 1 --recovery.forgive_after_s 5 --checkpoint.enable --checkpoint.interval 100
    elastic-train report outputs/faults
    python -m scripts.screenshot outputs/faults
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import click

from scripts.testbed.chromium import chromium
from scripts.testbed.command_line import CONTEXT, PASSED, main


@dataclass(frozen=True)
class Picture:
    """The settings of one screenshot."""

    suffix: str
    width: int
    height: int
    is_dark: bool = False


PICTURES = (
    Picture("", 1440, 900),
    Picture("-dark", 1440, 900, is_dark=True),
    Picture("-phone", 390, 844),
    Picture("-phone-dark", 390, 844, is_dark=True),
)


@contextmanager
def dashboard(run_dir: Path) -> Iterator[str]:
    """The dashboard of that run in a process of its own; gives the address that it prints."""
    command = [sys.executable, "-m", "elastic_train", "dashboard", str(run_dir), "--while_open"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdin is not None
        assert server.stdout is not None
        try:
            yield server.stdout.readline().strip()
        finally:
            server.stdin.close()


@click.command(context_settings=CONTEXT)
@click.argument("run_dir", type=click.Path(path_type=Path, exists=True))
@click.option("--out", type=click.Path(path_type=Path), default=Path(), help="Folder for the PNG files.")
@click.option("--width", type=int, help="Window width, for a single picture of another size.")
def take(run_dir: Path, out: Path, width: int | None) -> int:
    """Take pictures of the dashboard of the run in RUN_DIR, and of its report if one was written."""
    out.mkdir(parents=True, exist_ok=True)
    pictures = PICTURES if width is None else (Picture(f"-{width}", width, 900),)
    report = run_dir.resolve() / "report" / "index.html"
    with dashboard(run_dir) as address, chromium() as browser:
        pages = {"dashboard": (address, ".chart canvas")}
        if report.is_file():
            pages["report-page"] = (report.as_uri(), "footer")
        for (name, (url, last_drawn)), picture in product(pages.items(), pictures):
            page = browser.new_page(
                viewport={"width": picture.width, "height": picture.height},
                color_scheme="dark" if picture.is_dark else "light",
                device_scale_factor=2 if picture.width < 600 else 1,
            )
            page.on("pageerror", lambda error: click.echo(f"the page failed: {error}", err=True))
            page.on("console", lambda message: click.echo(f"browser console: {message.text}", err=True))
            page.goto(url)
            page.locator(last_drawn).first.wait_for()
            file = out / f"{name}{picture.suffix}.png"
            page.screenshot(path=file, full_page=True)
            page.close()
            click.echo(file)
    return PASSED


if __name__ == "__main__":
    main(take)
