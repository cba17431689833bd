"""The room that fallocate reserves, in the state machine."""

import errno
import random
from contextlib import suppress

import msgspec
import pytest

from harness.in_process.metadata import ROOT, bounded
from shoalfs.base.errors import PosixError
from shoalfs.mds import messages as m
from shoalfs.mds.messages.space import Reserve
from shoalfs.mds.query import scans
from shoalfs.mds.store import records
from unit.mds.ops.test_quotas import Limited


class Reserving(Limited):
    def __init__(self):
        super().__init__()
        self.limit(self.d, size_bytes=10_000)
        self.ino = self.create(b"f", parent=self.d).ino

    def reserve(self, start, end, *, is_promised=False):
        return self.do(Reserve(self.session, self.ino, start, end - start, is_promised), session=0).inode

    @property
    def used_bytes(self):
        return self.used(self.d)[0]


@pytest.fixture
def md():
    yield (made := Reserving())
    assert not made.findings()


def refused(call, *arguments):
    with pytest.raises(PosixError) as caught:
        call(*arguments)
    return caught.value.errno == errno.EDQUOT


def test_reserved_room_counts_once_and_only_for_holes(md):
    md.write(md.ino, 1_000, 2_000)
    for start, end in ((0, 6_000), (0, 6_000), (2_000, 4_000)):
        md.reserve(start, end)
        assert md.used_bytes == 6_000
    assert refused(md.reserve, 0, 10_001)
    assert md.reserve(0, 10_001, is_promised=True).reserved == m.Reserved(((0, 10_001),), 8_001)


def test_slices_of_one_file_add_up_in_any_order(md):
    for count, start in enumerate((0, 7_000, 3_000), 1):
        md.reserve(start, start + 1_000)
        assert md.used_bytes == count * 1_000


def test_writes_between_two_ranges_leave_their_room(md):
    md.reserve(6_000, 9_000)
    md.reserve(0, 3_000)
    md.write(md.ino, 3_000, 1_000)
    assert md.used_bytes == 7_000
    md.file(b"other", 3_000)
    assert refused(md.write, md.ino, 4_000, 1)
    md.write(md.ino, 0, 3_000)
    assert md.write(md.ino, 6_000, 3_000).inode.reserved is None


def test_overwrite_that_reaches_out_of_a_range_leaves_its_room(md):
    md.reserve(0, 4_000)
    md.write(md.ino, 3_000, 1_000)
    assert md.write(md.ino, 3_000, 2_000).inode.reserved.left_bytes == 3_000


@pytest.mark.long
def test_slices_of_many_ranks_can_be_written_at_a_full_quota(md):
    starts = random.Random(1).sample(range(0, 10_000, 20), 300)
    for start in starts:
        assert len(md.reserve(start, start + 20).reserved.ranges) <= 64
    md.limit(md.d, size_bytes=1)
    for start in sorted({*range(0, 10_000, 20)} - {*starts}):
        with suppress(PosixError):  # only the gaps that were closed have room
            md.write(md.ino, start, 20)
    for start in starts:
        last = md.write(md.ino, start, 20).inode
    assert last.reserved is None


@pytest.mark.parametrize(
    ("mode", "used_bytes"), [(m.AllocateMode.PUNCH_HOLE, 4_000), (m.AllocateMode.ZERO_RANGE, 6_000)]
)
def test_hole_in_a_range_takes_no_room_from_the_rest(md, mode, used_bytes):
    md.reserve(0, 6_000)
    md.write(md.ino, 1_000, 2_000)
    md.do(m.Allocate(md.ino, 2_000, 2_000, mode | m.AllocateMode.KEEP_SIZE))
    assert md.used_bytes == used_bytes
    md.write(md.ino, 2_000, 2_000)
    md.limit(md.d, size_bytes=1)
    md.write(md.ino, 0, 1_000)
    assert md.write(md.ino, 4_000, 2_000).inode.reserved is None


def test_commit_of_many_extents_uses_all_their_room(md):
    md.reserve(0, 1_000)
    pieces = [md.extent(md.chunk(), start, 100) for start in range(0, 900, 100)]
    with bounded(4):
        inode = md.commit(md.ino, *pieces).inode
    assert inode.extents > 4
    assert md.used_bytes == 1_000


def test_full_file_with_many_extents_needs_no_room(md):
    for start in range(0, 10_000, 500):
        md.write(md.ino, start, 500)
    with bounded(4):
        assert md.reserve(0, 10_000).reserved is None


def test_only_writes_into_the_range_use_its_room(md):
    md.reserve(5_000, 9_000)
    md.write(md.ino, 0, 1_000)
    md.file(b"other", 5_000)
    assert refused(md.write, md.ino, 1_000, 1)
    for start in (5_000, 5_000, 7_000):
        last = md.write(md.ino, start, 2_000).inode
        assert md.used_bytes == 10_000
    assert (last.reserved, md.read(scans.held, 10)) == (None, [])


def test_truncation_frees_the_room_of_the_holes_that_it_cuts_off(md):
    md.write(md.ino, 0, 4_000)
    md.reserve(0, 9_000)
    md.do(m.SetAttr(ROOT, md.ino, size_bytes=3_000))
    assert md.used_bytes == 3_000


def test_truncation_to_what_was_written_frees_all_room_however_many_extents_stay(md):
    md.reserve(0, 9_000)
    for start in range(0, 4_000, 200):
        md.write(md.ino, start, 200)
    with bounded(4):
        assert md.do(m.SetAttr(ROOT, md.ino, size_bytes=4_000)).inode.reserved is None


@pytest.mark.parametrize("cut_off_extents", [0, 20])
def test_file_with_more_extents_than_a_command_reads_counts_no_more_than_its_size(md, cut_off_extents):
    for start in range(0, 4_000 + 200 * cut_off_extents, 200):
        md.write(md.ino, start, 150)
    md.write(md.ino, 9_000, 1)
    with bounded(4):
        md.reserve(0, 4_000)
        md.do(m.SetAttr(ROOT, md.ino, size_bytes=4_000))
        while not md.do(m.Trim(md.ino), session=0).done:
            pass
    assert md.used_bytes == 4_000


def test_write_that_trims_a_truncated_file_frees_the_room_that_was_overestimated(md):
    for start in range(0, 8_000, 200):
        md.write(md.ino, start, 150)
    md.write(md.ino, 9_000, 1)
    with bounded(4):
        md.reserve(0, 4_000)
        md.do(m.SetAttr(ROOT, md.ino, size_bytes=4_000))
        assert any(md.write(md.ino, 4_000, 6_000).is_done for _ in range(20))
    assert md.used_bytes == 10_000


@pytest.mark.parametrize("seed", range(20))
def test_quota_counts_each_byte_once_that_is_written_or_reserved(md, seed):
    draw, written, promised, size_bytes = random.Random(seed), {0}, set(), 1
    md.write(md.ino, 0, 1)
    for _ in range(30):
        start, end = sorted(draw.sample(range(1, 300), 2))
        span = set(range(start, end))
        match draw.choice(["reserve", "write", "truncate", "punch"]):
            case "reserve":
                md.reserve(start, end)
                promised |= span if span - written else set()
            case "write":
                md.write(md.ino, start, end - start)
                written, size_bytes = written | span, max(size_bytes, end)
            case "truncate":
                md.do(m.SetAttr(ROOT, md.ino, size_bytes=end))
                if end <= size_bytes:
                    written, promised = written & set(range(end)), promised & set(range(end))
                size_bytes = end
            case "punch":
                md.do(m.Allocate(md.ino, start, end - start, m.AllocateMode.PUNCH_HOLE | m.AllocateMode.KEEP_SIZE))
                written, promised = written - span, promised - span
        assert md.used_bytes == len(written | promised)


def test_inline_bytes_use_reserved_room(md):
    md.reserve(0, 80)
    md.limit(md.d, size_bytes=1)
    assert md.write_inline(md.ino, 0, bytes(50)).inode.reserved.left_bytes == 30


def test_reserved_room_follows_its_file_and_ends_with_the_last_close(md):
    md.reserve(0, 6_000)
    other = md.mkdir(b"other").ino
    md.do(m.Rename(ROOT, md.d, b"f", other, b"f"))
    assert (md.used_bytes, md.used(other)[0], md.read(scans.held, 10)) == (0, 6_000, [md.ino])
    md.do(m.CountOpen(md.ino, is_closed=True), session=0)
    assert (md.used(other)[0], md.read(scans.held, 10)) == (0, [])


def test_removed_file_takes_its_room_along(md):
    md.reserve(0, 6_000)
    md.do(m.Unlink(ROOT, md.d, b"f", stays_open=True))
    assert md.used_bytes == 6_000
    md.do(m.Reap(md.ino), session=0)
    assert (md.used_bytes, md.read(scans.held, 10)) == (0, [])


def test_inode_without_reserved_room_is_stored_as_0_10_0_stores_it(md):
    inode = msgspec.structs.replace(md.create(b"g"), watched_ns=1)
    entry = records.TrashEntry(m.TrashKind.LINK, records.TrashRow(1, md.d, b"g"), inode)
    assert len(msgspec.msgpack.decode(records.INODE.encode(inode))) == 34
    assert len(msgspec.msgpack.decode(records.TRASH_ENTRY.encode(entry))[2]) == 34
