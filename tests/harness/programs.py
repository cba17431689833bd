"""Starts one of a folder's programs by its name, for `python -m bench` and `python -m tests.long_runs`."""

import ast
import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def programs_in(folder: Path) -> dict[str, Path]:
    """The modules below ``folder`` that can be run. A package with a ``__main__`` is one program."""
    packages = {main.parent for main in folder.glob("*/__main__.py")}
    modules = [path for path in folder.rglob("[a-z]*.py") if packages.isdisjoint(path.parents)]
    return {path.stem: path for path in modules} | {path.name: path / "__main__.py" for path in packages}


def run(command: str, programs: dict[str, Path]) -> int:
    """Replace this process by the program that the first argument names; without a name, list the programs."""
    name, *arguments = sys.argv[1:] or ["--help"]
    if name in ("-h", "--help"):
        print(f"usage: {command} NAME [ARGUMENT...]\n       {command} NAME --help\n")
        for each, path in sorted(programs.items()):
            print(f"  {each:<16} {' '.join(_description(path).partition(chr(10) * 2)[0].split())}")
        return 0
    if name not in programs:
        print(f"{command}: {name}: no such program: `{command}` lists them", file=sys.stderr)
        return 2
    if arguments in (["-h"], ["--help"]) and "argparse" not in programs[name].read_text():
        print(_description(programs[name]))
        return 0
    module = ".".join(programs[name].relative_to(ROOT).with_suffix("").parts)
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT), str(ROOT / "tests")]))
    return os.execve(
        sys.executable, [sys.executable, "-P", "-m", module, *arguments], os.environ | {"PYTHONPATH": path}
    )


def _description(path: Path) -> str:
    return ast.get_docstring(ast.parse(path.read_text())) or ""
