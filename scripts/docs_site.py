"""Build the documentation site from docs/ with Zensical. Broken links and unlisted pages are errors."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from scripts.testbed.command_line import CONTEXT, FAILED, PASSED, main

ROOT = Path(__file__).parents[1]
SETTINGS = ROOT / "zensical.toml"

MERMAID = "12.4.1"
_MERMAID_ELSEWHERE = re.compile(r'"https://unpkg\.com/mermaid@[^"]*"')
_MERMAID_HERE = 'new URL("assets/javascripts/mermaid.min.js",__md_scope).href'


def missing_pages(settings: Path) -> list[str]:
    """The pages below docs/ to which the navigation does not lead."""
    project = tomllib.loads(settings.read_text())["project"]
    docs = settings.parent / project["docs_dir"]
    led_to = set(_leaves(project["nav"]))
    return sorted(page for path in docs.rglob("*.md") if (page := path.relative_to(docs).as_posix()) not in led_to)


def _leaves(nav: Any) -> Iterator[str]:
    if isinstance(nav, str):
        yield nav
    else:
        for entry in nav.values() if isinstance(nav, dict) else nav:
            yield from _leaves(entry)


def serve_mermaid(site: Path, library: Path) -> None:
    """Make the pages load mermaid from the site itself.

    Raises ClickException if the theme does not load it as expected.
    """
    scripts = site / "assets" / "javascripts"
    replaced = 0
    for bundle in scripts.glob("bundle.*.js"):
        text, count = _MERMAID_ELSEWHERE.subn(_MERMAID_HERE, bundle.read_text())
        bundle.write_text(text)
        replaced += count
    if not replaced:
        raise click.ClickException(f"no script in {scripts} loads mermaid from where it used to: see {__file__}")
    shutil.copy(library, scripts / "mermaid.min.js")


def _fetch_mermaid(cache: Path) -> Path | None:
    """The library that draws diagrams in a browser, by npm; None where there is no npm."""
    library = cache / f"mermaid-{MERMAID}" / "package" / "dist" / "mermaid.min.js"
    if not library.exists():
        if (npm := shutil.which("npm")) is None:
            return None
        folder = library.parents[2]
        folder.mkdir(parents=True, exist_ok=True)
        subprocess.run(
            [npm, "pack", "--silent", f"mermaid@{MERMAID}"], cwd=folder, check=True, stdout=subprocess.DEVNULL
        )
        packed = folder / f"mermaid-{MERMAID}.tgz"
        subprocess.run(["tar", "-xzf", packed, "package/dist/mermaid.min.js"], cwd=folder, check=True)
        packed.unlink()
    return library


@click.command(context_settings=CONTEXT)
@click.option("--check", is_flag=True, help="Only check pages, links and navigation. Needs no network.")
def docs_site(check: bool) -> int:
    """Build the documentation as a static site in build/site."""
    if missing := missing_pages(SETTINGS):
        click.echo(f"not in the navigation, add it in {SETTINGS.name}: {', '.join(missing)}", err=True)
        return FAILED
    build = [str(Path(sys.executable).with_name("zensical")), "build", "--strict", "--clean"]
    built = subprocess.run(build, cwd=ROOT, check=False, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    # It ends a strict build by an exception, whose traceback says nothing about the pages.
    click.echo(built.stdout.partition("Traceback")[0].rstrip())
    if built.returncode:
        click.echo("the site is not built: a link or a page is wrong, see the warnings above", err=True)
        return FAILED
    if not check:
        site = ROOT / "build" / "site"
        if (library := _fetch_mermaid(ROOT / "build")) is None:
            click.echo("npm not found: browsers will load mermaid from unpkg.com.", err=True)
        else:
            serve_mermaid(site, library)
        click.echo(f"{site}/index.html; python -m http.server --directory {site} shows it with its search")
    return PASSED


if __name__ == "__main__":
    main(docs_site)
