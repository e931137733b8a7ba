"""The code points only to pages that the manual has."""

import re
import subprocess

from scripts.docs_site import ROOT


def test_readme_code_and_configs_point_to_existing_pages_and_headings():
    files = [ROOT / "README.md", ROOT / "pyproject.toml", ROOT / "scripts" / "README.md", *(ROOT / "configs").iterdir()]
    files += [file for folder in ("elastic_train", "scripts") for file in (ROOT / folder).rglob("*.py")]
    pointers = {found for file in files for found in re.findall(r"docs/([\w/-]+\.\w+)#?([\w-]*)", file.read_text())}

    def exists(name, anchor):
        if not (path := ROOT / "docs" / name).is_file() or not anchor:
            return path.is_file()
        headings = re.findall(r"^#+ (.*)$", path.read_text(encoding="utf-8"), re.MULTILINE)
        return anchor in {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}

    assert len(pointers) > 30
    assert {pointer for pointer in pointers if not exists(*pointer)} == set()


def test_make_run_installs_no_tools_for_development(tmp_path):
    def commands(target):
        return subprocess.check_output(["make", "--dry-run", target, f"VENV={tmp_path / 'venv'}"], cwd=ROOT, text=True)

    assert "-e '.'" in commands("run")
    assert "[dev]" not in commands("run")
    assert "-e '.[dev]'" in commands("lint")
