"""The client's wheels: shoalfs without the mount, with the libraries that its extensions need."""

import base64
import hashlib
import re
import shutil
import zipfile
from pathlib import Path
from typing import Final

from release import elf, inputs, libraries, product, tree
from release.inputs import GLIBC
from release.steps import VERSION, WORK, emptied
from release.toolchain import Toolchain

_EXTENSIONS: Final = ("READ_ENGINE", "CHUNKSERVER", "PAYLOADS", "APPENDER", "STORE_READS")
# A process has one library of each name, and the user's Python may have brought another release of these.
_RENAMED: Final = ("libssl.so.3", "libcrypto.so.3", "libxxhash.so.0")


def build(tools: Toolchain, python: str, dist: Path) -> Path:
    stage = emptied(WORK / "stage")
    shutil.copytree(product.python_files(), stage, dirs_exist_ok=True)
    product.add_extensions(tools, python, _EXTENSIONS, stage / "shoalfs")
    _bundle(tools, stage)
    elf.check(tools, stage)
    abi = f"cp{python.replace('.', '')}"
    tag = f"{abi}-{abi}-manylinux_{GLIBC[0]}_{GLIBC[1]}_{tools.processor.name}"
    described = stage / product.DIST_INFO
    _replace(described / "WHEEL", r"Root-Is-Purelib: .*\nTag: .*", f"Root-Is-Purelib: false\nTag: {tag}")
    _replace(described / "METADATA", r"Requires-Dist: pyfuse3.*\n", "")  # it has no wheels
    return _pack(stage, dist / f"shoalfs-{VERSION}-{tag}.whl")


def _bundle(tools: Toolchain, stage: Path) -> None:
    place, licenses = emptied(stage / "shoalfs/libraries"), stage / product.DIST_INFO / "licenses"
    runtime, xxhash, isal = inputs.runtime(tools.processor), libraries.xxhash(tools), libraries.isal(tools)
    names = {name: name.replace(".so", "-shoalfs.so") for name in _RENAMED}
    for name, new in names.items():
        shutil.copy((xxhash if "xxhash" in name else runtime) / "lib" / name, place / new)
        tools.run("patchelf", "--set-soname", new, place / new)
    shutil.copy(isal / "lib/libisal.so.2", place)  # base/erasure.py loads it by its path
    replaced = [word for pair in names.items() for word in ("--replace-needed", *pair)]
    for program in elf.programs(stage):
        tools.run("patchelf", *replaced, program)
        elf.look_in(tools, program, place)
    tree.copy_conda_licenses(runtime, {"lib/libssl.so.3"}, licenses)
    for built in (xxhash, isal):
        shutil.copytree(built / "licenses", licenses, dirs_exist_ok=True)


def _replace(file: Path, pattern: str, new: str) -> None:
    text, count = re.subn(pattern, new, file.read_text())
    assert count == 1, f"{file}: {pattern}"
    file.write_text(text)


def _pack(stage: Path, target: Path) -> Path:
    record, rows = f"{product.DIST_INFO}/RECORD", []
    (stage / record).unlink()
    with zipfile.ZipFile(target, "w") as wheel:

        def add(name: str, content: bytes) -> None:
            entry = zipfile.ZipInfo(name)
            entry.external_attr = 0o100644 << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)

        for file in sorted(path for path in stage.rglob("*") if path.is_file()):
            name, content = str(file.relative_to(stage)), file.read_bytes()
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
            add(name, content)
            rows.append(f"{name},sha256={digest},{len(content)}\n")
        add(record, "".join([*rows, f"{record},,\n"]).encode())
    return target
