"""A full metadata store: what is refused, what goes on, who decides, and how it gets empty again."""

import errno

import msgspec
import pytest

from harness.in_process.metadata import ROOT, Metadata, command
from shoalfs.base import store_space
from shoalfs.base.errors import PosixError, StorageFailed
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.ops.log_entry import decode_entry, encode_entry
from shoalfs.mds.store import capacity, keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.config import STORE_BYTES_MAX_MIN

MIB = 1 << 20


class FullMetadata(Metadata):
    """The leader says in every entry whether its store is full."""

    is_full = False

    def entry(self, commands):
        self.now_ns += 1
        return self.apply(encode_entry(self.now_ns, commands, is_full=self.is_full))


@pytest.fixture
def md():
    md = FullMetadata()
    md.add_targets()
    return md


def refused(md, request):
    """It is refused for want of room, and nothing has changed."""
    with pytest.raises(PosixError) as caught:
        md.do(request)
    return caught.value.errno == errno.ENOSPC


def test_what_makes_it_larger_is_refused(md):
    small, large, chunk = md.create(b"small").ino, md.create(b"large").ino, md.chunk()
    md.write_inline(small, 0, b"12345")
    md.write(large, 0, 10)
    receipts = md.receipts(chunk)
    md.is_full = True
    for request in (
        m.Create(ROOT, ROOT_INODE, b"new", 0o644, exclusive=True),
        m.Tmpfile(ROOT, ROOT_INODE, 0o600, linkable=True),
        m.Mkdir(ROOT, ROOT_INODE, b"new", 0o755),
        m.Mknod(ROOT, ROOT_INODE, b"new", 0o010644, 0),
        m.Symlink(ROOT, ROOT_INODE, b"new", b"target"),
        m.Link(ROOT, small, ROOT_INODE, b"new"),
        m.Rename(ROOT, ROOT_INODE, b"small", ROOT_INODE, b"new", int(m.RenameFlags.WHITEOUT)),
        m.SetXattr(ROOT, small, b"user.a", b"value"),
        m.CommitInline(small, (m.Patch(5, b"6"),)),
        m.CommitExtents(large, (md.extent(chunk, 0, 100),), receipts),
        m.CloneRange(small, large, 0, 0, 5),
        m.ReserveInodes(10),
    ):
        assert refused(md, request), request
    assert not md.findings()


def test_everything_else_goes_on(md):
    ino = md.create(b"file").ino
    md.write_inline(ino, 0, b"12345")
    md.do(m.SetXattr(ROOT, ino, b"user.a", b"value"))
    md.mkdir(b"directory")
    md.is_full = True
    assert not md.do(m.Create(ROOT, ROOT_INODE, b"file", 0o644, exclusive=False)).created  # an open of what is there
    md.do(m.CommitInline(ino, (m.Patch(0, b"54321"),)))
    md.do(m.SetXattr(ROOT, ino, b"user.a", b"v"))
    md.do(m.RemoveXattr(ROOT, ino, b"user.a"))
    md.do(m.SetAttr(ROOT, ino, size_bytes=2))
    md.do(m.Rename(ROOT, ROOT_INODE, b"file", ROOT_INODE, b"other"))
    md.do(m.OpenSession(b"second session 1", "tests"), session=0)
    md.do(m.Unlink(ROOT, ROOT_INODE, b"other"))
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"directory"))
    assert not md.findings()


def test_what_was_promised_is_still_taken(md):
    """A program was told that the file exists; or has closed it, and what it holds is on the way."""
    made = md.create(b"made").ino
    first = md.do(m.ReserveInodes(10)).first_ino
    md.is_full = True
    request = m.Create(ROOT, ROOT_INODE, b"new", 0o644, exclusive=True, ino=first, data=b"bytes")
    assert md.do(request).inode.size_bytes == 5
    assert md.do(m.CommitInline(made, (m.Patch(0, b"bytes"),))).inode.size_bytes == 5
    assert refused(md, m.CommitInline(made, (m.Patch(5, b"more"),)))


def test_what_was_done_before_is_answered_as_it_was(md):
    """The answer was lost, and the store is full when it is asked for again."""
    request = [(md.session, command(m.Mkdir(ROOT, ROOT_INODE, b"a", 0o755), seq=1_000))]
    (before,) = md.entry(request)
    md.is_full = True
    (after,) = md.entry(request)
    assert after == before
    assert not after.code


def test_an_entry_says_whether_it_is_full():
    commands = [(7, m.Command(0, 1, 5, msgspec.Raw(b"\x90")))]
    assert encode_entry(3, commands) == bytes.fromhex("13 93 03 91 92 07 94 00 01 05 90 c2")
    full = bytes.fromhex("13 93 03 91 92 07 94 00 01 05 90 c3")
    assert encode_entry(3, commands, is_full=True) == full
    assert decode_entry(full).is_full
    assert not decode_entry(encode_entry(3, commands)).is_full


# --- the store itself ---------------------------------------------------------------------------------------


def fill(store, first, until):
    """Rows of a page each, until it says so. Returns how many there are."""
    number = first
    while not until(store):
        with store.write() as txn:
            for _ in range(64):
                txn.put(b"k%08d" % number, bytes(4000))
                number += 1
    return number


def test_a_store_is_full_by_what_its_rows_take(tmp_path):
    path = str(tmp_path / "store")
    store = LmdbStore.open(path, bytes_max=STORE_BYTES_MAX_MIN)
    assert not store.room().is_full
    count = fill(store, 0, lambda store: store.room().is_full)
    assert 0.9 <= store.room().used_bytes / STORE_BYTES_MAX_MIN < 0.92
    with store.write() as txn:
        for number in range(count // 4):
            txn.delete(b"k%08d" % number)
    assert not store.room().is_full
    fill(store, count, lambda store: store.room().is_full)
    store.close()
    store = LmdbStore.open(path, bytes_max=2 * STORE_BYTES_MAX_MIN)
    assert not store.room().is_full
    store.close()


@pytest.mark.parametrize(
    ("used", "file", "limit", "free", "left"),
    [(100, 100, 1_000, 9_000, 800), (100, 100, 99_000, 612, 100), (100, 400, 99_000, 612, 400), (1, 400, 999, 511, 0)],
)
def test_room_ends_at_the_limit_or_the_disks_reserve(used, file, limit, free, left):
    assert store_space.bytes_left(limit * MIB, free * MIB, 10_000 * MIB, used * MIB, file * MIB) == left * MIB


def test_free_inodes_follow_the_size_of_the_present_ones():
    tib = 1 << 40
    assert tib // 2_000 < store_space.files_left(64 << 10, tib, 1) < tib // 720, "a new store"
    assert store_space.files_left(21_000 * 10**6, 21_000 * 10**6, 10**6) == pytest.approx(10**6, rel=0.01)
    assert store_space.files_left(10**10, tib, 10) > tib // 70_000, "a few huge files"
    assert (store_space.files_left(10**6, 1, 100), store_space.files_left(10**6, 0, 100)) == (1, 0)


def test_store_at_its_largest_size_opens_and_replays_the_log(tmp_path, monkeypatch):
    path = str(tmp_path / "store")
    with monkeypatch.context() as patch:
        patch.setattr(capacity, "map_bytes", lambda bytes_max, _: bytes_max)
        store = LmdbStore.open(path, bytes_max=16 * MIB)
        with pytest.raises(StorageFailed, match="largest size"):
            fill(store, 0, lambda _: False)
        store.close()
    for bytes_max in (16 * MIB, 8 * MIB):  # also if less is allowed than there is
        store = LmdbStore.open(path, bytes_max=bytes_max)
        assert store.room().is_full
        with store.write() as txn:
            for number in range(1_000):
                txn.put(b"log%d" % number, bytes(4000))
            txn.put(keys.APPLIED, records.APPLIED.encode(records.Applied(1, 1, 0)))
        store.close()


@pytest.mark.parametrize(
    ("free", "disk", "lacks"), [(600, 10_000, False), (400, 10_000, True), (40, 300, False), (20, 300, True)]
)
def test_a_disk_without_room_counts_as_a_full_store(free, disk, lacks):
    assert capacity.room(0, 1 << 40, free * MIB, disk * MIB).is_full == lacks
