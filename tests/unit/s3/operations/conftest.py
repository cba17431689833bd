"""A cluster in the process of the test, and a gateway's operations on it."""

import pytest

from harness.s3_operations import gateway
from harness.vfs_world import world


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path) as running:
        yield running


@pytest.fixture
async def s3(cluster):
    async with gateway(cluster) as opened:
        yield opened
