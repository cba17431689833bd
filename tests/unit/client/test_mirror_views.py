"""A copier that runs for months."""

import pytest

from harness.in_process.mirrored_sites import Passes, differences, tree_of, two_sites
from shoalfs.mds.ops.history import snapshots
from shoalfs.mirrors import passes
from shoalfs.mirrors.site import opened


@pytest.mark.long
@pytest.mark.in_ci("100000")
@pytest.mark.parametrize("size_bytes", [10, 100_000])
async def test_copier_outlives_the_view_numbers(tmp_path, monkeypatch, size_bytes):
    """After months, a snapshot has the inode numbers of an earlier one."""
    monkeypatch.setattr(snapshots, "_TURNS", 4)
    async with two_sites(tmp_path) as (east, west):
        await passes.create_copy(east.address, west.address)
        async with opened(west.address, is_copy=True) as to, opened(east.address, is_copy=False) as of:
            for number in range(5):
                await east.client.write("/top/f", b"%d" % number * size_bytes)
                await east.client.mkdir(f"/top/d{number}")
                if number:
                    await east.client.write(f"/top/d{number - 1}/g", b"x")
                assert await passes.run_pass(of, to, Passes().settings)
                assert not differences(await tree_of(east.client), await tree_of(west.client)), number
