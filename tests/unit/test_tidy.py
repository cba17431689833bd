"""Taste that a machine can check: sizes, banned words, and that every document and module has its place."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SERVICES = sorted(link.name for link in (ROOT / "src/shoalfs").iterdir() if link.is_symlink())
MODULES = sorted(path for service in SERVICES for path in (ROOT / service).rglob("*.py"))
MODULE_LINES_MAX = 800
FUNCTION_LINES_MAX = 60
PARAMETERS_MAX = 8  # of a constructor
METHODS_MAX = 30
# Classes beyond these limits, with what they have. A number here may only go down.
MORE_PARAMETERS = {"ChunkStore": 10, "NativeOps": 11, "ObjectStore": 9, "Operations": 12}
# The methods of the first six are those of an interface: FUSE, fsspec, the Python API, the leader's requests.
MORE_METHODS = {"Operations": 42, "ShoalFileSystem": 39, "AsyncClient": 50, "Client": 44, "MountClient": 44}
MORE_METHODS |= {"MdsService": 36, "Coherence": 34, "Journal": 38, "LeaseTable": 32, "RaftMember": 64, "RaftNode": 36}
MORE_METHODS |= {"FileData": 75, "LeaseCache": 31, "MetadataCache": 41, "OpenHandles": 32}
MORE_METHODS |= {"ChunkStore": 33, "ObjectStore": 36, "Segments": 40, "Target": 45}
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
CHECKED = (ast.Module, ast.ClassDef, *FUNCTIONS, ast.ExceptHandler, ast.Call, ast.Import, ast.ImportFrom)
RETIRED_WORDS = {
    "told": "reported, committed, notified or invalidated",
    "untold": "uncommitted or unreported",
    "teller": "sender",
    "narrowed": "restricted",
    "condemn": "fence",
    "condemned": "fenced",
    "keeper": "manager",
    "heir": "next mount",
    "whoever": "the caller, or the client that",
    "somebody": "another client, or the caller",
    "nobody": "no client, or no caller",
    "anew": "again",
    "tells": "reports, logs, prints or shows",
    "lent": "shared or handed over",
    "lend": "share or hand over",
    "errand": "task",
    "patience": "timeout",
}
NOT_RETIRED = re.compile(r'"recalls_told"|NOBODY|_or_nobody')  # a key of `shoal status -o json`; the user 65534


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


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
    if isinstance(node, ast.ClassDef):
        return too_large(node)
    if isinstance(node, ast.ExceptHandler):
        if node.type is None:
            return "a bare except"
        broad = isinstance(node.type, ast.Name) and node.type.id in {"Exception", "BaseException"}
        if broad and all(isinstance(step, ast.Pass) for step in node.body):
            return "an error is swallowed"
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in {"eval", "exec"}:
        return node.func.id
    if isinstance(node, ast.Import | ast.ImportFrom):
        names = [alias.name for alias in node.names] + [getattr(node, "module", None) or ""]
        if {"pickle", "marshal", "shelve"} & set(names):
            return "unsafe decoder"
    return ""


def too_large(node: ast.ClassDef) -> str:
    methods = [one for one in node.body if isinstance(one, FUNCTIONS)]
    if len(methods) > MORE_METHODS.get(node.name, METHODS_MAX):
        return f"{node.name} has {len(methods)} methods"
    count = sum(len(one.args.args) + len(one.args.kwonlyargs) - 1 for one in methods if one.name == "__init__")
    return f"{node.name} takes {count} parameters" if count > MORE_PARAMETERS.get(node.name, PARAMETERS_MAX) else ""


def test_source_uses_no_retired_word():
    """In names, messages and comments. Names are split at underscores and capitals."""
    faults = [
        f"{name(path)}:{number}: {word}: write {RETIRED_WORDS[word.lower()]}"
        for path in MODULES
        for number, line in enumerate(path.read_text().splitlines(), 1)
        for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", NOT_RETIRED.sub("", line))
        if word.lower() in RETIRED_WORDS
    ]
    assert not faults


def test_a_folder_has_a_subject():
    """The architecture page says of it what it says itself."""
    page = (ROOT / "docs/internals/architecture.md").read_text()
    for folder in {path.parent for path in MODULES} - {
        ROOT / name for name in ("fs", "mds", "chunkserver", "transport")
    }:
        docstring = ast.get_docstring(ast.parse((folder / "__init__.py").read_text())) or ""
        purpose = " ".join(docstring.split("\n\n")[0].split()).rstrip(".").replace("``", "`")
        assert purpose, name(folder)
        top, *below = name(folder).split("/")
        if len(below) > (top not in ("cli", "s3", "client")):
            continue  # the page lists the folders of the filesystem itself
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
            assert (ROOT / path).exists(), f"{name(document)} names {path}"


def test_every_decision_is_in_the_index():
    index = (ROOT / "docs/decisions/README.md").read_text()
    assert not [path.name for path in (ROOT / "docs/decisions").glob("0*.md") if f"({path.name})" not in index]
