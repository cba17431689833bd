"""A gateway's operations, without HTTP."""

import pytest

from harness.s3.s3_operations import gateway


@pytest.fixture
async def s3(cluster):
    async with gateway(cluster) as opened:
        yield opened


@pytest.fixture(params=[True, False], ids=["whole", "draft"])
def is_whole(request, monkeypatch):
    """Small objects are stored with one command, or as large ones are."""
    if not request.param:
        monkeypatch.setattr("shoalfs.s3.operations.writes._WHOLE_BYTES_MAX", -1)
    return request.param
