"""The conventions of layout and language in docs/development.md."""

import ast
import graphlib
import re
from collections import Counter
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
MODULES = sorted((ROOT / "elastic_train").rglob("*.py"))
PERSON = re.compile(r"(?<![a-z])(whom?|whoever|(no|some|any|every)body)(?![a-z])", re.IGNORECASE)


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
    for text, module in (("is_master=True", "store"), ("_PR_SET_PDEATHSIG", "rank_proxy")):
        assert [path.stem for path in MODULES if text in path.read_text()] == [module]


def test_no_two_public_classes_have_one_name():
    nodes = (node for path in MODULES for node in ast.parse(path.read_text()).body)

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
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and follows_the_locale(node)
    ]
