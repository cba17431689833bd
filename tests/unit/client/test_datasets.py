"""Versions of data sets in a cluster in this process: what they share, what a failure leaves, and mirrors."""

import io
import mmap
import os
import random
import tarfile
import tempfile
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.base.limits import MIB
from shoalfs.datasets import catalog, mirror, sources, stamps
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.image import open_image
from shoalfs.datasets.manifest import BLOCK, FILE
from shoalfs.datasets.sealing import seal_copy
from shoalfs.datasets.sources import LiveTree
from shoalfs.datasets.walk import open_walk
from shoalfs.datasets.writer import open_writer
from shoalfs.host import mountinfo
from shoalfs.mds.messages import ACL_ACCESS, acl
from shoalfs.mds.messages.acl import Tag
from shoalfs.transfer.entries import Entry
from shoalfs.transfer.places import Access

SET = Reference.parse("set")
FILES = {b"d%d/%d" % (n % 3, n): random.Random(n).randbytes(100 * BLOCK) for n in range(30)}
SMALL = {b"a": b"one", b"b": b"two"}


@pytest.fixture
async def client(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, connected(cluster) as client:
        yield client


@pytest.fixture
async def site(tmp_path_factory):
    async with world(tmp_path_factory.mktemp("site"), chunkservers=1, replicas=1) as far, connected(far) as client:
        yield client


async def create(client, files, tag="v1"):
    async with open_writer(client, SET) as writer:
        for path, data in files.items():
            await writer.add(path, FILE, data)
        written = await writer.finish()
    await catalog.set_tag(client, written.version, tag, move=True)
    return written


async def freeze(client):
    async with open_writer(client, SET) as writer:
        await LiveTree(client, "/tree", writer, lambda count: None).add_all(0)
        return await writer.finish()


async def files_of(client, version):
    async with open_image(client, version) as image:
        await image.check_index()
        return {
            image.manifest.path(number): b"".join([piece async for piece in pieces])
            for number, pieces in await image.contents(image.manifest.numbers)
            if image.manifest.row(number).mode == FILE
        }


async def chunks_of(client, path):
    async with await client.open(path) as file:
        extents = await client.shared.files.find(file.ino).committed.extents(0, 1 << 40)
    return {(extent.chunk, extent.chunk_bytes) for extent in extents}


@pytest.mark.long
async def test_new_version_stores_what_differs_and_outlasts_its_base(client):
    first = await create(client, FILES)
    changed = FILES | {b"d0/3": b"changed", b"copy": FILES[b"d1/1"], b"empty": b""}
    second = await create(client, changed, "v2")
    added = await chunks_of(client, second.version.image_path) - await chunks_of(client, first.version.image_path)
    assert sum(size for _, size in added) <= 10 * BLOCK
    assert await catalog.remove(client, Reference.parse("set:v1"))
    assert await files_of(client, Reference.parse("set:v2")) == changed


@pytest.mark.long
async def test_base_of_mostly_removed_files_is_not_shared(client):
    files = {b"%d" % n: random.Random(n).randbytes(10 * BLOCK) for n in range(300)}
    await create(client, files)
    few = dict(list(files.items())[::10])
    assert (await create(client, few)).header.new_bytes == 0
    assert (await create(client, few | {b"x": b"x"})).header.new_bytes == 301 * BLOCK


@pytest.mark.long
@pytest.mark.parametrize("step", [3, 100], ids=["many gaps", "few gaps"])
async def test_image_has_no_bytes_of_removed_files(client, step):
    files = {b"%d" % n: (b"keep%d " if n % step else b"SECRET%d ") % n * 5_000 for n in range(120)}
    await create(client, files)
    kept = {path: data for path, data in files.items() if b"SECRET" not in data}
    images = []
    for version in kept, kept | {b"new": b"new"}:
        written = await create(client, version)
        assert b"SECRET" not in await client.read(written.version.image_path)
        assert await files_of(client, written.version) == version
        images.append(await chunks_of(client, written.version.image_path))
    assert sum(size for _, size in images[1] - images[0]) <= 20 * BLOCK, "the zeros are written once"


async def test_version_that_one_user_may_not_read_is_not_public(client):
    version = (await create(client, SMALL)).version
    entries = [(Tag.USER_OBJ, 7), (Tag.USER, 0, 1234), (Tag.GROUP_OBJ, 5), (Tag.MASK, 5), (Tag.OTHER, 5)]
    for path in version.image_path, version.directory:
        assert await catalog.is_public(client, version)
        await client.set_xattr(path, ACL_ACCESS.decode(), acl.encode(tuple(acl.AclEntry(*one) for one in entries)))
        assert not await catalog.is_public(client, version)
        await client.remove_xattr(path, ACL_ACCESS.decode())


async def test_tree_is_read_only_where_it_changed(client, monkeypatch):
    large = b"".join(FILES.values())[: 5 * MIB + 1]
    files = {b"large": large, b"twin": large, **SMALL}
    await client.mkdir("/tree")
    await client.write_many((b"/tree/" + path, data) for path, data in files.items())
    first = await freeze(client)
    assert first.header.new_bytes == 5 * MIB + 3 * BLOCK
    sources = await chunks_of(client, "/tree/large") | await chunks_of(client, "/tree/twin")
    assert sum(size for _, size in await chunks_of(client, first.version.image_path) - sources) < MIB
    before = await client.stat("/tree/a")
    await client.write("/tree/a", b"ONE")
    await client.utime("/tree/a", mtime_ns=before.mtime_ns)
    asked, read_many = [], client.read_many
    monkeypatch.setattr(client, "read_many", lambda paths: asked.extend(paths) or read_many(paths))
    assert await files_of(client, (await freeze(client)).version) == files | {b"a": b"ONE"}
    assert asked == [b"/tree/a"]


async def test_directory_that_cannot_be_listed_fails_with_its_own_error(client):
    for number in range(9):
        await client.makedirs(f"/tree/{number}")
    async with open_walk(client, b"/tree/", caches=False) as walk:
        for name, _ in (await walk.next_page())[1]:
            walk.add(name + b"/")
        await client.rmdir("/tree/2")
        assert [await walk.next_page() for _ in range(6)] == [(b"%d/" % number, []) for number in range(8, 2, -1)]
        with pytest.raises(FileNotFoundError, match="/tree/2"):
            await walk.next_page()


async def test_file_that_changes_meanwhile_fails_and_leaves_no_name(client, monkeypatch):
    await client.mkdir("/tree")
    await client.write("/tree/a", b"old")

    async def racing(paths, read_many=client.read_many):
        await client.write("/tree/a", b"new")
        return await read_many(paths)

    monkeypatch.setattr(client, "read_many", racing)
    with pytest.raises(OSError, match="changed while it was read"):
        await freeze(client)
    assert await client.scandir(SET.directory) == []


async def test_equal_content_is_one_version_with_several_tags(client):
    first, again = await create(client, SMALL), await create(client, dict(reversed(SMALL.items())), "same")
    assert (again.version, again.is_new) == (first.version, False)
    other = await create(client, {b"a": b""}, "v2")
    with pytest.raises(FileExistsError, match="--move"):
        await catalog.set_tag(client, other.version, "v1", move=False)
    assert [(one.tags, one.files) for one in await catalog.all_versions(client)] == [(("same", "v1"), 2), (("v2",), 1)]
    assert not await catalog.remove(client, Reference.parse("set:same"))
    assert await catalog.remove(client, Reference.parse(f"set@{first.version.digest[:8]}"))
    assert list(await catalog.tags(client, SET)) == ["v2"]


@pytest.mark.parametrize("size", [10, MIB])
@pytest.mark.parametrize("change", ["write", "truncate", "clone", "punch"])
async def test_leader_refuses_every_change_of_a_sealed_file(client, size, change):
    await client.write("/other", b"y" * size)
    with pytest.raises(OSError, match="O_TMPFILE"):
        await client.set_xattr("/other", "system.shoal.seal", b"")
    file = await client.open_unnamed("/")
    await file.write_at(0, b"x" * size)
    await file.sync()
    await file.set_xattr("system.shoal.seal", b"")
    await file.link("/sealed")
    with pytest.raises(PermissionError):
        await client.open("/sealed", os.O_WRONLY)
    with pytest.raises(Exception, match="sealed"):
        if change == "write":
            await file.write_at(0, b"y" * size)
            await file.sync()
        elif change == "truncate":
            await file.truncate(1)
        elif change == "clone":
            await file.copy_range(await client.open("/other"), 0, 0, size)
        else:
            await client.shared.ranges.allocate(file._number, 0, 5, 3)


@pytest.mark.long
async def test_forged_images_are_refused(client):
    version = (await create(client, SMALL)).version
    good = await client.read(version.image_path)
    cases = {None: "not sealed", 9: "its name", 1030: "index", BLOCK: "SHA-256", 3 * BLOCK: "digest", -1: "index"}
    for offset, why in cases.items():
        await client.unlink(version.image_path)
        forged = bytearray(good)
        forged[offset or 0] ^= offset is not None
        async with await client.open_unnamed("/") as file:
            await file.write_at(0, forged)
            await file.sync()
            if offset is not None:
                await file.set_xattr("system.shoal.seal", b"")
            await file.link(version.image_path)
        with pytest.raises(OSError, match=why):
            await files_of(client, version)


async def sent(client, site, advance=lambda count: None):
    return [one.sent_bytes async for one in mirror.mirror(client, site, SET, advance)]


@pytest.mark.long
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_mirror_resumes_and_moves_the_tag_last(client, site, monkeypatch, is_damaged):
    monkeypatch.setattr(mirror, "STEP_BYTES", MIB)
    tag, counts = Reference.parse("set:v1"), []
    await create(client, SMALL)
    assert await sent(client, site) == [6]
    await create(client, SMALL | FILES)

    def cut(count):
        counts.append(count)
        if len(counts) == 25:
            raise ConnectionError

    with pytest.raises(ConnectionError):
        await sent(client, site, cut)
    assert await files_of(site, tag) == SMALL
    if is_damaged:
        async with await site.open("/frozen/set/.partial", os.O_WRONLY) as partial:
            await partial.write_at(4 * MIB + 500 * BLOCK, b"damage")
    assert await sent(client, site) == [(25 if is_damaged else 9) * 100 * BLOCK]
    assert await files_of(site, tag) == SMALL | FILES
    assert await sent(client, site) == []
    await create(client, FILES | {b"d0/0": b"changed"})
    assert await sent(client, site) == [7]
    assert await catalog.tags(site, SET) == await catalog.tags(client, SET)
    assert not await site.exists("/frozen/set/.partial")


async def readers(client, version):
    """Which of the users 1000 to 1003 can read it. The second is in the first's group."""
    found = []
    for uid, gid in ((1000, 1000), (1001, 1000), (1002, 1002), (1003, 1003)):
        with suppress(PermissionError):
            await client.as_user(uid, gid).read(version.image_path, 0, 1)
            found.append(uid)
    return found


@pytest.mark.long
async def test_mirror_admits_the_users_of_its_source_also_after_changes_there(client, site):
    await client.makedirs(SET.directory)
    await client.chown(SET.directory, 1000, 1000)
    old = (await create(owner := client.as_user(1000, 1000), SMALL)).version
    await owner.chmod(old.image_path, 0o400)
    assert await sent(client, site) == [6]
    assert await readers(site, old) == [1000]
    new = (await create(owner, SMALL | {b"c": b"three"})).version  # the old one loses its tag
    assert await sent(client, site) == [5], "it shares what the owner's copy has"
    named = [(Tag.USER_OBJ, 4), (Tag.USER, 4, 1002), (Tag.GROUP_OBJ, 0), (Tag.MASK, 4), (Tag.OTHER, 0)]
    listed = acl.encode(tuple(acl.AclEntry(*one) for one in named))
    for change, expected in (
        (partial(owner.chmod, old.image_path, 0o440), [1000, 1001]),
        (partial(owner.set_xattr, old.image_path, ACL_ACCESS.decode(), listed), [1000, 1002]),
        (partial(owner.remove_xattr, old.image_path, ACL_ACCESS.decode()), [1000, 1001]),
        (partial(client.chown, old.image_path, 1003, 1002), [1002, 1003]),
        (partial(client.chmod, old.image_path, 0o444), [1000, 1001, 1002, 1003]),
    ):
        await change()
        assert await sent(client, site) == []
        assert await readers(site, old) == await readers(client, old) == expected
    await owner.chmod(SET.directory, 0o750)
    await sent(client, site)
    assert await readers(site, new) == await readers(client, new) == [1000, 1001]


async def test_mirror_by_an_ordinary_user_stays_closed_and_says_that_the_owner_is_shut_out(client, site):
    version = (await create(client, SMALL)).version
    await client.chown(version.image_path, 1000, 1000)
    await client.chmod(version.image_path, 0o440)
    await site.chmod("/", 0o777)
    (done,) = [one async for one in mirror.mirror(client, site.as_user(1003, 1003), SET, lambda count: None)]
    assert (done.lacks_owner, await readers(site, version)) == (True, [1003])


async def test_plain_copy_of_an_image_is_not_taken_for_a_version(client, site):
    path = (await create(client, SMALL)).version.image_path
    await site.makedirs(SET.directory)
    await site.write(path, await client.read(path))
    assert "not sealed" in (await catalog.versions(site, SET))[0].problem
    with pytest.raises(OSError, match="not sealed"):
        await anext(mirror.mirror(client, site, SET, lambda count: None))
    await create(site, {b"c": b"three"}, "v2")
    assert list(await catalog.tags(site, SET)) == ["v2"]


async def test_mirror_of_a_set_without_tags_is_an_error(client, site):
    await client.makedirs(SET.directory)
    with pytest.raises(FileNotFoundError, match="no tagged version"):
        await anext(mirror.mirror(client, site, SET, lambda count: None))


async def test_full_temporary_directory_is_named(client, monkeypatch):
    version = (await create(client, SMALL)).version
    monkeypatch.setattr(tempfile, "TemporaryFile", partial(open, "/dev/full", "wb"))
    with pytest.raises(OSError, match="set TMPDIR"):
        await files_of(client, version)
    with pytest.raises(OSError, match="set TMPDIR"):
        async with open_writer(client, SET, full=True) as writer:
            await writer.finish()


@pytest.mark.parametrize("offset", [9, 1030, BLOCK, 3 * BLOCK, -1])
async def test_damaged_copy_is_not_sealed_and_stays(client, offset):
    version = (await create(client, SMALL)).version
    copy = bytearray(await client.read(version.image_path))
    copy[offset] ^= 1
    await client.unlink(version.image_path)
    await client.write(version.image_path, copy)
    with pytest.raises(OSError, match="backup"):
        await seal_copy(client, version, lambda count: None)
    assert "not sealed" in (await catalog.versions(client, SET))[0].problem
    assert (await client.read(version.image_path), len(await client.scandir(SET.directory))) == (copy, 2)


@pytest.mark.long
async def test_base_from_another_cluster_hides_no_change(client, site, monkeypatch):
    async def other_id():
        return "ff-1"

    monkeypatch.setattr(site, "filesystem_id", other_id)
    for one, label in ((client, b"3"), (site, b"7")):
        await one.mkdir("/tree")
        await one.write("/tree/label", label)
        await one.utime("/tree/label", mtime_ns=0)
    assert sources._state(await client.stat("/tree/label")) == sources._state(await site.stat("/tree/label"))
    version = (await freeze(client)).version
    await site.makedirs(SET.directory)
    await site.write(version.image_path, await client.read(version.image_path))
    assert await seal_copy(site, version, lambda count: None)
    assert await files_of(site, (await freeze(site)).version) == {b"label": b"7"}


async def frozen_from(client, place):
    async with open_writer(client, SET) as writer:
        await sources.add(client, writer, str(place), Access(), lambda count: None)
        return await files_of(client, (await writer.finish()).version)


async def test_archive_with_equal_attributes_gives_its_bytes(client, tmp_path):
    for label in (b"3", b"7"):
        (member := tarfile.TarInfo("label")).size = 1
        with tarfile.open(tmp_path / "shard.tar", "w") as archive:
            archive.addfile(member, io.BytesIO(label))
        assert await frozen_from(client, tmp_path / "shard.tar") == {b"label": label}


@pytest.mark.parametrize("above", [None, "/dev/shm"])
async def test_store_into_a_local_file_is_in_the_next_version(client, above, monkeypatch):
    monkeypatch.setattr(stamps, "time", SimpleNamespace(time_ns=lambda: time.time_ns() + 10**9))
    with tempfile.TemporaryDirectory(dir=above) as top, tempfile.NamedTemporaryFile(dir=top) as file:
        file.truncate(1)
        with mmap.mmap(file.fileno(), 0) as array:
            for label in (b"3", b"7"):
                array[:] = label
                await trio.sleep(0.02)  # a tick of the kernel's clock
                assert list((await frozen_from(client, top)).values()) == [label]


@pytest.mark.parametrize(
    ("fstype", "ctime_ns", "is_proof"),
    [("xfs", 1, True), ("xfs", 1 << 62, False), ("overlay", 10**9, False), ("erofs", 1, False), ("fuse.s3", 1, False)],
)
def test_local_file_has_a_stamp_only_with_a_real_ctime(tmp_path, monkeypatch, fstype, ctime_ns, is_proof):
    monkeypatch.setattr(mountinfo, "mounts", lambda: [mountinfo.Mount("0:1", "/", "/", fstype, "disk")])
    monkeypatch.setattr(stamps, "write_back", lambda path, mount: None)
    assert bool(stamps.for_directory(str(tmp_path))(Entry(b"a", FILE, etag="1", changed_ns=ctime_ns))) == is_proof


async def test_user_without_the_home_learns_how_it_is_made(client):
    await client.chmod("/", 0o755)
    with pytest.raises(PermissionError, match="install -d -m 1777 MOUNT/frozen"):
        await create(client.as_user(1000, 1000), SMALL)
    await client.mkdir("/frozen")
    await client.chmod("/frozen", 0o1777)
    assert (await create(client.as_user(1000, 1000), SMALL)).is_new


async def test_archive_of_a_private_directory_is_a_private_version(client, tmp_path):
    (tmp_path / "top").mkdir(0o700)
    (tmp_path / "top/a").write_bytes(b"1")
    (tmp_path / "top/a").chmod(0o644)
    with tarfile.open(tmp_path / "shard.tar", "w") as archive:
        archive.add(tmp_path / "top", ".")
    await frozen_from(client, tmp_path / "shard.tar")
    assert [entry.status.mode & 0o777 for entry in await client.scandir(SET.directory)] == [0o400]


@pytest.mark.parametrize("source", ["local", "cluster"])
@pytest.mark.parametrize("name", [".", "a"])
async def test_acl_that_denies_one_user_makes_a_private_version(client, tmp_path, source, name):
    async def image_mode(permissions):
        entries = [(Tag.USER_OBJ, 7), (Tag.USER, permissions, 1234), (Tag.GROUP_OBJ, 5), (Tag.MASK, 5), (Tag.OTHER, 5)]
        value = acl.encode(tuple(acl.AclEntry(*one) for one in entries))
        if source == "local":
            os.setxattr(tmp_path / "top" / name, ACL_ACCESS, value)
        else:
            await client.set_xattr(f"/top/{name}", ACL_ACCESS.decode(), value)
        await frozen_from(client, tmp_path / "top" if source == "local" else "shoal:///top")
        (image,) = await client.scandir(SET.directory)
        await client.remove_tree(SET.directory)
        return image.status.mode & 0o777

    (tmp_path / "top").mkdir()
    (tmp_path / "top/a").write_bytes(b"1")
    await client.mkdir("/top")
    await client.write_many([("/top/a", b"1")])
    assert [await image_mode(5), await image_mode(0)] == [0o444, 0o400]
