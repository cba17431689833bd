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
    monkeypatch.setattr("shoalfs.fs.vfs.whole_files.WholeFiles.can_put", request.param)
    return request.param
