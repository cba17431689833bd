"""Directories are read page by page, one page ahead of the program."""

import stat

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.errors import NotAllowed, PeerUnreachable, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.pending.ownership import directory_leases
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.vfs.tree_walks import WINDOW, Rest, TreeWalks
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending.test_local_names import alone, at_rest, sync
from unit.fs.pending.test_native_creates import granted, make
from unit.fs.pending.test_write_leases import counted

PAGE = 10


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream.READDIR_ENTRIES_MAX", PAGE)
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running:
        yield running


@pytest.fixture
async def full(cluster):
    """A client, a directory of 35 names, and the cookies that the leader is asked for."""
    async with cluster.client() as one:
        await leased(one)
        directory = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)).ino
        names = [b"%02d" % number for number in range(35)]
        for name in names:
            await one.write_file(name, b"", directory)
            await one.commits.commit_queue()  # in this order
        asked, readdir = [], one.metadata.readdir

        async def counted(request):
            asked.append(request.cookie)
            return await readdir(request)

        one.metadata.readdir = counted
        yield one, directory, names, asked


async def rest(client, number, cookie=0):
    found = []
    while entries := await client.vfs.readdir(number, cookie):
        found += [entry.name for entry in entries]
        cookie = entries[-1].cookie
    return found


async def begin(client, number):
    """The first page. Only the kernel's second request shows that the program wants attributes."""
    first = await client.vfs.readdir(number, 0)
    await client.vfs.readdir(number, first[0].cookie)
    return first


async def test_each_page_is_asked_for_once_and_before_it_is_wanted(full):
    one, directory, names, asked = full
    number = one.vfs.opendir(ROOT, directory)
    first = await begin(one, number)
    await trio.testing.wait_all_tasks_blocked()
    with trio.fail_after(5):
        while len(asked) < 2:
            await trio.sleep(0.005)
    assert asked == [0, first[-1].cookie], "nobody has asked for the second"
    assert [entry.name for entry in first] + await rest(one, number, first[-1].cookie) == names
    assert len(asked) == 4


async def test_a_page_is_served_in_parts(full):
    one, directory, names, asked = full
    number = one.vfs.opendir(ROOT, directory)
    first = await one.vfs.readdir(number, 0)
    assert [entry.name for entry in await one.vfs.readdir(number, first[6].cookie)] == names[7:10]
    assert await rest(one, number, first[8].cookie) == names[9:]
    assert len(asked) == 4


async def test_rewinding_asks_anew(full):
    one, directory, names, _ = full
    number = one.vfs.opendir(ROOT, directory)
    await one.vfs.readdir(number, 0)
    await one.write_file(b"zz", b"", directory)
    await one.vfs.unlink(ROOT, directory, names[15])
    assert await rest(one, number) == [*names[:15], *names[16:], b"zz"]


async def test_seeking_elsewhere_asks_for_that(full):
    one, directory, names, _ = full
    number = one.vfs.opendir(ROOT, directory)
    listed = []
    cookie = 0
    while entries := await one.vfs.readdir(number, cookie):
        listed += entries
        cookie = entries[-1].cookie
    again = one.vfs.opendir(ROOT, directory)
    await one.vfs.readdir(again, 0)
    assert await rest(one, again, listed[24].cookie) == names[25:]


async def test_a_page_that_could_not_be_had_ahead_is_asked_for_again(full):
    one, directory, names, asked = full
    readdir, number = one.metadata.readdir, one.vfs.opendir(ROOT, directory)

    async def away(request):
        one.metadata.readdir = readdir
        asked.append("failed")
        raise PeerUnreachable("no leader")

    first = await readdir_first(one, number, away)
    with trio.fail_after(5):
        while "failed" not in asked:
            await trio.sleep(0.005)
    assert [entry.name for entry in first] + await rest(one, number, first[-1].cookie) == names


async def readdir_first(one, number, then):
    """The first page; the next is asked for with ``then``."""
    readdir = one.metadata.readdir

    async def once(request):
        one.metadata.readdir = then
        return await readdir(request)

    one.metadata.readdir = once
    return await begin(one, number)


async def test_so_many_are_fetched_ahead_and_no_more(full, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream._AHEAD_MAX", 3)
    one, directory, names, _ = full
    readdir, gate = one.metadata.readdir, trio.Event()

    async def held(request):
        if request.cookie:
            await gate.wait()
        return await readdir(request)

    one.metadata.readdir = held
    numbers = [one.vfs.opendir(ROOT, directory) for _ in range(5)]
    for number in numbers:
        await begin(one, number)
    assert one.vfs.listings._fetching == 3
    gate.set()
    for number in numbers:
        assert await rest(one, number) == names


async def test_what_is_known_better_since_is_passed_on(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one)
        await two.write_file(b"f", b"data")
        (entry,) = await one.vfs.readdir(one.vfs.opendir(ROOT, ROOT_INODE), 0)
        assert one.vfs.attributes.newest(entry.inode) == entry.inode
        await one.vfs.attributes.setattr(m.SetAttr(ROOT, entry.inode.ino, mode=0o600))
        assert one.vfs.attributes.newest(entry.inode).mode & 0o777 == 0o600


@pytest.fixture
async def listed(cluster, monkeypatch):
    """A mount that has listed a directory with the file `f` once, and the names that it shows now."""
    monkeypatch.setattr(queue_sender, "_PAUSE_S", 3600.0)
    monkeypatch.setattr(directory_leases, "_WITHIN_S", 3600.0)
    monkeypatch.setattr(directory_leases, "_IDLE_S", 3600.0)
    async with alone(cluster) as (one, top):
        directory = (await one.vfs.mkdir(ROOT, top, b"listed", 0o700)).ino
        await at_rest(one, b"f", directory)
        await sync(one)

        async def names():
            await one.vfs.attributes.getattr(directory)  # as for the entry "."
            return await rest(one, one.vfs.opendir(ROOT, directory))

        assert await names() == [b"f"]
        yield one, directory, names


async def test_an_unchanged_directory_is_listed_again_from_memory(listed):
    one, _, names = listed
    sent = counted(one)
    assert await names() == [b"f"]
    assert "mds.readdir" not in sent


@pytest.mark.parametrize("how", ["a step", "a pending file", "the extension", "the leader", "another mount"])
async def test_a_new_name_is_listed(cluster, listed, how):
    one, directory, names = listed
    if how == "a step":
        await one.vfs.mkdir(ROOT, directory, b"g", 0o755)
        assert directory in one.queue
    elif how == "a pending file":
        await one.make(b"g", directory)
    elif how == "the extension":
        await granted(one, directory)
        make(one, directory, b"g", b"")
    elif how == "the leader":
        await one.vfs.mknod(ROOT, directory, b"g", stat.S_IFIFO, 0)
    else:
        async with cluster.client() as two:
            await two.write_file(b"g", b"", directory)
    assert await names() == [b"f", b"g"]


async def test_an_entry_that_another_mount_has_changed_is_listed_as_it_is(cluster, listed):
    one, directory, _ = listed
    ino = (await one.vfs.lookup(ROOT, directory, b"f")).ino
    async with cluster.client() as two:
        await two.vfs.attributes.setattr(m.SetAttr(ROOT, ino, mode=0o600))
    (entry,) = await one.vfs.readdir(one.vfs.opendir(ROOT, directory), 0)
    assert stat.S_IMODE(entry.inode.mode) == 0o600


@pytest.mark.long
async def test_the_leader_judges_another_user_who_lists_it(listed):
    one, directory, _ = listed
    with pytest.raises(PosixError):
        await one.vfs.readdir(one.vfs.opendir(m.Credentials(5, 5), directory), 0)


async def test_the_root_is_always_listed_by_the_leader(listed):
    one, _, _ = listed
    await one.vfs.attributes.getattr(ROOT_INODE)
    sent = counted(one)
    for _ in range(2):
        assert await rest(one, one.vfs.opendir(ROOT, ROOT_INODE)) == [b"d"]
    assert sent.count("mds.readdir") == 2


async def test_the_listings_in_memory_are_bounded(listed, monkeypatch):
    one, directory, names = listed
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream.READDIR_ENTRIES_MAX", 1_000)
    monkeypatch.setattr("shoalfs.fs.vfs.directory_stream._KEPT_MAX", 3)
    above = await one.vfs.parent_of(directory)
    await rest(one, one.vfs.opendir(ROOT, above.ino))
    sent = counted(one)
    assert await names() == [b"f"]
    assert "mds.readdir" in sent


@pytest.mark.parametrize("lists_singly", [False, True])
async def test_walk_fetches_directories_ahead_and_sees_later_changes(cluster, monkeypatch, lists_singly):
    monkeypatch.setattr("shoalfs.fs.vfs.tree_walks._PAUSE_S", 3600.0)
    async with cluster.client() as one, cluster.client() as two:
        inner = [(await two.vfs.mkdir(ROOT, ROOT_INODE, b"%d" % number, 0o755)).ino for number in range(PAGE)]
        await leased(one)
        asked, real = [], one.session.read

        async def read(method, request):
            if method is m.READDIR_MANY and lists_singly:
                raise NotAllowed
            asked.extend(request.inos if method is m.READDIR_MANY else [request.ino] if method is m.READDIR else [])
            return await real(method, request)

        one.session.read = read
        for directory in (ROOT_INODE, *inner[:5]):
            await rest(one, one.vfs.opendir(ROOT, directory))
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(asked) == [ROOT_INODE, *inner[:8]], "as far ahead as the walk had come"
        await two.vfs.mkdir(ROOT, inner[6], b"new", 0o755)
        assert [await rest(one, one.vfs.opendir(ROOT, ino)) for ino in inner[5:]] == [[], [b"new"], [], [], []]
        assert all(asked.count(ino) == 1 for ino in inner if ino != inner[6])


async def test_listing_many_recalls_nothing_and_ends_where_the_reply_is_full(cluster, monkeypatch):
    async with cluster.client() as one, cluster.client() as two:
        await leased(two)
        written, plain = [(await two.vfs.mkdir(ROOT, ROOT_INODE, name, 0o755)).ino for name in (b"a", b"b")]
        file = await two.write_file(b"f" * 200, b"", plain)
        await two.own(written)
        monkeypatch.setattr("shoalfs.mds.query.reads.LISTING_BYTES_MAX", 400)
        found = await one.metadata.readdir_many(ROOT, [written, file, 1 << 40, plain, plain])
        assert [listing and len(listing.entries) for listing in found] == [None, None, None, 1]
        assert two.metadata.has_write_lease(written)


@pytest.mark.parametrize(("entries", "ahead_max"), [(10, WINDOW), (1_000, 12)])
def test_walk_is_predicted_in_depth_and_within_its_bounds(entries, ahead_max):
    tree = {0: range(10, 500, 10)} | {ino: range(ino + 1, ino + 4) for ino in range(10, 500, 10)}
    walks, ahead, missed = TreeWalks(lambda ino: entries), set(), []
    for directory in sorted({0}.union(*tree.values())):
        missed += {directory} - ahead
        ahead.discard(directory)
        due = walks.listed(directory, 0, tree.get(directory, ()), 0.0)
        assert len(due) <= ahead_max
        for ino in due:
            due += walks.fetched(ino, tree.get(ino, ()))
        ahead.update(due)
        assert len(ahead) <= 2 * ahead_max, "subdirectories push those out of the window that are fetched already"
    assert missed == [0, 10, 11, 12, 13]


@pytest.mark.parametrize("names_only", [False, True])
async def test_names_made_during_a_listing_come_only_after_a_rewind(full, names_only):
    one, directory, names, _ = full
    number = one.vfs.opendir(ROOT, directory)
    first = await one.vfs.readdir(number, 0)
    await one.vfs.rename(ROOT, directory, names[0], directory, b"renamed", 0)
    await one.write_file(b"new", b"", directory)
    await one.commits.commit_queue()
    if names_only:
        page = await one.vfs.listings.get(number).names_after(first[-1].cookie)
        assert (page.eof, page.last) == (True, first[0].cookie + len(names) - 1)
    else:
        assert await rest(one, number, first[-1].cookie) == names[PAGE:]
    assert await rest(one, number) == [*names[1:], b"renamed", b"new"]


async def subdirectories(cluster, count):
    """A directory in the root with so many, and their names."""
    async with cluster.client() as maker:
        top, names = (await maker.vfs.mkdir(ROOT, ROOT_INODE, b"top", 0o755)).ino, [b"%d" % n for n in range(count)]
        for name in names:
            await maker.vfs.mkdir(ROOT, top, name, 0o755)
        await maker.pending.sync_all()
    return top, names


async def test_walk_is_predicted_beyond_the_first_page_of_a_directory(cluster, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.vfs.tree_walks._PAUSE_S", 3600.0)
    top, names = await subdirectories(cluster, 6 * PAGE)
    async with cluster.client() as one:
        await leased(one)
        await one.vfs.lookup(ROOT, ROOT_INODE, b"top")
        await one.vfs.readdir(one.vfs.opendir(ROOT, top), 0)  # the kernel gets the others as bare names
        sent = counted(one)
        for name in names:
            assert await rest(one, one.vfs.opendir(ROOT, (await one.vfs.lookup(ROOT, top, name)).ino)) == []
            with trio.fail_after(10):
                await trio.testing.wait_all_tasks_blocked()
                while one.cache.requests_in_flight:
                    await trio.sleep(0.001)
        assert "mds.lookup" not in sent
        assert sent.count("mds.readdir") + sent.count("mds.readdir_many") < len(names) / 2
        assert {(top, name) for name in names[2 * PAGE :]} <= one.compiled.names.keys(), "their lookups need no Python"


def test_walk_goes_on_after_a_pause_and_after_a_first_page_of_files():
    walks, page = TreeWalks(lambda item: 1), Rest(1, 12)
    assert walks.listed(1, 0, [page], 0.0) == []
    assert [walks.listed(ino, 1, [], 0.0) for ino in range(10, 14)] == [[], [], [], [page]]
    assert walks.fetched(page, range(14, 30)) == [14, 15, 16, 17]
    assert [walks.listed(ino, 1, [], 60.0) for ino in range(14, 18)] == [[], [], [], [18, 19, 20, 21]]
