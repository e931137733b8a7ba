"""The conventions of layout and language in docs/development.md."""

import ast
import graphlib
import re
from collections import Counter
from functools import cache

import grimp

from elastic_train.config.engines import ENGINES
from tests.support.paths import ROOT

MODULES = sorted((ROOT / "elastic_train").rglob("*.py"))
PERSON = re.compile(r"(?<![a-z])(whom?|whoever|(no|some|any|every)body)(?![a-z])", re.IGNORECASE)


@cache
def parse(path):
    return ast.parse(path.read_text())


def repeated(names):
    return {name for name, count in Counter(names).items() if count > 1}


def test_texts_name_the_process_or_class_that_acts():
    folders = (ROOT / name for name in ("elastic_train", "scripts", "configs", "docs"))
    suffixes = {".py", ".md", ".toml", ".html", ".js", ".j2", ".sh"}
    paths = [ROOT / "README.md", *(path for folder in folders for path in folder.rglob("*") if path.suffix in suffixes)]

    assert not [
        f"{path.relative_to(ROOT)}:{number}"
        for path in paths
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if PERSON.search(line)
    ]


def test_no_module_has_more_than_800_lines():
    assert not [path for path in MODULES if len(path.read_text().splitlines()) > 800]


def test_one_module_opens_stores_and_one_ties_a_process_to_its_parent():
    # A plain TCPStore listens on all addresses, and a plain prctl misses a parent that has ended already.
    for text, module in (("is_master=True", "store"), (".prctl", "system_calls")):
        assert [path.stem for path in MODULES if text in path.read_text()] == [module]


def test_no_two_public_classes_have_one_name():
    nodes = (node for path in MODULES for node in parse(path).body)

    assert not repeated(node.name for node in nodes if isinstance(node, ast.ClassDef) and not node.name.startswith("_"))


def test_each_package_lists_its_modules():
    for index in (path for path in MODULES if path.stem == "__init__"):
        listed = re.findall(r"^- ``(\w+)/?``", ast.get_docstring(ast.parse(index.read_text())), re.MULTILINE)
        present = {path.stem for path in index.parent.iterdir() if path.suffix == ".py" or (path / index.name).exists()}

        assert set(listed) - {"__main__"} == present - {"__init__", "__main__"}, index


def test_imports_form_no_cycle():
    graph = grimp.build_graph("elastic_train", cache_dir=None)

    graphlib.TopologicalSorter(
        {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    ).prepare()


def test_text_files_are_opened_with_an_encoding():
    def follows_the_locale(call):
        name = getattr(call.func, "attr", None)
        mode = next((word.value for word in call.args[:2] if isinstance(word, ast.Constant)), None)
        opens_text = (name or getattr(call.func, "id", None)) == "open" and re.fullmatch(r"[rwax]\+?", str(mode))
        return (opens_text or name in ("read_text", "write_text")) and "encoding" not in {k.arg for k in call.keywords}

    assert not [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in MODULES
        for node in ast.walk(parse(path))
        if isinstance(node, ast.Call) and follows_the_locale(node)
    ]


def test_no_code_compares_the_name_of_an_engine():
    def names_an_engine(node):
        return any(isinstance(part, ast.Constant) and part.value in ENGINES for part in ast.walk(node))

    assert not [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in MODULES
        for node in ast.walk(parse(path))
        if isinstance(node, ast.Compare | ast.MatchValue) and names_an_engine(node)
    ]


def test_unit_tests_are_named_after_a_module_or_its_package():
    def has_subject(path):
        folder = ROOT / "elastic_train" / path.parent
        subjects = [folder.name, *(module.stem for module in folder.glob("*.py"))] if folder.is_dir() else []
        return any(f"{path.stem}_".startswith(f"test_{subject}_") for subject in subjects)

    paths = [path.relative_to(ROOT / "tests/unit") for path in ROOT.glob("tests/unit/**/test_*.py")]
    of_the_repository = ("docs", "scripts", "test_conventions.py")

    assert not [str(path) for path in paths if path.parts[0] not in of_the_repository and not has_subject(path)]


def test_source_files_that_docs_and_docstrings_name_exist():
    files = "".join(
        f"{path}\n" for name in ("elastic_train", "scripts", "tests") for path in ROOT.glob(f"{name}/**/*.py")
    )
    texts = [*ROOT.glob("docs/*.md"), ROOT / "README.md", ROOT / "scripts/README.md", *MODULES]

    assert not [
        f"{path.relative_to(ROOT)}: {name}"
        for path in texts
        for name in re.findall(r"`(\w+/[\w/]+\.py)`", path.read_text())
        if f"/{name}\n" not in files
    ]
