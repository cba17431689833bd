"""One cluster for the programs that use files without a mount."""

import gc
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster import Cluster, require_fuse
from harness.s3.s3_process import S3Process, serving


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """A running cluster with a mount."""
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        yield cluster
        assert not cluster.dead(), "ended during the tests"
        gc.collect()  # a failed DataLoader blocks its collector for 5 s per worker, which would time fsck out
        cluster.fsck()
        cluster.down()


@pytest.fixture
def there(cluster: Cluster) -> Iterator[Path]:
    """A directory of the test's own, as the mount shows it."""
    directory = Path(tempfile.mkdtemp(prefix="test-", dir=cluster.point))
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def here(there: Path) -> str:
    """The same directory, as clients name it."""
    return f"/{there.name}"


@pytest.fixture(scope="session")
def s3(cluster: Cluster) -> Iterator[S3Process]:
    """A running S3 gateway."""
    directory = cluster.point / "buckets"
    directory.mkdir()
    with serving(cluster, directory) as process:
        yield process


@pytest.fixture
def bucket(s3: S3Process) -> Iterator[Path]:
    """A bucket of the test's own, as the mount shows it."""
    directory = s3.directory / f"test-{secrets.token_hex(4)}"
    directory.mkdir()
    yield directory
    shutil.rmtree(directory)
