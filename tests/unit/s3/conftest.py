"""A cluster in the process of the test, and a gateway that serves it."""

import pytest

from harness.in_process.vfs_world import world
from harness.s3.s3_gateway import gateway


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        yield running


@pytest.fixture
async def server(cluster):
    """With the buckets "data" and "other", which all users may write to."""
    async with gateway(cluster) as running:
        for bucket in ("/data", "/other"):
            await running.files.mkdir(bucket)
            await running.files.chmod(bucket, 0o777)
        yield running
