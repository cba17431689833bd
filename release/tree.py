"""The directory that all packages contain: an interpreter, the libraries, and shoalfs. It runs from any place."""

import hashlib
import json
import os
import shutil
from email.parser import HeaderParser
from pathlib import Path
from typing import Final

from release import elf, inputs, libraries, manual, product
from release.inputs import HOME, PYTHON
from release.steps import FILES, JOBS, ROOT, VERSION, WORK, emptied, kept, run, sha256, shown
from release.toolchain import Toolchain

SITE: Final = f"lib/python{PYTHON}/site-packages"
COMMANDS: Final = {"shoal": "main", "mount.shoal": "mount_shoal", "umount.fuse.shoalfs": "umount_shoal"}
_UNUSED: Final = (
    *("__pycache__", "site-packages", "config-*", "ensurepip", "idlelib", "pydoc_data", "test", "turtle*", "venv"),
    *("*tkinter*", "*curses*", "readline.*", "_test*", "*_test.*", "xx*", "_xx*"),
)
# The shell runs the third line. To Python it is part of a string.
_ANYWHERE: Final = """#!/bin/sh
''':'
exec "$(dirname "$(readlink -f "$0")")/../python" "$0" "$@"
'''
"""
_SYSTEM: Final = f"#!{HOME}/python\n"


def build(tools: Toolchain) -> Path:
    """Put the tree together. Its files are hard links: replace one, never change it."""
    tree = emptied(WORK / tools.processor.name / "tree")
    base = _base(tools)
    with shown(f"{tools.processor.name}/tree"):
        _add_product(tools, base, tree)
    return tree


def _add_product(tools: Toolchain, base: Path, tree: Path) -> None:
    run("cp", "-al", f"{base}/.", tree)
    shutil.copytree(product.python_files(), tree / SITE, dirs_exist_ok=True)
    names = ("MOUNT", "READ_ENGINE", "CHUNKSERVER", "PAYLOADS", "APPENDER", "STORE_READS", "VERBS")
    for extension in product.add_extensions(tools, PYTHON, names, tree / SITE / "shoalfs"):
        elf.look_in(tools, extension, tree / "lib")
    elf.check(tools, tree)
    shutil.copytree(manual.files(), tree / "share", dirs_exist_ok=True)
    shutil.copy(ROOT / "LICENSE", tree / "share/licenses")
    own = [sha256(path) for path in sorted((tree / SITE / "shoalfs").rglob("*")) if path.is_file()]
    digest = hashlib.sha256(" ".join([sha256(base.with_suffix(".inputs")), *own]).encode()).hexdigest()
    (tree / "BUILD").write_text(f"{VERSION}-{digest[:12]}\n")
    _compile_python(tree, tree / SITE / "shoalfs")


def copy(tree: Path, place: Path, *, is_system: bool) -> None:
    """Copy the tree to ``place``, and add the commands.

    ``is_system``: it will be the directory `package` of HOME; otherwise it may be anywhere.
    """
    place.parent.mkdir(parents=True, exist_ok=True)
    run("cp", "-al", tree, place)
    (place / "bin").mkdir()
    for name, function in COMMANDS.items():
        script = f"import sys\nfrom shoalfs.__main__ import {function}\nsys.exit({function}())\n"
        (place / "bin" / name).write_text((_SYSTEM if is_system else _ANYWHERE) + script)
        (place / "bin" / name).chmod(0o755)
    record = place / SITE / product.DIST_INFO / "RECORD"  # `shoal install-mount-helper` finds the helpers there
    rows = record.read_text() + "".join(
        f"{HOME + '/package' if is_system else '../../..'}/bin/{n},,\n" for n in COMMANDS
    )
    record.unlink()
    record.write_text(rows)


def _base(tools: Toolchain) -> Path:
    """All but shoalfs."""
    runtime, wheels, built = inputs.runtime(tools.processor), inputs.wheels(tools.processor), libraries.all_of(tools)

    def make(tree: Path) -> None:
        standard = f"lib/python{PYTHON}"
        shutil.copytree(runtime / standard, tree / standard, ignore=shutil.ignore_patterns(*_UNUSED))
        shutil.copy(runtime / f"bin/python{PYTHON}", tree / "python")
        # With this file the interpreter ignores PYTHONPATH, PYTHONHOME and the user's packages.
        (tree / "python._pth").write_text(f"{standard}\n{standard}/lib-dynload\n{SITE}\n")
        shutil.copytree(wheels, tree / SITE, ignore=shutil.ignore_patterns("bin"))
        for one in built:
            _add_library(tools, one, tree)
        elf.look_in(tools, tree / "python", tree / "lib")
        _write_licenses(tree, runtime, _add_needed(tools, tree, runtime))
        _compile_python(tree, tree / standard)

    return kept(f"{tools.processor.name}/base", [runtime, wheels, *built, Path(__file__)], make)


def _add_library(tools: Toolchain, built: Path, tree: Path) -> None:
    shutil.copytree(built / "site-packages", tree / SITE, dirs_exist_ok=True, ignore=shutil.ignore_patterns("bin"))
    shutil.copytree(built / "licenses", tree / "share/licenses", dirs_exist_ok=True)
    for program in elf.programs(built):
        folder, _, rest = str(program.relative_to(built)).partition("/")
        target = tree / (SITE if folder == "site-packages" else "lib") / rest
        shutil.copy(program, target)
        tools.run(tools.program("strip"), "--strip-unneeded", target)
        elf.look_in(tools, target, tree / "lib")


def _add_needed(tools: Toolchain, tree: Path, runtime: Path) -> set[str]:
    """Copy the libraries of ``runtime`` that the tree needs. Returns their paths there."""
    waiting, added = list(elf.programs(tree)), set[str]()
    while waiting:
        for path in (f"lib/{name}" for name in elf.needed(tools, waiting.pop())):
            if (runtime / path).exists() and not (tree / path).exists():
                waiting.append(Path(shutil.copy(runtime / path, tree / path)))
                added.add(path)
    return added


def copy_conda_licenses(runtime: Path, used: set[str], place: Path) -> list[str]:
    """Copy the licences of the conda packages that own one of the ``used`` files. Returns a line for each."""
    lines = []
    for record in (json.loads(path.read_text()) for path in sorted((runtime / "conda-meta").glob("*.json"))):
        if not used.isdisjoint(record["files"]):
            name = f"{record['name']}-{record['version']}"
            if record["license"] != "blessing":  # SQLite is in the public domain
                shutil.copytree(Path(record["extracted_package_dir"], "info/licenses"), place / name)
            lines.append(f"{name}: {record['license']}")
    return lines


def _write_licenses(tree: Path, runtime: Path, used: set[str]) -> None:
    place = tree / "share/licenses"
    lines = [f"{path.name}: {libraries.LICENSES[path.name.rpartition('-')[0]]}" for path in place.iterdir()]
    lines += copy_conda_licenses(runtime, {*used, f"bin/python{PYTHON}"}, place)
    for described in (tree / SITE).glob("*.dist-info"):
        if (target := place / described.stem).exists():
            continue
        about = HeaderParser().parsestr((described / "METADATA").read_text())
        classes = [one.rpartition(":: ")[2] for one in about.get_all("Classifier", ()) if one.startswith("License")]
        lines.append(f"{described.stem}: {about['License-Expression'] or ', '.join(classes) or about['License']}")
        target.mkdir()
        for file in described.rglob("*"):
            if file.is_file() and (
                "licenses" in file.parts[-3:] or file.name.startswith(("LICEN", "COPYING", "NOTICE"))
            ):
                shutil.copy(file, target)
        if not any(target.iterdir()):
            shutil.copy(described / "METADATA", target)
    (place / "BUNDLED").write_text((FILES / "bundled.txt").read_text() + "\n".join(sorted(lines, key=str.lower)) + "\n")


def _compile_python(tree: Path, folder: Path) -> None:
    """Users cannot write there, and package managers change the times that Python would compare."""
    options = ("-q", "-f", f"-j{JOBS}", "--invalidation-mode=unchecked-hash", "-s", tree)
    run(inputs.conda_tools() / "bin/python", "-I", "-m", "compileall", *options, folder)
    for directory, _, _ in os.walk(folder):
        os.chmod(directory, 0o755)  # noqa: S103 - programs for all users
