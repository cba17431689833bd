"""Random calls by several users on the mount and on a local directory: the same results, and the same trees."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.posix import differential
from harness.routes import choice

route, session_cluster = choice.route, choice.session_cluster

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")


@pytest.fixture
def known() -> Iterator[Path]:
    """A directory of a filesystem with attributes and access control lists, which /tmp need not be."""
    with tempfile.TemporaryDirectory(prefix="shoal-known-", dir="/var/tmp") as directory:
        os.chmod(directory, 0o711)
        yield Path(directory)


@choice.divided("seed", [1, 2, 3])
def test_the_mount_does_what_a_local_filesystem_does(mnt: Path, known: Path, seed: int):
    mnt.chmod(0o711)
    differential.run(mnt, known, examples=7, steps=50, seed=None if os.environ.get("SHOAL_TEST_RANDOM") else seed)
