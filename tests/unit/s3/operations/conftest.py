"""A cluster in the process of the test, and a gateway's operations on it."""

import pytest

from harness.in_process.vfs_world import world
from harness.s3.s3_operations import gateway


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path) as running:
        yield running


@pytest.fixture
async def s3(cluster):
    async with gateway(cluster) as opened:
        yield opened
