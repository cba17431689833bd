"""Passes of a mirror between two clusters in this process. tests/property/client has random ones."""

import errno
import os
import random
from collections import Counter
from dataclasses import replace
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
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.client.client import rooted
from shoalfs.mds import messages as m
from shoalfs.mds.leases import holds
from shoalfs.mds.messages.grants import MarkRealm
from shoalfs.mds.messages.mirrors import SET_MIRROR
from shoalfs.mirrors import passes, switch
from shoalfs.mirrors.site import opened
from shoalfs.transfer.cluster import ClusterTree

pytestmark = pytest.mark.long

LARGE = random.Random(1).randbytes(2 * MIB)


async def assert_equal(one, other):
    assert not differences(await tree_of(one.client), await tree_of(other.client))


def is_staged(method, request):
    return method is SET_MIRROR and request.mirror.is_staged


async def set_quota(end, path, **limits):
    account = m.Account(m.AccountKind.DIRECTORY, (await end.client.stat(path)).ino)
    await administer(end.cluster, m.Op.SET_QUOTA, m.SetQuota(account, m.Limits(**limits)))


async def set_cache(end, path, size_bytes):
    ino = (await end.client.stat(path)).ino
    await administer(end.cluster, m.Op.SET_SCRATCH, m.SetScratch(ino, bool(size_bytes), size_bytes))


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
        assert await requests_after(120) < 1.5 * few


async def test_killed_pass_does_not_send_again_what_has_arrived(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        for number in range(3):  # one job takes two of these at a time
            await east.client.write(f"/top/{number}", LARGE)
        begun = iter(range(3))

        def is_third_file(method, request):
            return method is m.MUTATE and any(one.op == m.Op.TMPFILE and next(begun) == 2 for one in request.commands)

        assert await killed(partial(mirror, east, west, Passes(jobs=1)), is_third_file)
        assert (await mirror(east, west)).sent_bytes == len(LARGE)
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


@pytest.mark.in_ci("STEPS")
@pytest.mark.parametrize("op", ["MKDIR", "COMMIT_EXTENTS", "LINK", "STEPS", "SETATTR"])
async def test_takeover_fences_a_pass_under_way(tmp_path, op):
    async with two_sites(tmp_path) as (east, west):
        await east.client.write("/top/model", b"old")
        await mirror(east, west)
        whole, taken = await tree_of(west.client), trio.Lock()
        await east.client.write("/top/model", LARGE)

        async def on_request(method, request):
            if method is m.MUTATE and request.commands[0].op == m.Op[op]:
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


async def test_idle_copier_leases_nothing_and_keeps_out_a_second_and_its_snapshots_stay(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await mirror(east, west)
        async with opened(west.address, is_copy=True) as to, opened(east.address, is_copy=False) as of:
            await passes.run_pass(of, to, Passes().settings)
            for ino in (ROOT_INODE, of.root):  # with a lease, a cut link would stop the jobs at the source
                assert of.client.shared.metadata.known(ino) is None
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
            (west, at(east, "/third"), "mirror its source"),
            (at(west, "/"), at(east, "/third"), "mirror its source"),
            (at(east, "/typo"), at(west, "/full/inner"), "no such directory"),
            (at(east, "/beside"), west, "copy of another mirror"),
            (at(east, "/home/runs"), at(west, "/runs"), "shuts out users"),
        ):
            with pytest.raises(UserError, match=why):
                with trio.fail_after(60):
                    await passes.keep_current(source.address, target.address, Passes().settings)
        await west.client.mkdir("/home", 0o700)
        await mirror(at(east, "/home/runs"), at(west, "/home/runs"))
        await mirror(at(east, "/home/runs"), at(west, "/runs"), Passes(opens=True))
        with pytest.raises(UserError, match="no such directory"):
            await passes.keep_current(at(east, "/typo").address, at(west, "/typo").address, Passes().settings)
        assert not await west.client.exists("/typo")


async def test_takeover_and_going_back_need_no_room_in_quotas(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await set_quota(east, "/top", size_bytes=3 * MIB)
        await east.client.write_many([("/top/old", LARGE), ("/top/small", b"small")])
        await mirror(east, west)
        whole = await tree_of(west.client)
        await east.client.unlink("/top/old")
        await east.client.write_many([("/top/new", LARGE), *((f"/top/{name}", b"") for name in ("small", *"abcd"))])
        await set_quota(east, "/top", size_bytes=2 * MIB + 5, files=6)
        assert await killed(partial(mirror, east, west), is_staged)
        await set_quota(west, "/top", files=1)
        await take_over(west)
        assert not differences(whole, await tree_of(west.client))
        await mirror(west, east)
        await assert_equal(east, west)


async def test_only_a_quota_on_the_whole_copy_holds_up_a_pass_and_counts_its_result(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await east.client.mkdir("/top/job")
        await mirror(east, west)
        await set_quota(west, "/top", size_bytes=3 * MIB)
        await set_quota(west, "/top/job", files=0)
        await administer(west.cluster, m.Op.SET_QUOTA, m.SetQuota(m.Account(m.AccountKind.USER, 7), m.Limits(1, 0)))
        for name, data in (("large", LARGE), ("small", b"small")):
            await east.client.write(f"/top/job/{name}", data)
            await east.client.chown(f"/top/job/{name}", 7, 7)
        await mirror(east, west)
        await east.client.rename("/top/job/large", "/top/job/renamed")
        await mirror(east, west)
        await east.client.write("/top/second", LARGE)
        with pytest.raises(PosixError, match=r"needs 1.* more than the quota"):
            await mirror(east, west)
        await east.client.unlink("/top/job/renamed")
        await mirror(east, west)
        await assert_equal(east, west)


async def test_going_back_from_a_partly_emptied_copy_needs_consent(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await east.client.write_many([("/top/model", bytes(100)), *((f"/top/{name}", b"x") for name in "abcd")])
        await mirror(east, west)
        await take_over(west)
        for names in (["model"], "abc"):  # most bytes, or most files
            for name in names:
                await west.client.rename(f"/top/{name}", f"/{name}")
            with pytest.raises(UserError, match="has lost more than half"):
                await mirror(west, east)
            await west.client.write("/top/model", bytes(100))
        await east.client.write("/top/still-writable", b"")
        await mirror(west, east, Passes(deletes=True))
        await assert_equal(east, west)


async def test_cache_is_no_scratch_directory_because_its_size_was_not_told(tmp_path):
    async def fail(method, request):
        if method is m.GET_USAGE and request.account.kind is m.AccountKind.DIRECTORY:
            raise PosixError(errno.EIO)

    async with two_sites(tmp_path) as (east, west):
        await east.client.mkdir("/top/cache")
        await set_cache(east, "/top/cache", MIB)
        with watched(fail), pytest.raises(PosixError):
            await mirror(east, west)
        await mirror(east, west)
        assert (await west.client.shared.vfs.attributes.getattr((await west.client.stat("/top/cache")).ino)).in_cache


@pytest.mark.in_ci("True")
@pytest.mark.parametrize("is_repeated_without_keep", [False, True])
async def test_takeover_with_keep_stops_going_back(tmp_path, is_repeated_without_keep):
    async with two_sites(tmp_path) as (east, west):
        await east.client.write("/top/model", b"old")
        await mirror(east, west)
        await take_over(west)
        await east.client.write("/top/model", b"the work of weeks")
        assert await killed(partial(mirror, west, east), is_staged)
        if is_repeated_without_keep:
            assert await killed(partial(take_over, east, keeps=True), lambda method, _: method is m.COMPARE_SNAPSHOTS)
        _, kept = await take_over(east, keeps=not is_repeated_without_keep)
        assert {one.raw_name for one in await east.client.scandir("/top")} == {b"model", *kept}
        assert await east.client.read("/top/model") == (b"old" if is_repeated_without_keep else b"the work of weeks")
        unsent = min(one for one in (await state_of(east))[1] if one.startswith("unsent-"))
        assert await east.client.read(f"/top/.snapshots/{unsent}/model") == b"the work of weeks"
        await mirror(east, west)
        await assert_equal(east, west)


@pytest.mark.release
async def test_cache_that_becomes_ordinary_has_the_files_of_its_source(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        for path in ("/top/first", "/top/second"):
            await east.client.mkdir(path)
            await set_cache(east, path, MIB)
            await east.client.write(f"{path}/file", b"cached")
        await mirror(east, west)
        await set_cache(east, "/top/first", 0)
        await east.client.write("/top/first/large", LARGE)
        await mirror(east, west)
        await take_over(west)
        await set_cache(west, "/top/second", 0)
        await mirror(west, east)
        await assert_equal(east, west)
        for name in ("file", "large"):
            await west.client.unlink(f"/top/first/{name}")
        await set_cache(west, "/top/first", MIB)
        assert (await mirror(west, east)).record.left_out == (b"first",)
        await assert_equal(east, west)


@pytest.mark.release
async def test_larger_pass_replaces_a_checkpoint_at_one_instant(tmp_path, monkeypatch):
    names, versions = [f"/top/last/{name}" for name in ("model", "optimizer", "done")], []

    async def save(paths, data):
        for path in paths:
            await east.client.write(path, data)

    async def load(method, request):
        if method is m.MUTATE:
            versions.append({await west.client.read(name) for name in names})

    monkeypatch.setattr(switch, "_AT_ONCE", 4)
    monkeypatch.setattr(holds, "HOLD_S", 0)  # as after a kill
    async with two_sites(tmp_path) as (east, west):
        await east.client.mkdir("/top/last")
        await save(names, b"1")
        await mirror(east, west)
        await save([*(f"/top/sample-{number}" for number in range(3)), *names], b"2")
        with watched(load):
            await mirror(east, west)
        assert {frozenset(one) for one in versions} == {frozenset([b"1"]), frozenset([b"2"])}


@pytest.mark.release
async def test_file_with_a_path_beyond_path_max_arrives(tmp_path):
    async def deepest(end, *, makes=False):
        client = rooted(end.client, (await end.client.stat("/top")).ino)
        for _ in range(20):
            if makes:
                await client.mkdir("d" * 250)
            client = rooted(client, (await client.stat("d" * 250)).ino)
        return client

    async with two_sites(tmp_path) as (east, west):
        await (await deepest(east, makes=True)).write("/small", b"deep")
        await mirror(east, west)
        assert await (await deepest(west)).read("/small") == b"deep"


async def test_third_site_gets_no_moment_while_its_source_is_a_copy(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        third = west._replace(address=west.address._replace(path="/third"))
        for target in (west, third):
            await mirror(east, target)
        await take_over(west)
        assert await killed(partial(mirror, west, east), is_staged)
        with pytest.raises(PosixError, match="copy of another mirror"):
            await mirror(east, third)
        await take_over(east)
        await mirror(east, third)


@pytest.mark.release
async def test_renamed_source_goes_on_under_its_new_path(tmp_path):
    async with two_sites(tmp_path) as (east, west):
        await east.client.write("/top/model", LARGE)
        await mirror(east, west)
        await east.client.rename("/top", "/new")
        with trio.CancelScope() as scope:
            seen = Passes()
            settings = replace(seen.settings, on_warning=lambda _: scope.cancel())
            await passes.keep_current(east.address, west.address, settings)
        assert "east:/top: no such directory: if it was renamed" in (await state_of(west))[0].failure
        await east.client.mkdir("/top")
        with pytest.raises(UserError, match="copy of another mirror"):
            await mirror(east, west)
        east = east._replace(address=east.address._replace(path="/new"))
        assert not (await mirror(east, west)).sent_bytes
        assert (await state_of(east))[0].path == (await state_of(west))[0].peer_path == b"/new"
        assert await west.client.read("/top/model") == LARGE


async def held_up_until(east, west, failure, remedy):
    """Passes fail, say so at both sites, and go on after the remedy."""

    async def wait_for(condition):
        with trio.fail_after(60):
            while not all(condition(found[0]) for found in [await state_of(end) for end in (east, west)]):
                await trio.sleep(0.05)

    first = (await state_of(west))[0].moment_ns
    async with trio.open_nursery() as nursery:
        nursery.start_soon(passes.keep_current, east.address, west.address, Passes().settings)
        await wait_for(lambda one: failure in one.failure and one.moment_ns == first)
        await remedy()
        await wait_for(lambda one: one.moment_ns > first and not one.failure)
        nursery.cancel_scope.cancel()
    await assert_equal(east, west)


@pytest.mark.in_ci("odd")
@pytest.mark.parametrize("name", [b"damaged", b"%b/%b/\xffdamaged" % (b"d" * 250, b"d" * 250)], ids=["plain", "odd"])
async def test_damaged_file_holds_up_passes_until_it_is_removed(tmp_path, monkeypatch, name):
    read = ClusterTree.read

    def failing(tree, entry, *range_):
        if entry.path == name:
            raise OSError(errno.EIO, "no copy is intact")
        return read(tree, entry, *range_)

    monkeypatch.setattr(ClusterTree, "read", failing)
    monkeypatch.setattr(passes, "_RETRY_S_MAX", 0.05)
    async with two_sites(tmp_path) as (east, west):
        await mirror(east, west)
        await east.client.makedirs(os.path.dirname(path := b"/top/" + name))
        await east.client.write_many([(path, LARGE), ("/top/sound", LARGE)])
        await held_up_until(east, west, "damaged: no copy is intact", partial(east.client.unlink, path))


@pytest.mark.release
async def test_name_across_a_grant_holds_up_passes_until_it_is_back(tmp_path, monkeypatch):
    monkeypatch.setattr(passes, "_RETRY_S_MAX", 0.05)
    async with two_sites(tmp_path) as (east, west):
        files = east.client
        await files.makedirs("/top/job/run")
        await files.write("/top/job/run/model", b"model")
        await mirror(east, west)
        await set_quota(west, "/top/job", files=100)
        await files.link("/top/job/run/model", "/top/link")
        await mirror(east, west)
        await assert_equal(east, west)
        await files.unlink("/top/link")
        await mirror(east, west)
        await administer(west.cluster, m.Op.MARK_REALM, MarkRealm((await west.client.stat("/top/job")).ino))
        await files.rename("/top/job/run", "/top/run")
        await held_up_until(east, west, "run: a name cannot", partial(files.rename, "/top/run", "/top/job/run"))
