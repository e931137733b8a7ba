import re
from pathlib import Path

import click
import pytest

from scripts.docs_site import ROOT, missing_pages, serve_mermaid


def settings(folder: Path, nav: str) -> Path:
    path = folder / "zensical.toml"
    path.write_text(f'[project]\ndocs_dir = "docs"\nnav = {nav}\n')
    return path


def test_a_page_that_the_navigation_leaves_out_is_named(tmp_path):
    for page in ("README.md", "deep/inside.md", "lost.md", "deep/lost.md"):
        (tmp_path / "docs" / page).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "docs" / page).touch()
    nav = '["README.md", { "Section" = [{ "Inside" = "deep/inside.md" }] }]'
    assert missing_pages(settings(tmp_path, nav)) == ["deep/lost.md", "lost.md"]


def test_diagrams_are_drawn_by_a_library_of_the_site(tmp_path):
    scripts = tmp_path / "site" / "assets" / "javascripts"
    scripts.mkdir(parents=True)
    bundle = scripts / "bundle.1234.min.js"
    bundle.write_text('a("https://unpkg.com/mermaid@12/dist/mermaid.min.js"):b')
    library = tmp_path / "library.js"
    library.write_text("mermaid")

    serve_mermaid(tmp_path / "site", library)

    assert bundle.read_text() == 'a(new URL("assets/javascripts/mermaid.min.js",__md_scope).href):b'
    assert (scripts / "mermaid.min.js").read_text() == "mermaid"
    with pytest.raises(click.ClickException, match="no script"):
        serve_mermaid(tmp_path / "site", library)


def test_the_links_of_the_readme_lead_somewhere():
    # The site checks those of docs/ alone.
    links = re.findall(r"\]\((?!https?:)([^)#]+)", (ROOT / "README.md").read_text())
    assert links
    assert [link for link in links if not (ROOT / link).exists()] == []


def test_the_readme_lists_every_page():
    linked = set(re.findall(r"\]\(docs/([^)#]+)", (ROOT / "README.md").read_text()))
    pages = {page.name for page in (ROOT / "docs").glob("*.md")}
    assert pages <= linked
