"""Publishing: its refusals, what it removes, and a failure before each of its changes."""

import errno
import os

import pytest

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.client.checkpoints import Checkpoints
from shoalfs.client.client import AsyncClient


async def stage(client, name):
    await client.makedirs("/staged/sub")
    for path in ("a", "sub/b"):
        await client.write(f"/staged/{path}", name.encode())


async def publish(client, name, expect_files=None):
    return await Checkpoints(client, "/").publish("/staged", name, keep=1, expect_files=expect_files, wait_s=0)


async def names(client):
    return {entry.name for entry in await client.scandir("/")} - {".publish-lock"}


def refused(number):
    return pytest.raises(OSError, check=lambda error: error.errno == number)


async def test_publish_refuses_what_is_not_whole_and_removes_only_its_own(tmp_path):
    async with world(tmp_path) as cluster, connected(cluster) as client, connected(cluster) as rank:
        await client.mkdir("/logs")
        await stage(rank, "9")
        async with await rank.open("/staged/sub/b", os.O_WRONLY):
            with refused(errno.EBUSY):
                await publish(client, "9")
        with refused(errno.ENODATA):
            await publish(client, "9", expect_files=3)
        with refused(errno.EEXIST):
            await publish(client, "logs")
        assert await Checkpoints(client, "/").newest() is None
        assert await publish(client, "9") == (2, 2, [])
        await client.rename("/9", "/best")
        for name, removed in (("8", []), ("7", ["8"])):
            await stage(rank, name)
            assert (await publish(client, name)).removed == removed
        assert await names(client) == {"logs", "best", "7", "latest"}


async def test_publish_that_fails_at_any_step_leaves_whole_checkpoints_and_can_be_repeated(tmp_path):
    class Dying(AsyncClient):
        changes_left = 0

        def __getattribute__(self, name):
            if name in ("set_xattr", "rename", "symlink", "unlink", "rmdir"):
                self.changes_left -= 1
                if self.changes_left < 0:
                    raise InterruptedError
            return super().__getattribute__(name)

    async with world(tmp_path) as cluster, connected(cluster) as client:
        dying = Dying(client.shared, client.user)
        await stage(client, "first")
        await publish(client, "first")
        for step in range(30):
            await stage(client, str(step))
            dying.changes_left = step
            try:
                await publish(dying, str(step))
                break
            except InterruptedError:
                for name in (name for name in await names(client) if not name.startswith(".")):
                    assert await client.read(f"/{name}/a") == await client.read(f"/{name}/sub/b")
            await publish(client, str(step))
            assert await names(client) == {str(step), "latest"}
            assert await client.read("/latest/a") == b"%d" % step
        assert 8 < step < 29
