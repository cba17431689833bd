"""The Python client over real services in this process."""

import errno
import os
import random
import re
import stat

import pytest
import trio

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from shoalfs.base.errors import PeerUnreachable, PosixError, SessionGone
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import GETATTR, EndSession, GetAttr, Op

LARGE = random.Random(1).randbytes(9_000_000)


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path) as running:
        yield running


@pytest.fixture
async def client(cluster):
    async with connected(cluster) as client:
        yield client


async def test_what_is_written_is_read_by_another_client(cluster, client):
    async with connected(cluster) as other:
        for name, data in (("empty", b""), ("small", b"small"), ("one chunk", LARGE[:100_000]), ("large", LARGE)):
            await client.write(f"/{name}", data)
            assert await other.read(f"/{name}") == data
            assert (await other.stat(name)).size_bytes == len(data)


async def test_buffer_is_filled_also_where_the_engine_cannot_read(cluster, client):
    async with connected(cluster) as other:
        for name, data in (("small", b"small"), ("large", LARGE)):
            await client.write(name, data)
            async with await other.open(name) as file:
                buffer = bytearray(len(LARGE))
                assert buffer[: await file.read_into(2, buffer)] == data[2:]


async def test_a_write_is_seen_before_the_file_is_closed(cluster, client):
    async with connected(cluster) as other, await client.open("/f", os.O_RDWR | os.O_CREAT) as file:
        await file.write_at(5, b"hello")
        assert await other.read("/f") == bytes(5) + b"hello"
        assert (await other.stat("/f")).size_bytes == 10
        (found,) = await other.stat_many(["/f"])
        assert found.size_bytes == 10
        assert await other.read_many(["/f"]) == [bytes(5) + b"hello"]


async def test_paths_follow_symlinks_and_dots_as_a_kernel_does(client):
    await client.makedirs("/a/b/c")
    await client.write("/a/b/f", b"1")
    await client.symlink("b/f", "/a/relative")
    await client.symlink("/a/b", "/absolute")
    await client.symlink("loop", "/loop")
    for path in ("/a/b/f", "a//b/./f", "/a/b/c/../f", "/a/relative", "/absolute/f", "/absolute/c/../f", "/../../a/b/f"):
        assert await client.read(path) == b"1", path
    assert (await client.stat("/absolute", follow_symlinks=False)).is_symlink
    assert await client.readlink("/absolute") == b"/a/b"
    for path, code in (
        ("/loop", errno.ELOOP),
        ("/no/f", errno.ENOENT),
        ("/a/b/f/g", errno.ENOTDIR),
        ("/a/b/f/", errno.ENOTDIR),
        ("/" + 256 * "n", errno.ENAMETOOLONG),
        ("/a/" * 2000, errno.ENAMETOOLONG),
        ("/a/b", errno.EISDIR),
    ):
        with pytest.raises(OSError, match=re.escape(os.strerror(code))) as raised:
            await client.read(path)
        assert raised.value.errno == code, path
        assert raised.value.filename == path
    with pytest.raises(ValueError, match="NUL"):
        await client.read("/a\0b")


async def test_a_symlink_leads_to_the_place_where_a_file_is_made(client):
    await client.mkdir("/d")
    await client.symlink("d/new", "/link")
    await client.write("/link", b"x")
    assert await client.read("/d/new") == b"x"
    with pytest.raises(FileExistsError):
        await client.open("/link", os.O_CREAT | os.O_EXCL | os.O_WRONLY)


async def test_names_are_made_renamed_and_removed(client):
    await client.write("/f", b"1")
    await client.link("/f", "/g")
    assert (await client.stat("/f")).nlink == 2
    await client.rename("/f", "/h")
    await client.write("/i", b"2")
    with pytest.raises(FileExistsError):
        await client.rename("/i", "/h", replace=False)
    await client.rename("/i", "/h")
    assert await client.read("/h") == b"2"
    assert sorted(entry.name for entry in await client.scandir()) == ["g", "h"]
    await client.makedirs("/x/y/z")
    await client.makedirs("/x/y/z/")
    await client.write("/x/y/f", b"")
    with pytest.raises(OSError, match="not empty"):
        await client.rmdir("/x")
    assert [path async for path, _ in client.walk("/x")] == [b"/x", b"/x/y", b"/x/y/z"]
    await client.remove_tree("/x")
    assert not await client.exists("/x")
    with pytest.raises(FileNotFoundError):
        await client.unlink("/x")


async def test_attributes_are_set_and_read(client):
    await client.write("/f", b"12345", mode=0o777)
    assert stat.S_IMODE((await client.stat("/f")).mode) == 0o755
    await client.chmod("/f", 0o600)
    await client.chown("/f", 7, 8)
    await client.utime("/f", mtime_ns=5_000_000_000)
    await client.truncate("/f", 2)
    status = await client.stat("/f")
    assert (stat.S_IMODE(status.mode), status.uid, status.gid, status.size_bytes) == (0o600, 7, 8, 2)
    await client.set_xattr("/f", "user.a", b"1")
    assert await client.get_xattr("/f", "user.a") == b"1"
    assert await client.list_xattrs("/f") == ["user.a"]
    await client.remove_xattr("/f", "user.a")
    with pytest.raises(OSError, match="No data available"):
        await client.get_xattr("/f", "user.a")


@pytest.mark.long
async def test_a_copy_shares_chunks_and_is_a_file_of_its_own(client):
    for size in (0, 100, 70_000, len(LARGE)):
        await client.write("/source", LARGE[:size])
        await client.copy_file("/source", "/copy")
        await client.write("/source", b"changed")
        assert await client.read("/copy") == LARGE[:size], size
    async with await client.open("/joined", os.O_RDWR | os.O_CREAT) as joined, await client.open("/copy") as copy:
        assert await joined.copy_range(copy, 5, 0, 3) == 3
        assert await joined.copy_range(copy, 100, 3, 1 << 40) == len(LARGE) - 100
    assert await client.read("/joined") == LARGE[5:8] + LARGE[100:]


async def test_a_copy_that_cannot_reach_the_leader_raises_oserror(client, monkeypatch):
    async def unreachable(*_):
        raise PeerUnreachable("the leader")

    await client.write("/source", b"bytes")
    monkeypatch.setattr(client.shared.ranges, "_look", unreachable)
    async with await client.open("/copy", os.O_RDWR | os.O_CREAT) as copy, await client.open("/source") as source:
        with pytest.raises(OSError, match=r"the leader.*/copy"):
            await copy.copy_range(source, 0, 0, 5)


# --- rights ----------------------------------------------------------------------------------------------------------
async def test_another_user_gets_his_own_rights_also_from_the_cache(client):
    alice, bob = client.as_user(1000, 1000), client.as_user(1001, 1001, (1000,))
    await client.mkdir("/home", 0o755)
    await client.mkdir("/home/alice")
    await client.chown("/home/alice", 1000, 1000)
    await client.chmod("/home/alice", 0o700)
    await alice.write("/home/alice/f", b"secret")
    assert await alice.read("/home/alice/f") == b"secret"
    for call in (
        bob.read("/home/alice/f"),
        bob.stat("/home/alice/f"),
        bob.scandir("/home/alice"),
        bob.write("/home/alice/g", b""),
        alice.write("/home/f", b""),
        alice.unlink("/home/alice"),
    ):
        with pytest.raises(PermissionError):
            await call
    for found in (*await bob.read_many(["/home/alice/f"]), *await bob.stat_many(["/home/alice/f"])):
        assert isinstance(found, PermissionError)
    await alice.chmod("/home/alice", 0o750)
    await alice.chmod("/home/alice/f", 0o600)
    (denied,) = await bob.read_many(["/home/alice/f"])
    assert isinstance(denied, PermissionError)
    await alice.chmod("/home/alice/f", 0o640)
    assert await bob.read_many(["/home/alice/f"]) == [b"secret"]


async def test_a_sticky_directory_keeps_files_from_other_users(client):
    alice, bob = client.as_user(1000, 1000), client.as_user(1001, 1001)
    await client.mkdir("/tmp")
    await client.chmod("/tmp", 0o1777)
    for n in range(40):  # after some of them the client fills the directory alone, and the leader hears of them later
        await alice.write(f"/tmp/{n}", b"x")
        with pytest.raises(PermissionError):
            await bob.rename(f"/tmp/{n}", "/tmp/stolen")
        with pytest.raises(PermissionError):
            await bob.unlink(f"/tmp/{n}")


async def test_root_of_a_client_is_a_directory_that_no_path_leaves(cluster, client):
    await client.makedirs("/team/data")
    await client.write("/secret", b"")
    await client.symlink("/secret", "/team/link")
    async with connected(cluster, "/team") as narrowed:
        assert [entry.name for entry in await narrowed.scandir("/..")] == ["data", "link"]
        with pytest.raises(FileNotFoundError):
            await narrowed.read("/link")
        with pytest.raises(FileNotFoundError):
            await narrowed.read("/../secret")


# --- many files ------------------------------------------------------------------------------------------------------
@pytest.mark.long
async def test_many_files_are_written_and_read_in_order_with_errors(cluster, client):
    chance = random.Random(2)
    files = {f"/d{n % 7}/f{n}": LARGE[: chance.choice([0, 10, 4096, 30_000, 100_000, 700_000])] for n in range(400)}
    for n in range(7):
        await client.mkdir(f"/d{n}")
    assert await client.write_many(files.items()) == [None] * len(files)
    paths = [*files, "/d0/none", "/d0", "/none/f", "/d1/f1/f", *list(files)[:3], "/d1/../d2/f2"]
    chance.shuffle(paths)
    async with connected(cluster) as other:
        for reader in (client, other, other):
            for path, data in zip(paths, await reader.read_many(paths), strict=True):
                if path in files:
                    assert data == files[path], path
                elif path == "/d1/../d2/f2":
                    assert data == files["/d2/f2"]
                else:
                    kinds = {"/d0/none": FileNotFoundError, "/d0": IsADirectoryError, "/none/f": FileNotFoundError}
                    assert isinstance(data, kinds.get(path, NotADirectoryError)), path
                    assert data.filename == path
            sizes = [getattr(one, "size_bytes", None) for one in await reader.stat_many(list(files))]
            assert sizes == [len(data) for data in files.values()]
    assert isinstance((await client.write_many([("/none/f", b"")]))[0], FileNotFoundError)


async def test_ranges_are_those_of_a_slice(client):
    await client.write("/f", LARGE)
    ranges = [(0, 10), (5, None), (None, -7), (-9, None), (10, 5), (8_999_990, 1 << 50), (1 << 50, None), (None, None)]
    found = await client.read_ranges([*(("/f", start, end) for start, end in ranges), ("/none", 0, 1)])
    assert found[:-1] == [LARGE[start:end] for start, end in ranges]
    assert isinstance(found[-1], FileNotFoundError)


@pytest.mark.long
async def test_a_tree_that_is_not_all_ours_stays_with_what_is_not(client):
    alice = client.as_user(1000, 1000)
    await client.makedirs("/d/roots")
    await client.chmod("/d", 0o777)
    await client.write("/d/roots/f", b"")
    await alice.write_many((f"/d/{n}", b"") for n in range(100))
    with pytest.raises(PermissionError) as raised:
        await alice.remove_tree("/d")
    assert raised.value.filename == b"/d/roots/f"
    assert [entry.name for entry in await client.scandir("/d")] == ["roots"]


@pytest.mark.long
async def test_many_files_cost_few_requests(cluster, client):
    paths = [f"/f{n}" for n in range(200)]
    await client.write_many((path, b"x" * 100) for path in paths)
    async with connected(cluster) as first:  # the writer may still have files to itself
        await first.read_many(paths)
    async with connected(cluster) as other:
        asked = []
        session = other.shared.metadata._session
        read = session.read

        async def counted(method, request):
            if method.name != "mds.tell_locks":
                asked.append(method.name)
            return await read(method, request)

        session.read = counted
        while not other.shared.metadata.left_s():  # nothing is kept before the first renewal
            await trio.sleep(0.01)
        assert await other.read_many(paths) == [b"x" * 100] * 200
        assert len(asked) <= 3, asked
        asked.clear()
        assert await other.read_many(paths) == [b"x" * 100] * 200
        assert not asked
        await client.write("/f7", b"new")
        assert (await other.read_many(paths))[7] == b"new"
        assert len(asked) <= 5, asked


# --- the end ---------------------------------------------------------------------------------------------------------
async def test_an_error_in_the_block_comes_out_as_it_is(cluster):
    with pytest.raises(FileNotFoundError):
        async with connected(cluster) as client:
            await client.read("/none")
    began = trio.current_time()
    with trio.CancelScope() as scope:
        async with connected(cluster) as client:
            await client.write("/f", b"written before the end")
            scope.cancel()
            await trio.sleep_forever()
    assert scope.cancelled_caught
    assert trio.current_time() - began < 1.5, "the session was closed, and did not have to expire"
    async with connected(cluster) as client:
        assert await client.read("/f") == b"written before the end"
    with pytest.raises(PosixError):
        async with connected(cluster, "/none"):
            pass


# --- files without a name --------------------------------------------------------------------------------------------
async def test_unnamed_file_appears_when_linked_and_vanishes_otherwise(cluster, client):
    await client.mkdir("/d")
    await client.chmod("/d", 0o2775)
    await client.chown("/d", 0, 77)
    async with await client.open_unnamed("/d") as file:
        await file.write_at(0, LARGE)
        await file.sync()
        assert await client.scandir("/d") == []
        await file.set_xattr("user.a", b"1")
        assert await file.get_xattr("user.a") == b"1"
        await file.link("/d/f")
        with pytest.raises(FileExistsError):
            await file.link("/d/f")
    async with connected(cluster) as other:
        assert await other.read("/d/f") == LARGE
        assert (await other.stat("/d/f")).gid == 77, "it has what other new files in the directory have"
    async with await client.open_unnamed("/d") as file:
        await file.write_at(0, b"1")
    assert [entry.name for entry in await client.scandir("/d")] == ["f"]
    with pytest.raises(PermissionError):
        await client.as_user(1000, 1000).open_unnamed("/d")


@pytest.mark.long
async def test_names_and_attributes_of_many_files(cluster, client):
    await client.mkdir("/d")
    await client.write_many((f"/d/{n}", b"") for n in range(2500))
    await client.mkdir("/d/sub")
    names = [one async for page in client.scan_names("/d") for one in page]
    assert sorted(name for name, _ in names) == sorted([*(b"%d" % n for n in range(2500)), b"sub"])
    assert [name for name, mode in names if stat.S_ISDIR(mode)] == [b"sub"]
    for n in range(0, 100, 2):
        await client.set_xattr(f"/d/{n}", "user.n", b"%d" % n)
    async with connected(cluster) as other:
        found = await other.stat_many([f"/d/{n}" for n in range(100)])
        wanted = [b"%d" % n if n % 2 == 0 else None for n in range(100)]
        assert await other.get_xattr_many(found, "user.n") == wanted
        assert await other.get_xattr_many(found[:3], "user.other") == [None] * 3


@pytest.mark.parametrize("syncs_early", [False, True])
async def test_a_write_leaves_nothing_for_the_sync(cluster, syncs_early):
    async with connected(cluster, syncs_early=syncs_early) as client:
        await client.write("/f", LARGE)
        assert not client.shared.files.find((await client.stat("/f")).ino).is_dirty
        assert await client.read("/f") == LARGE


async def test_access_is_checked_with_the_rights_of_the_user(client):
    await client.write("/f", b"", mode=0o640)
    assert (await client.check_access("/f", os.R_OK | os.W_OK)).size_bytes == 0
    with pytest.raises(PermissionError):
        await client.as_user(1000, 1000).check_access("/f", os.R_OK)


@pytest.mark.long
async def test_a_lock_keeps_out_other_clients_and_other_tasks(cluster, client):
    await client.write("/counter", b"0")

    async def count(counter):
        for _ in range(10):
            async with await counter.open("/lock", os.O_RDWR | os.O_CREAT) as file, file.locked(5, 5):
                value = int(await counter.read("/counter"))
                await trio.sleep(0.001)
                await counter.write("/counter", b"%d" % (value + 1))

    async with connected(cluster) as other, trio.open_nursery() as nursery:
        for counter in (client, client, other):
            nursery.start_soon(count, counter)
    assert await client.read("/counter") == b"30"


async def test_a_lost_lock_fences_the_files_that_are_open_for_writing(client):
    await client.write("/data", b"data")
    session, eio = client.shared.watch._session, pytest.raises(OSError, check=lambda error: error.errno == errno.EIO)
    lock, data = await client.open("/lock", os.O_RDWR | os.O_CREAT), await client.open("/data", os.O_RDWR)
    await (block := lock.locked()).__aenter__()
    await session.mutate(Op.END_SESSION, EndSession(ended := session.session), Nothing)
    with pytest.raises(SessionGone):
        await session.read(GETATTR, GetAttr(data.ino, ended))
    calls = [block.__aexit__(None, None, None), lock.locked().__aenter__(), data.write_at(0, b"old"), data.truncate(0)]
    for call in (*calls, data.link("/published"), data.sync(), data.aclose(), lock.aclose()):
        with eio:
            await call
    assert await client.read("/data") == b"data"


async def test_a_lock_is_released_although_that_takes_too_long(client, monkeypatch):
    locks, set_lock = client.shared.locks, client.shared.locks.set

    async def hang_once(lock):
        monkeypatch.setattr(locks, "set", set_lock)
        await trio.sleep_forever()

    monkeypatch.setattr("shoalfs.client.file._UNLOCK_S", 0.05)
    async with await client.open("/lock", os.O_RDWR | os.O_CREAT) as file:
        async with file.locked():
            monkeypatch.setattr(locks, "set", hang_once)
        with trio.fail_after(5):
            async with file.locked():
                assert locks.set == set_lock
