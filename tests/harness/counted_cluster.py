"""For modules that count what the leader does: these fixtures replace those of `mount_fixtures.py`.

Each such module has a cluster of its own, in which no test's files are removed. So no background work is counted.
"""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster import Cluster, require_fuse
from harness.mount_fixtures import LOCAL
from harness.waits import sync, until_leased


@pytest.fixture(scope="module")
def session_cluster() -> Iterator[Cluster]:
    if LOCAL in os.environ:
        pytest.skip(f"{LOCAL} is set: this test is about shoalfs itself")
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        yield cluster
        cluster.fsck()
        cluster.down()


@pytest.fixture
def mnt(cluster: Cluster) -> Path:
    directory = Path(tempfile.mkdtemp(prefix="test-", dir=cluster.point))
    directory.chmod(0o755)
    sync(directory)
    until_leased(cluster.point)
    until_leased(directory)
    return directory
