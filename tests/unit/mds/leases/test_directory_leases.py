"""A directory lease covers inodes of which the leader does not know that they were read."""

import os

import pytest

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leases import directory_leases
from shoalfs.mds.leases.lease_table import LeaseTable
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.ops.write_set import WriteSet
from unit.fs.meta.test_metadata_cache import leased

READER, WRITER = 1, 2


class Tree:
    """Directory N has the inodes 100 N to 100 N + 9, unless they have ``moved``."""

    def __init__(self):
        self.moved = {}

    def directories_of(self, inos):
        return [(self.moved.get(ino, ino // 100),) for ino in inos]

    def entries(self, directory, cookie, count):
        return [(at + 1, 100 * directory + at) for at in range(cookie, 10)][:count]


def recalled(table, ino):
    change = table.begin(WRITER, WriteSet(inodes={ino}))
    sessions = list(change.recalls)
    for session in sessions:
        table.acknowledged(change, session)
    table.end(change)
    return sessions


def test_a_covered_file_is_recalled_once_for_each_grant():
    table = LeaseTable(64, Tree())
    for _ in range(2):
        assert table.lease_directories(READER, [5]) == ([5], set())
        assert not table.lease_write(WRITER, 500)
        assert [recalled(table, ino) for ino in (500, 500, 501, 600)] == [[READER], [], [READER], []]
    table.forget(READER)
    assert recalled(table, 502) == []


def test_written_files_are_left_out_also_after_they_have_moved():
    table = LeaseTable(64, tree := Tree())
    assert table.lease_write(WRITER, 500)
    assert table.lease_directories(READER, [5]) == ([5], {500})
    change = table.begin(WRITER, WriteSet(inodes={500}))
    assert table.lease_directories(READER, [7]) == ([7], set())
    tree.moved[500] = 6
    table.end(change)
    assert table.lease_directories(READER, [6]) == ([6], {500})
    assert not table.holders(500)


def test_a_directory_that_is_being_written_is_not_leased():
    table = LeaseTable(64, Tree())
    table.lease_write(WRITER, 5)
    table.lease_write(READER, 6)
    table.begin(WRITER, WriteSet(names={(7, b"new")}))
    assert table.lease_directories(READER, [5, 6, 7, 8])[0] == [8]


def test_beyond_their_bound_old_leases_become_ordinary_ones(monkeypatch):
    monkeypatch.setattr(directory_leases, "_ROWS_AT_ONCE", 4)
    table = LeaseTable(16, Tree())
    for directory in range(1, 30):
        assert any(table.lease_directories(READER, [directory])[0] for _ in range(4))
        table.acknowledged(change := table.begin(WRITER, WriteSet(directories={directory})), READER)
        table.end(change)
    assert table.directories.count(READER) <= 16
    assert all(table.holders(100 * directory + at) for directory in range(1, 30) for at in range(10))


@pytest.fixture
async def clients(tmp_path):
    """The second has learned the file "a" from a reader."""
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as one, cluster.client() as two:
        async with cluster.client() as writer:
            for name in (b"a", b"b"):
                await writer.write_file(name, b"old")
            assert not await writer.parts.commit_all()
        await leased(one, two)
        await two.metadata.getattr(ROOT_INODE)
        await two.metadata.readers.lease([ROOT_INODE])
        await two.metadata.lookup(ROOT, ROOT_INODE, b"a", with_content=True)
        assert two.metadata.readers.answers == 1
        yield one, two


@pytest.mark.parametrize(("written", "other"), [(b"a", b"b"), (b"b", b"a")])
async def test_an_uncommitted_write_is_seen_and_leaves_the_lease_on_the_rest(clients, written, other):
    one, two = clients
    lease = two.metadata.readers.lease_of(ROOT_INODE)
    number, _ = await one.open(written, os.O_WRONLY)
    await one.vfs.files.write(number, 0, b"newer")
    assert (await two.read_file(written), await two.read_file(other)) == (b"newer", b"old")
    assert two.metadata.readers.lease_of(ROOT_INODE) is lease


async def test_the_leader_learns_of_an_open_file_before_it_is_removed(clients):
    one, two = clients
    ino = (await two.metadata.lookup(ROOT, ROOT_INODE, b"a")).ino
    await two.vfs.files._scans.fetch_alone(ino)  # the lookup has left the bytes to the extension
    await two.open(b"a", os.O_RDONLY)
    assert two.metadata.readers.answers == 2
    assert ino not in two.metadata._handles.registered
    await one.vfs.unlink(ROOT, ROOT_INODE, b"a")
    assert ino in two.metadata._handles.registered
    assert await two.metadata.lookup(ROOT, ROOT_INODE, b"a") is None


async def test_a_user_without_the_permission_gets_no_name(clients):
    one, two = clients
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ROOT_INODE, mode=0o700))
    await two.metadata.getattr(ROOT_INODE)
    await two.metadata.readers.lease([ROOT_INODE])
    with pytest.raises(PosixError, match="denied"):
        await two.metadata.lookup(m.Credentials(5, 5), ROOT_INODE, b"b")
