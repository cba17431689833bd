"""Prints the names of the standard library that the source below a directory uses, and that this Python lacks.

conda's builds lack what the headers of an old Linux and glibc lack, and such a name fails only when its line runs.
"""

import ast
import importlib
import sys
from pathlib import Path

MODULES = ("errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "stat", "termios", "time")
HAS_FALLBACK = {"RWF_NOWAIT"}


def missing(file: Path) -> set[str]:
    nodes = list(ast.walk(ast.parse(file.read_text())))
    imported = {one.name for node in nodes if isinstance(node, ast.Import) for one in node.names} & set(MODULES)
    imported -= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return {
        f"{file}: {node.value.id}.{node.attr}"
        for node in nodes
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id in imported
        and node.attr not in HAS_FALLBACK
        and not hasattr(importlib.import_module(node.value.id), node.attr)
    }


if __name__ == "__main__":
    files = (file for top in sys.argv[1:] for file in Path(top).rglob("*.py"))
    sys.exit("\n".join(sorted(name for file in files for name in missing(file))) or None)
