"""A gateway's operations, without HTTP."""

import pytest

from harness.s3.s3_operations import gateway


@pytest.fixture
async def s3(cluster):
    async with gateway(cluster) as opened:
        yield opened
