"""Publishing: its refusals, what it removes, and a failure before each of its changes."""

import errno
import os

import pytest

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.client.checkpoints import Checkpoints, staging_name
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


@pytest.mark.long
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


@pytest.mark.long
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


async def copy(client, paths, target):
    """As tools do that drop extended attributes."""
    for path in paths:
        await client.makedirs(os.path.dirname(f"{target}/{path}"))
        if path == "latest":
            await client.symlink(await client.readlink(path), f"{target}/{path}")
        else:
            await client.write(f"{target}/{path}", await client.read(path))
    return Checkpoints(client, target)


FILES = ("1/a", "1/sub/b", "1/.publish-manifest")


@pytest.mark.long
async def test_any_part_of_a_copied_run_is_complete_or_raises(tmp_path):
    async with world(tmp_path) as cluster, connected(cluster) as client:
        await stage(client, "1")
        await publish(client, "1")
        for bits in range(32):
            part = {path for bit, path in enumerate((*FILES, "latest", ".publish-lock")) if bits >> bit & 1}
            run = await copy(client, sorted(part), f"/copy-{bits}")
            if part >= set(FILES):
                assert await run.newest() == "1"
            elif part <= {"1/a", "1/sub/b"} or part == {".publish-lock"}:  # as in a run before its first checkpoint
                assert await run.newest() is None
            else:
                with refused(errno.ENODATA):
                    await run.newest()


@pytest.mark.long
@pytest.mark.parametrize(("path", "data"), [("a", b""), ("sub/b", b"\0"), (".publish-manifest", b"\x96\x01")])
async def test_damaged_copy_raises_and_displaces_no_older_one(tmp_path, path, data):
    async with world(tmp_path) as cluster, connected(cluster) as client:
        for name in "12":
            await stage(client, name)
            await publish(client, name)
            await copy(client, [one.replace("1", name) for one in FILES], "/copy")
        run = await copy(client, ["latest"], "/copy")
        await client.write(f"/copy/2/{path}", data)
        with refused(errno.ENODATA):
            await run.newest()
        await run.begin_save("3", keep=1)
        await client.remove_tree("/copy/2")
        assert await run.newest() == "1"
        await stage(client, "3")
        assert (await run.publish("/staged", "3", keep=1, expect_files=2, wait_s=0)).removed == ["1"]


async def test_publish_refuses_a_file_whose_chunks_no_target_confirms(tmp_path, monkeypatch):
    async def has_none(self, asked, **options):
        return ()

    async with world(tmp_path) as cluster, connected(cluster) as client, connected(cluster) as rank:
        await stage(rank, "1" * 100_000)
        monkeypatch.setattr("shoalfs.chunkserver.target.target.Target.sync", has_none)
        with refused(errno.EIO):
            await publish(client, "1")


@pytest.mark.long
async def test_only_checkpoint_renamed_or_lost_is_never_none(tmp_path):
    async with world(tmp_path) as cluster, connected(cluster) as client:
        run = Checkpoints(client, "/")
        await stage(client, "1")
        await publish(client, "1")
        await client.rename("/1", "/best")
        assert await run.newest() == "best"
        for path in ("/best/.publish-manifest", "/latest"):
            await client.unlink(path)
            with refused(errno.ENODATA):
                await run.newest()
        await run.publish("/best", "again", keep=1, expect_files=2, wait_s=0)
        assert await run.newest() == "again"


async def test_stored_marks_and_manifests_are_read(tmp_path):
    manifest_1 = b"\x96\x01\x08\xc4\x03new\xc4\x06staged\x81\xc4\x01a\x93\x01\x00\xce\xe8\xb7\xbe\x43\x90"
    async with world(tmp_path) as cluster, connected(cluster) as client:
        run = Checkpoints(client, "/")
        await stage(client, "a")
        await client.write("/staged/.publish-manifest", manifest_1)
        assert await run.newest() is None
        await copy(client, ["staged/a"], "/old")
        await client.set_xattr("/old", "user.shoal.published", b"7 old")
        assert await run.newest() == "old"
        await client.rename("/staged", "/new")
        assert await run.newest() == "new"


@pytest.mark.parametrize(("mode", "expected"), [(0o755, 0o644), (0o750, 0o640), (0o711, 0o600), (0o744, 0o600)])
async def test_manifest_names_no_file_to_users_who_cannot_list_it(tmp_path, mode, expected):
    async with world(tmp_path) as cluster, connected(cluster) as client:
        client.umask = 0o022
        await stage(client, "1")
        await client.chmod("/staged/sub", mode)
        await publish(client, "1")
        assert (await client.stat("/1/.publish-manifest")).mode & 0o777 == expected


async def test_restored_save_is_spared_until_it_is_published_again(tmp_path):
    async with world(tmp_path) as cluster, connected(cluster) as client:
        run, restored = Checkpoints(client, "/"), f"/{staging_name()}"
        await stage(client, "1")
        await client.set_xattr("/staged", "user.shoal.removed", b"1")
        await client.rename("/staged", restored)
        await run.begin_save("1", keep=1)
        await run.publish(restored, "1", keep=1, expect_files=2, wait_s=0)
        await stage(client, "2")
        assert (await publish(client, "2")).removed == ["1"]
