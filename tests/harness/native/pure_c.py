"""Lets tests call C functions that need neither Python nor a library."""

import ctypes
import subprocess
from pathlib import Path

from shoalfs.transport.native.compile import LANGUAGE, MOUNT, ROOT


def compiled(directory: Path, *sources: str) -> ctypes.CDLL:
    library = directory / "pure.so"
    include = [f"-I{ROOT}", f"-I{ROOT / MOUNT.folder}"]
    subprocess.run(["gcc", *LANGUAGE, "-shared", "-fPIC", *include, *sources, "-o", library], cwd=ROOT, check=True)
    return ctypes.CDLL(str(library))
