"""Taste that a machine can check: sizes, unsafe code, and that every document and module has its place."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "src/shoalfs"
SERVICES = sorted(path.parent.name for path in PACKAGE.glob("*/__init__.py"))
MODULES = sorted(path for service in SERVICES for path in (PACKAGE / service).rglob("*.py"))
MODULE_LINES_MAX = 800
FUNCTION_LINES_MAX = 60
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
CHECKED = (ast.Module, *FUNCTIONS, ast.ExceptHandler, ast.Call, ast.Import, ast.ImportFrom, ast.List, ast.Tuple)


def name(path: Path) -> str:
    return str(path.relative_to(PACKAGE if path.is_relative_to(PACKAGE) else ROOT))


def test_a_module_is_one_idea():
    assert not [name(path) for path in MODULES if path.read_text().count("\n") > MODULE_LINES_MAX]


def test_the_source_is_tidy():
    faults = [
        f"{name(path)}:{getattr(node, 'lineno', 1)}: {fault}"
        for path in MODULES
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, CHECKED) and (fault := untidy(node))
    ]
    assert not faults


def untidy(node: ast.AST) -> str:
    if isinstance(node, ast.Module) and not ast.get_docstring(node):
        return "no module docstring"
    if isinstance(node, FUNCTIONS) and (lines := node.end_lineno - node.lineno + 1) > FUNCTION_LINES_MAX:
        return f"{node.name} has {lines} lines"
    if isinstance(node, ast.ExceptHandler):
        if node.type is None:
            return "a bare except"
        broad = isinstance(node.type, ast.Name) and node.type.id in {"Exception", "BaseException"}
        if broad and all(isinstance(step, ast.Pass) for step in node.body):
            return "an error is swallowed"
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in {"eval", "exec"}:
        return node.func.id
    if isinstance(node, ast.List | ast.Tuple) and "sys.executable, '-m'" in ast.unparse(node):
        return "without -P, Python imports from the working directory"
    if isinstance(node, ast.Import | ast.ImportFrom):
        names = [alias.name for alias in node.names] + [getattr(node, "module", None) or ""]
        if {"pickle", "marshal", "shelve"} & set(names):
            return "unsafe decoder"
    return ""


def test_a_folder_has_a_subject():
    """The architecture page has it among the layers of a request, or says of it what it says itself."""
    page = (ROOT / "docs/internals/architecture.md").read_text()
    layers = page.partition("\n## ")[0]
    for folder in {path.parent for path in MODULES} - {
        PACKAGE / name for name in ("fs", "mds", "chunkserver", "transport")
    }:
        docstring = ast.get_docstring(ast.parse((folder / "__init__.py").read_text())) or ""
        purpose = " ".join(docstring.split("\n\n")[0].split()).rstrip(".").replace("``", "`")
        assert purpose, name(folder)
        top, *below = name(folder).split("/")
        if len(below) > (top not in ("cli", "s3", "client")):
            continue  # the page lists the folders of the filesystem itself
        if f"`{name(folder)}`" in layers:
            continue
        assert f"| `{name(folder)}` | {purpose} |" in page, "docs/internals/architecture.md has other words, or no row"


def test_no_module_is_a_drawer_for_anything():
    drawers = {"utils.py", "util.py", "common.py", "helpers.py", "misc.py"}
    assert not [name(path) for path in MODULES if path.name in drawers]


def test_every_link_between_documents_leads_somewhere():
    documents = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    for document in documents:
        for target in re.findall(r"\]\((?!http)([^)#]+)", document.read_text()):
            assert (document.parent / target).exists(), f"{name(document)} links to {target}"


def anchors(document: Path) -> set[str]:
    """Of its headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.*)", document.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-") for heading in headings}


def test_every_link_to_a_section_leads_to_one():
    for document in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        for target, anchor in re.findall(r"\]\((?!http)([^)#]*)#([^)]+)\)", document.read_text()):
            assert anchor in anchors(document.parent / target if target else document), f"{name(document)}: {anchor}"


def test_files_that_documents_name_exist():
    documents = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    pattern = re.compile(rf"`((?:{'|'.join(SERVICES)}|tests|bench|docs)/[\w./]+\.\w+)`")
    for document in documents:
        for path in pattern.findall(document.read_text()):
            assert (ROOT / path).exists() or (PACKAGE / path).exists(), f"{name(document)} names {path}"


def defined_names(node: ast.AST) -> set[str]:
    """The functions and classes of a module, and their members as ``Class.member``."""
    children = [child for child in node.body if isinstance(child, (ast.ClassDef, *FUNCTIONS))]
    return {child.name for child in children} | {
        f"{child.name}.{member}" for child in children for member in defined_names(child)
    }


def test_functions_that_documents_link_to_exist():
    links = [
        (document, function, target)
        for document in sorted((ROOT / "docs").rglob("*.md"))
        for function, target in re.findall(r"\[`([\w.]+)`\]\((\.\./[./\w]+\.py)\)", document.read_text())
    ]
    assert any(document.name == "tour.md" for document, _, _ in links)
    for document, function, target in links:
        defined = defined_names(ast.parse((document.parent / target).read_text()))
        assert function in defined, f"{name(document)}: {target} has no {function}"


def test_every_decision_is_in_the_index():
    index = (ROOT / "docs/decisions/README.md").read_text()
    assert not [path.name for path in (ROOT / "docs/decisions").glob("0*.md") if f"({path.name})" not in index]
