"""Passes of a mirror between two clusters in this process. tests/property/client has random ones."""

import errno
import os
import random
from collections import Counter
from functools import partial

import pytest
import trio

from harness.in_process.clients import administer
from harness.in_process.mirrored_sites import (
    Passes,
    differences,
    killed,
    mirror,
    state_of,
    take_over,
    tree_of,
    two_sites,
    watched,
)
from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.limits import MIB
from shoalfs.client.mirrors import passes
from shoalfs.client.mirrors.site import opened
from shoalfs.client.transfer.cluster import ClusterTree
from shoalfs.mds import messages as m
from shoalfs.mds.messages.mirrors import SET_MIRROR

pytestmark = pytest.mark.long

LARGE = random.Random(1).randbytes(2 * MIB)


async def assert_equal(one, other):
    assert not differences(await tree_of(one.client), await tree_of(other.client))


def is_staged(method, request):
    return method is SET_MIRROR and request.mirror.is_staged


async def test_pass_sends_only_new_bytes(tmp_path):
    async with two_sites(tmp_path) as (east, west), east.cluster.client() as mount:
        files = east.client
        await files.makedirs("/top/old/inner")
        for name, data in (("old/inner/large", LARGE), ("file", LARGE), ("small", b"small"), ("patched", LARGE)):
            await files.write(f"/top/{name}", data)
        _, log = await mount.make(b"log", (await files.stat("/top")).ino)
        await mount.vfs.files.write(log, 0, LARGE)
        assert (await mirror(east, west)).sent_bytes == 4 * len(LARGE) + 5
        for old, new in (("old", "new"), ("file", "new/inner/file"), ("small", "new/small")):
            await files.rename(f"/top/{old}", f"/top/{new}")
        await files.chmod("/top/new/inner/large", 0o600)
        await mount.vfs.files.write(log, len(LARGE), b"a line of a log that is still open")
        async with await files.open("/top/patched", os.O_WRONLY) as file:
            await file.write_at(MIB, b"patch")
        assert (await mirror(east, west)).sent_bytes == 34 + 5
        await assert_equal(east, west)


async def test_requests_of_a_pass_do_not_grow_with_the_tree(tmp_path):
    async def requests_after(count):
        await east.client.write_many([(f"/top/d{number % 4}/{count}-{number}", b"old") for number in range(count)])
        await mirror(east, west)
        await east.client.write_many([(f"/top/d{number % 4}/{count}-{number}", b"new") for number in range(8)])
        made = Counter()

        async def on_request(method, request):
            made[method.name] += len(getattr(request, "commands", getattr(request, "items", "1")))

        with watched(on_request):
            await mirror(east, west)
        assert not made["mds.readdir"]
        return made["mds.mutate"] + made["mds.lookup_many"]

    async with two_sites(tmp_path) as (east, west):
        for number in range(4):
            await east.client.mkdir(f"/top/d{number}")
        few = await requests_after(8)
        assert await requests_after(400) < 1.5 * few


async def test_killed_pass_does_not_send_again_what_has_arrived(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        for number in range(4):
            await east.client.write(f"/top/{number}", LARGE)
        begun = iter(range(4))

        def is_third_file(method, request):
            return method is m.MUTATE and request.commands[0].op == m.Op.TMPFILE and next(begun) == 2

        assert await killed(partial(mirror, east, west, Passes(jobs=1)), is_third_file)
        assert (await mirror(east, west)).sent_bytes == 2 * len(LARGE)
        await assert_equal(east, west)


async def test_only_caches_are_left_out_and_a_sealed_file_stays_so(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        for name, size_bytes in (("scratch", 0), ("scratch/cache", 8 * MIB)):
            await east.client.mkdir(f"/top/{name}")
            ino = (await east.client.stat(f"/top/{name}")).ino
            await administer(east.cluster, m.Op.SET_SCRATCH, m.SetScratch(ino, True, size_bytes))
            await east.client.write(f"/top/{name}/file", b"bytes")
        async with await east.client.open_unnamed("/top") as file:
            await file.write_at(0, b"image")
            await file.sync()
            await file.set_xattr(m.SEAL_XATTR.decode(), b"")
            await file.link("/top/sealed")
        await mirror(east, west)
        assert differences(await tree_of(east.client), await tree_of(west.client)).keys() == {b"scratch/cache/file"}
        for end in (east, west):
            assert (await state_of(end))[0].left_out == (b"scratch/cache",)
        await take_over(west)
        await west.client.write("/top/scratch/cache/other", b"")
        assert not (await mirror(west, east)).unsent
        assert [one.name for one in await east.client.scandir("/top/scratch/cache")] == ["file"]


@pytest.mark.parametrize("op", [m.Op.MKDIR, m.Op.COMMIT_EXTENTS, m.Op.LINK, m.Op.STEPS, m.Op.SETATTR])
async def test_takeover_fences_a_pass_under_way(tmp_path, op):
    async with two_sites(tmp_path) as (east, west):
        await east.client.write("/top/model", b"old")
        await mirror(east, west)
        whole, taken = await tree_of(west.client), trio.Lock()
        await east.client.write("/top/model", LARGE)

        async def on_request(method, request):
            if method is m.MUTATE and request.commands[0].op == op:
                async with taken:
                    await take_over(west)

        with watched(on_request), pytest.raises((OSError, PosixError), match="lost its copy"):
            await mirror(east, west)
        assert not differences(whole, await tree_of(west.client))
        await west.client.write("/top/model", b"of the second site")
        with pytest.raises(passes.TakenOver):
            await mirror(east, west)
        record, snapshots = await state_of(west)
        assert snapshots == {record.whole}


async def test_takeover_keeps_what_has_arrived_if_told_to(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await east.client.write("/top/model", b"first")
        assert await killed(partial(mirror, east, west), is_staged)
        with pytest.raises(UserError, match="no whole moment"):
            await take_over(west)
        _, (kept,) = await take_over(west, keeps=True)
        assert await west.client.read(b"/top/%b/model" % kept) == b"first"
        assert (await west.client.stat(b"/top/" + kept)).mode & 0o777 == 0o700
        assert not (await state_of(west))[1]


async def test_second_copier_changes_nothing_and_needed_snapshots_stay(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await mirror(east, west)
        async with opened(west.address, is_copy=True) as to, opened(east.address, is_copy=False) as of:
            await passes.run_pass(of, to, Passes().settings)
            before = await state_of(east), await state_of(west)
            with pytest.raises(PosixError, match="another copier"):
                await mirror(east, west)
            for site, (record, _) in zip((of, to), before, strict=True):
                with pytest.raises(PosixError, match="a mirror needs"):
                    await site.snapshots.remove(await site.snapshot(record.id, record.whole))
                with pytest.raises(PosixError, match="changed the mirror"):
                    await site.take(record.id, "late")
            assert (await state_of(east), await state_of(west)) == before


async def test_wrong_places_are_refused(tmp_path):
    def at(end, path):
        return end._replace(address=end.address._replace(path=path))

    async with two_sites(tmp_path) as (east, west):
        await east.client.write("/top/file", b"")
        await west.client.makedirs("/full/inner")
        await east.client.mkdir("/home", 0o700)
        await east.client.mkdir("/home/runs", 0o755)
        await mirror(east, west)
        for source, target, why in (
            (east, at(west, "/full"), "new or empty"),
            (east, at(east, "/beside"), "another cluster"),
            (west, east, "is the copy"),
            (at(east, "/beside"), west, "copy of another mirror"),
            (at(east, "/home/runs"), at(west, "/runs"), "shuts out users"),
        ):
            with pytest.raises(UserError, match=why):
                await mirror(source, target)
        await west.client.mkdir("/home", 0o700)
        await mirror(at(east, "/home/runs"), at(west, "/home/runs"))
        await mirror(at(east, "/home/runs"), at(west, "/runs"), Passes(opens=True))
        with pytest.raises(UserError, match="no such directory"):
            await passes.keep_current(at(east, "/typo").address, at(west, "/typo").address, Passes().settings)
        assert not await west.client.exists("/typo")


async def test_damaged_file_holds_up_passes_until_it_is_removed(tmp_path, monkeypatch):
    read = ClusterTree.read

    def failing(tree, entry, *range_):
        if entry.path == b"damaged":
            raise OSError(errno.EIO, "no copy is intact")
        return read(tree, entry, *range_)

    async def wait_for(condition):
        with trio.fail_after(60):
            while not condition([(await state_of(end))[0] for end in (east, west)]):
                await trio.sleep(0.05)

    monkeypatch.setattr(ClusterTree, "read", failing)
    monkeypatch.setattr(passes, "_RETRY_S_MAX", 0.05)
    async with two_sites(tmp_path) as (east, west), trio.open_nursery() as nursery:
        first = (await mirror(east, west)).record.moment_ns
        await east.client.write_many([("/top/damaged", LARGE), ("/top/sound", LARGE)])
        nursery.start_soon(passes.keep_current, east.address, west.address, Passes().settings)
        await wait_for(
            lambda both: all((one.failure, one.moment_ns) == ("damaged: no copy is intact", first) for one in both)
        )
        await east.client.unlink("/top/damaged")
        await wait_for(lambda both: all(one.moment_ns > first and not one.failure for one in both))
        nursery.cancel_scope.cancel()
