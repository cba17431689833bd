"""A disk that promises more room than it has: syncs fail there once it runs out, and succeed when it has room again.

An ext4 without a journal, on an image that lies in a small filesystem in memory. So the failure is the kernel's own,
and what it forgets is what it forgets of a disk that breaks.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.machine.hosts import run
from harness.machine.loops import mount_image, why_no_loops
from harness.waits import wait_until

_MIB = 1 << 20


class ThinDisk:
    """``root`` is where it is mounted."""

    def __init__(self, top: Path, has_mib: int, promises_mib: int) -> None:
        self._below = top / "below"
        self._image = self._below / "image"
        self._filler = self._below / "filler"
        self.root = top / "disk"
        self._below.mkdir()
        self.root.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={has_mib}m", "tmpfs", self._below)
        with open(self._image, "wb") as file:
            file.truncate(promises_mib * _MIB)
        run("mkfs.ext4", "-q", "-O", "^has_journal", "-E", "lazy_itable_init=0", "-m", "0", self._image)
        self.mount()

    def mount(self) -> None:
        mount_image(self._image, self.root)

    def unmount(self) -> None:
        """Everything that the kernel remembers of its files is forgotten."""
        run("umount", self.root)
        # A mount namespace that somebody has just made keeps the filesystem alive, and it would be mounted twice.
        wait_until(lambda: not run("losetup", "--associated", self._image).stdout, "its device is given back")

    def run_out(self) -> None:
        """From now on nothing can be written where nothing was written before."""
        with open(self._filler, "wb", buffering=0) as file:
            for size_bytes in (_MIB, 4096):
                with contextlib.suppress(OSError):
                    while True:
                        file.write(bytes(size_bytes))

    def have_room(self) -> None:
        self._filler.unlink(missing_ok=True)

    def close(self) -> None:
        for path in (self.root, self._below):
            if os.path.ismount(path) and run("umount", path, check=False).returncode != 0:
                run("umount", "-l", path)


def require_thin_disk() -> None:
    """Skip where the machine cannot have one. In CI that fails."""
    why = why_no_loops() if os.geteuid() == 0 else "root is needed to mount"
    if not why and shutil.which("mkfs.ext4") is None:
        why = "mkfs.ext4: not installed"
    if why:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"NOT RUN: a disk that runs out: {why}")


@contextlib.contextmanager
def thin_disk(has_mib: int = 64, promises_mib: int = 256) -> Iterator[ThinDisk]:
    top = Path(tempfile.mkdtemp(prefix="thin-disk-", dir="/var/tmp"))
    disk = None
    try:
        disk = ThinDisk(top, has_mib, promises_mib)
        yield disk
    finally:
        if disk is not None:
            disk.close()
        shutil.rmtree(top)
