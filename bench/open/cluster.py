"""The cluster that is measured."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

PROGRAM: Final = (sys.executable, "-m", "shoalfs")


class Cluster:
    """``local``: a directory of the filesystem that its servers store on."""

    def __init__(self, root: Path) -> None:
        self.point, self.state, self.local = root / "mnt", root / "state", root / "local"

    def shoal(self, *arguments: object) -> str:
        command = [*PROGRAM, *map(str, arguments), "--state", self.state]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"bench: {done.stderr.strip()}")
        return done.stdout

    def remount(self) -> None:
        self.shoal("umount", self.point)
        self.shoal("up", self.point, "-d")


@contextmanager
def running(root: Path) -> Iterator[Cluster]:
    cluster = Cluster(root)
    cluster.local.mkdir()
    cluster.shoal("up", cluster.point, "--mkdir", "-d", "--nodes", 1, "--replicas", 1)
    try:
        yield cluster
    finally:
        cluster.shoal("down", "--purge", "--yes")
