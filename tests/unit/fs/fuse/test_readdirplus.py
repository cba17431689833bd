"""What the kernel is told of the entries of a directory, how much of it fits, and how it is packed."""

import random
import struct

import msgspec
import pytest
import trio
from msgspec.structs import replace

from harness.in_process.metadata import Metadata
from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import TIME_NS_MAX, TIME_NS_MIN
from shoalfs.fs.fuse.readdirplus import DirectoryPages, Timeouts
from shoalfs.fs.native import loader
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.vfs.name_page import NamePage
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages import DirEntry, Listing, ReadDir, SetAttr
from unit.fs.meta.test_metadata_cache import leased

TIMEOUTS = Timeouts(1.5, 0.25)
ENTRY = struct.Struct("=QQQQII88sQQII")
INODE = Metadata().create(b"f", mode=0o640)
THREAD = 77
PLENTY = 1 << 20


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running:
        yield running


def pages_of(client, *, keeps_names=True):
    return DirectoryPages(client.vfs, lambda: keeps_names, TIMEOUTS)


async def names_of(pages, handle, size_bytes):
    """All parts of the listing; of each the names."""
    parts, cookie = [], 0
    while entries := (await pages.after(handle, cookie, size_bytes)).entries:
        parts.append([entry[0] for entry in entries])
        cookie = entries[-1][2]
    return parts


def by_name(part):
    return {
        name: (inode, keeps_name, keeps_attributes) for name, inode, _, keeps_name, keeps_attributes in part.entries
    }


async def filled(client, count=40):
    await leased(client)
    names = [b"n" * (1 + number % 9) + b"%03d" % number for number in range(count)]
    for name in names:
        await client.write_file(name, b"")
    await client.commits.commit_queue()
    return names


@pytest.mark.parametrize("page", [7, 1000])
async def test_every_name_is_told_once_in_parts_that_fit(cluster, monkeypatch, page):
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream.READDIR_ENTRIES_MAX", page)
    async with cluster.client() as one:
        names = await filled(one)
        pages = pages_of(one)
        for size in (176, 200, 1000, 4096, PLENTY):
            parts = await names_of(pages, one.vfs.opendir(ROOT, ROOT_INODE), size)
            assert sorted(name for part in parts for name in part) == sorted([b".", b"..", *names])
            assert parts[0][0] == b"."
            used = [sum(map(wire.entry_bytes, part)) for part in parts]
            assert max(used) <= size
            for index, part in enumerate(parts[:-1]):
                assert used[index] + wire.entry_bytes(parts[index + 1][0]) > size, part
        assert len(parts) == 1


async def test_too_little_room_for_anything_is_the_end(cluster):
    async with cluster.client() as one:
        await filled(one, 1)
        handle = one.vfs.opendir(ROOT, ROOT_INODE)
        for cookie in (0, 1, 2):
            assert (await pages_of(one).after(handle, cookie, 100)).entries == []


async def test_what_is_leased_may_be_kept_and_nothing_else(cluster):
    async with cluster.client() as one:
        (name,) = await filled(one, 1)
        handle = one.vfs.opendir(ROOT, ROOT_INODE)
        part = await pages_of(one).after(handle, 0, PLENTY, THREAD)
        assert by_name(part)[name][1:] == (True, True)
        assert by_name(part)[b"."][1:] == by_name(part)[b".."][1:] == (False, False)
        assert (part.entry_s, part.attr_s) == (1.5, 0.25)
        part = await pages_of(one, keeps_names=False).after(handle, 0, PLENTY, THREAD)
        assert (part.entry_s, part.attr_s) == (0.0, 0.25), "this kernel may cache no name"
        assert one.compiled.lookup(ROOT_INODE, name) == wire.attributes(by_name(part)[name][0]), "so others repeat it"
        ino = by_name(part)[name][0].ino
        one.cache.drop(inodes=[ino])
        part = await pages_of(one).after(handle, 2, PLENTY, THREAD)
        assert by_name(part)[name][1:] == (True, True), "asked for anew"
        shown = one.vfs.shown(ROOT_INODE, [DirEntry(3, name, replace(INODE, ino=999))])
        assert [each[3:] for each in shown] == [(False, False)], (
            "the name leads elsewhere, and of this inode nothing is known"
        )


async def test_dropped_names_and_inodes_are_listed_without_caching(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await filled(one, 2)
        await leased(two)
        handle = two.vfs.opendir(ROOT, ROOT_INODE)
        with trio.fail_after(5):  # until the other's write leases have ended
            while True:
                first = await pages_of(two).after(handle, 0, PLENTY, THREAD)
                if all(entry[4] for entry in first.entries[2:]):
                    break
                await trio.sleep(0.02)
        (a, inode, cookie, _, _), (b, *_) = first.entries[2:]
        await one.vfs.attributes.setattr(SetAttr(ROOT, inode.ino, mode=0o600))
        await one.vfs.unlink(ROOT, ROOT_INODE, b)
        # Of the page that came before the changes.
        later = by_name(await pages_of(two).after(handle, cookie, PLENTY, THREAD))
        assert later[b][1:] == (False, False)
        shown = two.vfs.shown(ROOT_INODE, [DirEntry(cookie, a, inode)])
        assert shown[0][3:] == (True, False)


async def test_bytes_that_are_not_committed_show_and_are_not_kept(cluster):
    async with cluster.client() as one:
        (name,) = await filled(one, 1)
        number, _ = await one.open(name, 2)
        await one.vfs.files.write(number, 0, b"12345")
        part = await pages_of(one).after(one.vfs.opendir(ROOT, ROOT_INODE), 0, PLENTY, THREAD)
        inode, keeps_name, keeps_attributes = by_name(part)[name]
        assert (inode.size_bytes, keeps_name, keeps_attributes) == (5, True, False)
        await one.close(number)


async def test_without_leases_nothing_may_be_kept(cluster):
    async with cluster.client() as one:
        (name,) = await filled(one, 1)
        handle = one.vfs.opendir(ROOT, ROOT_INODE)
        one.session.leased_until = 0.0
        part = await pages_of(one).after(handle, 0, PLENTY, THREAD)
        assert by_name(part)[name][1:] == (False, False)
        assert (part.entry_s, part.attr_s) == (0.0, 0.0)


async def test_a_damaged_inode_is_told_by_number_and_type(cluster):
    async with cluster.client() as one:
        await filled(one, 1)
        entries = [DirEntry(3, b"bad", replace(INODE, ino=77), damaged=True)]
        assert one.vfs.shown(ROOT_INODE, entries) == [(b"bad", entries[0].inode, 3, False, False)]


async def test_who_may_not_read_is_told(cluster):
    async with cluster.client() as one:
        await leased(one)
        directory = await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o700)
        other = replace(ROOT, uid=5, gid=5)
        with pytest.raises(PosixError):
            await pages_of(one).after(one.vfs.opendir(other, directory.ino), 0, PLENTY, THREAD)


# --- the native extension ---------------------------------------------------------------------------------------------


def unpacked(body):
    found = []
    while body:
        node, generation, entry_s, attr_s, entry_ns, attr_ns, attributes, ino, cookie, length, kind = ENTRY.unpack_from(
            body
        )
        name = body[ENTRY.size : ENTRY.size + length]
        assert (node, generation) == (ino, 0)
        assert not any(body[ENTRY.size + length : wire.entry_bytes(name)])
        found.append((name, attributes, cookie, entry_s + entry_ns / 1e9, attr_s + attr_ns / 1e9, kind))
        body = body[wire.entry_bytes(name) :]
    return found


@pytest.mark.parametrize("length", [1, 2, 7, 8, 9, 254, 255])
def test_an_entry_is_packed_as_the_structure_says(length):
    inode = replace(
        INODE,
        size_bytes=(1 << 62) + 1,
        used_bytes=513,
        atime_ns=-1,
        mtime_ns=-(1 << 62),
        ctime_ns=1_700_000_000_123_456_789,
        rdev=0xFFFFFFFF,
        uid=0xFFFFFFFE,
        nlink=3,
    )
    name = b"n" * length
    told = [(name, inode, (1 << 63) - 1, True, True), (name, INODE, 7, False, True), (name, INODE, 8, True, False)]
    assert unpacked(loader.shim.pack_entries(told, 1.5, 0.25)) == [
        (name, wire.attributes(inode), (1 << 63) - 1, 1.5, 0.25, 8),
        (name, wire.attributes(INODE), 7, 0.0, 0.25, 8),
        (name, wire.attributes(INODE), 8, 1.5, 0.0, 8),
    ]
    assert loader.shim.pack_entries([], 0.0, 0.0) == b""


@pytest.mark.parametrize("time_ns", [TIME_NS_MIN, -1, 0, (1 << 63) - 1, 1 << 63, TIME_NS_MAX + 999_999_999])
def test_every_time_that_can_be_stored_is_packed(time_ns):
    for field in ("atime_ns", "mtime_ns", "ctime_ns"):
        inode = replace(INODE, **{field: time_ns})
        assert unpacked(loader.shim.pack_entries([(b"n", inode, 1, True, True)], 1.0, 1.0))[0][1] == wire.attributes(
            inode
        )


@pytest.mark.parametrize(
    "wrong",
    [
        (b"n" * 256, INODE, 1, True, True),
        ("text", INODE, 1, True, True),
        (b"n", None, 1, True, True),
        (b"n", replace(INODE, size_bytes=1 << 64), 1, True, True),
        (b"n", replace(INODE, mtime_ns=1 << 64), 1, True, True),
        (b"n", replace(INODE, mtime_ns=-(1 << 63) - 1), 1, True, True),
        (b"n", replace(INODE, mtime_ns="then"), 1, True, True),
        (b"n", INODE, 1, True),
        [b"n", INODE, 1, True, True],
    ],
    ids=["long", "text", "nothing", "large", "late", "early", "words", "short", "list"],
)
def test_what_is_no_entry_is_refused(wrong):
    with pytest.raises((TypeError, ValueError, AttributeError, OverflowError)):
        loader.shim.pack_entries([(b"a", INODE, 1, True, True), wrong], 0.0, 0.0)


@pytest.mark.parametrize("timeout_s", [-0.1, 1e9, float("nan"), float("inf")])
def test_what_is_no_timeout_is_refused(timeout_s):
    for timeouts in ((timeout_s, 0.0), (0.0, timeout_s)):
        with pytest.raises(ValueError, match="seconds"):
            loader.shim.pack_entries([], *timeouts)


@pytest.mark.parametrize("plus_share", [0, 0.5])
async def test_readdir_fetches_no_attributes_and_mixes_with_readdirplus(cluster, monkeypatch, plus_share):
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream.READDIR_ENTRIES_MAX", 7)
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream.READDIR_NAMES_MAX", 11)
    async with cluster.client() as one, cluster.client() as two:
        files = dict.fromkeys(await filled(one), 8)
        await one.vfs.mkdir(ROOT, ROOT_INODE, b"directory", 0o755)
        await one.vfs.symlink(ROOT, ROOT_INODE, b"link", b"x")
        await leased(two)
        pages, handle, rng = pages_of(two), two.vfs.opendir(ROOT, ROOT_INODE), random.Random(1)
        found, cookie, before = [], 0, -1
        while cookie != before:
            before = cookie
            if rng.random() < plus_share:
                for name, inode, at, _, _ in (await pages.after(handle, cookie, 500)).entries:
                    found.append((name, inode.mode >> 12))
                    cookie = at
                continue
            reply = await pages.names_after(handle, cookie, 130)
            assert len(reply) <= 130
            while reply:
                _, cookie, length, kind = struct.unpack_from("=QQII", reply)
                found.append((reply[24 : 24 + length], kind))
                reply = reply[24 + length + -length % 8 :]
        assert sorted(found) == sorted([*files.items(), (b".", 4), (b"..", 4), (b"directory", 4), (b"link", 10)])
        assert plus_share or len(two.cache) <= 1 + 7, "the directory, and its first page"


def test_names_are_packed_as_the_kernel_reads_them():
    rng = random.Random(1)
    for _ in range(200):
        names = sorted((rng.getrandbits(63), rng.randbytes(rng.randint(1, 255)), rng.getrandbits(64)) for _ in range(5))
        kinds, size_bytes, expected = rng.randbytes(5), rng.randrange(1000), b""
        for (cookie, name, ino), kind in zip(names, kinds, strict=True):
            entry = struct.pack("=QQII", ino, cookie, len(name), kind) + name + bytes(-len(name) % 8)
            if len(expected + entry) > size_bytes:
                break
            expected += entry
        assert NamePage(Listing((), False, kinds=kinds), msgspec.msgpack.encode(names)).reply(0, size_bytes) == expected
    with pytest.raises(ValueError, match="a kind for each"):
        NamePage(Listing((), False), msgspec.msgpack.encode(names)).reply(0, 100)


async def test_alternating_readdir_and_readdirplus_fetch_each_page_once(cluster, monkeypatch):
    """As for `ls -l` on a kernel that caches no names."""
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream.READDIR_ENTRIES_MAX", 7)
    async with cluster.client() as writer, cluster.client() as one:
        await filled(writer)  # it lists the directory in the background, for its write lease
        await leased(one)
        pages, handle, metadata = pages_of(one), one.vfs.opendir(ROOT, ROOT_INODE), one.vfs.listings.metadata
        asked, readdir = [], metadata.read_in_session
        monkeypatch.setattr(
            metadata,
            "read_in_session",
            lambda how, what: (isinstance(what, ReadDir) and asked.append(what)) or readdir(how, what),
        )
        cookie = (await pages.after(handle, 0, 500)).entries[-1][2]
        while entries := (await pages.after(handle, cookie, 500)).entries:
            reply = await pages.names_after(handle, entries[-1][2], 100)
            cookie = struct.unpack_from("=QQ", reply)[1] if reply else entries[-1][2]
        assert len(asked) == len({request.cookie for request in asked}) > 2
        assert not any(request.names_only for request in asked)


async def test_rewinding_forgets_the_names_that_were_fetched(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream.READDIR_ENTRIES_MAX", 7)
    async with cluster.client() as one, cluster.client() as two:
        await filled(one)
        await leased(two)
        pages, handle = pages_of(two), two.vfs.opendir(ROOT, ROOT_INODE)
        for name in (b"first-new", b"second-new"):
            await one.vfs.mkdir(ROOT, ROOT_INODE, name, 0o755)
            await two.vfs.attributes.getattr(ROOT_INODE)
            two.vfs.listings.get(handle).rewind_names()
            cookie = (await pages.after(handle, 0, 500)).entries[-1][2]
            assert name in await pages.names_after(handle, cookie, 1 << 20)
