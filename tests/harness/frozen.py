"""What the tests of frozen data sets share."""

import os
import stat
import subprocess
from pathlib import Path

import pytest


def require_erofs() -> None:
    if os.geteuid() == 0 and "erofs" not in Path("/proc/filesystems").read_text():
        subprocess.run("modprobe erofs", shell=True, capture_output=True)
    if os.geteuid() or "erofs" not in Path("/proc/filesystems").read_text():
        pytest.skip("NOT TESTED: mounting a data set needs root, and EROFS in the kernel")


def tree_of(top) -> dict[bytes, tuple[int, bytes]]:
    """Mode and bytes of everything below a directory, without the write permissions that an image does not keep."""
    tree, top = {}, os.fsencode(top)
    for directory, directories, files in os.walk(top):
        for path in (os.path.join(directory, name) for name in directories + files):
            mode = os.lstat(path).st_mode
            if stat.S_ISLNK(mode):
                found = mode, os.readlink(path)
            else:
                found = mode & ~0o222, b"" if stat.S_ISDIR(mode) else Path(os.fsdecode(path)).read_bytes()
            tree[os.path.relpath(path, top)] = found
    return tree


def freeze(cluster, source: Path, tag: str = "v1") -> str:
    """A version of a test's directory on the mount, in a data set inside of it. Returns its NAME:TAG."""
    version = f"/{source.name}/set:{tag}"
    cluster.run("dataset", "create", version, source, "--state", cluster.state)
    return version
