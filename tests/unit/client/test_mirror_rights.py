"""A copy is never more open than its source."""

import pytest

from harness.in_process.mirrored_sites import mirror, two_sites, watched
from shoalfs.base.errors import UserError
from shoalfs.client.client import AsyncClient
from shoalfs.mds import messages as m
from shoalfs.mds.leases import holds

pytestmark = pytest.mark.long


def at(end, path):
    return end._replace(address=end.address._replace(path=path))


async def chown(end, path, uid):
    await end.client.chown(path, uid, uid)


async def may_read(end, uid, path):
    try:
        await AsyncClient(end.client.shared, m.Credentials(uid, uid)).read(path)
    except PermissionError, FileNotFoundError:
        return False
    return True


async def test_former_owner_of_a_directory_reads_no_new_file(tmp_path, monkeypatch):
    monkeypatch.setattr(holds, "HOLD_S", 0)  # as after a kill
    async with two_sites(tmp_path) as (east, west):
        await east.client.mkdir("/top/d", 0o700)
        await chown(east, "/top/d", 1000)
        await mirror(east, west)
        await chown(east, "/top/d", 1001)
        await east.client.write("/top/d/secret", b"of the new owner")
        assert not await may_read(east, 1000, "/top/d/secret")
        seen = []

        async def look(method, request):
            seen.append(await may_read(west, 1000, "/top/d/secret"))

        with watched(look):
            await mirror(east, west)
        assert await may_read(west, 1001, "/top/d/secret")
        assert not any(seen)


@pytest.mark.in_ci("source")
@pytest.mark.parametrize("owned", ["above the copy", "source"])
async def test_owner_is_shut_out_by_a_directory_above_the_source(tmp_path, owned):
    async with two_sites(tmp_path) as (east, west):
        await east.client.mkdir("/closed", 0o700)
        await east.client.mkdir("/closed/runs", 0o700 if owned == "source" else 0o755)
        await east.client.write("/closed/runs/secret", b"x")
        await west.client.mkdir("/place", 0o755 if owned == "source" else 0o700)
        await (chown(east, "/closed/runs", 1000) if owned == "source" else chown(west, "/place", 1000))
        assert not await may_read(east, 1000, "/closed/runs/secret")
        with pytest.raises(UserError, match="shuts out users"):
            await mirror(at(east, "/closed/runs"), at(west, "/place/runs"))
        assert not await may_read(west, 1000, "/place/runs/secret")


async def test_root_that_is_opened_during_a_pass_stays_closed(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await east.client.mkdir("/closed", 0o700)
        await east.client.mkdir("/closed/runs", 0o700)
        await east.client.write("/closed/runs/secret", b"x")

        async def open_it(method, request):
            if method is m.TAKE_SNAPSHOT:
                await east.client.chmod("/closed/runs", 0o755)

        with watched(open_it), pytest.raises(UserError, match="shuts out users"):
            await mirror(at(east, "/closed/runs"), at(west, "/runs"))
        assert not await may_read(west, 1000, "/runs/secret")
