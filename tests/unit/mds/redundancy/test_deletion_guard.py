"""The brake on mass deletion: when it is pulled, what it stops, what a release means."""

import msgspec
import pytest

from harness.in_process.metadata import Metadata
from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import TargetId, chunk_id
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.heartbeats import Heartbeats
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages.heartbeat import encoded_ids
from shoalfs.mds.model import extents as extent_rows
from shoalfs.mds.query import reads, scans
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.redundancy.deletion_guard import BRAKE_CHUNKS_MIN
from shoalfs.mds.redundancy.target_table import TargetTable
from shoalfs.mds.store import keys, records

STORED = 300_000  # chunks, on each of two of the three targets


@pytest.fixture
def md():
    md = Metadata()
    md.add_targets(3)
    return md


def report(md, number, chunks, **fields):
    (target,) = [t for t in md.map().targets if t.id == number]
    return m.TargetReport(target.id, target.epoch, 1 << 40, 0, chunks, **fields)


def heard(md, chunks=STORED * 2 // 3):
    table = TargetTable()
    for number in (1, 2, 3):
        table.report(report(md, number, chunks), 0)
    return table


def make_garbage(md, first, count, since_ns, *, removed=True):
    with md.store.write() as txn:
        chunks = [chunk_id(1, first + i) for i in range(count)]
        extent_rows.add_garbage(txn, chunks, since_ns, merged=not removed, removed=removed)


def reason(md, table):
    return md.read(lambda txn, _: deletion_guard.reason_to_delay(txn, MapIndex(md.map()), table), None)


def upkeep(md, **fields):
    return md.do(m.Upkeep(**fields), session=0)


def test_a_usual_share_goes(md):
    make_garbage(md, 1, STORED * 5 // 100 - 1, 5)
    assert reason(md, heard(md)) == ""


def test_an_unusual_share_is_held(md):
    make_garbage(md, 1, STORED * 5 // 100 + 1, 5)
    assert "would be deleted at once" in reason(md, heard(md))


@pytest.mark.long
def test_what_is_of_no_removed_file_does_not_count(md):
    """Files that grow by a line at a time, and databases, leave more garbage than they hold chunks."""
    make_garbage(md, 1, STORED, 5, removed=False)
    assert reason(md, heard(md)) == ""
    make_garbage(md, STORED + 1, STORED * 5 // 100 - 1, 6)
    assert reason(md, heard(md)) == ""
    room = md.read(lambda txn, _: deletion_guard.room(txn, MapIndex(md.map()), heard(md)), None)
    assert room.chunks == 1
    make_garbage(md, 2 * STORED, 2, 7)
    assert "would be deleted at once" in reason(md, heard(md))


def counted(md):
    """As a whole check finds it, too."""
    assert not md.findings()
    return md.read(lambda txn, _: scans.counts(txn).removed_garbage, None)


def test_only_chunks_of_removed_files_are_counted(md):
    ino = md.create(b"database").ino
    for _ in range(5):
        md.write(ino, 0, 10)
    md.write(ino, 10, 10)
    md.do(m.SetAttr(m.ROOT_CREDENTIALS, ino, size_bytes=5))
    assert md.read(lambda txn, _: scans.counts(txn).garbage_chunks, None) == 5
    assert counted(md) == 0
    md.do(m.Unlink(m.ROOT_CREDENTIALS, 1, b"database"))
    md.do(m.Reap(ino), session=0)
    assert counted(md) == 1


def test_the_count_follows_releases_and_deletions(md):
    stray = [md.chunk() for _ in range(4)]
    md.do(m.EndSession(md.session), session=0)

    def told(op, *chunks):
        md.do(m.ChunkList(chunks), op=op, session=0)
        return counted(md)

    assert told(m.Op.ADD_GARBAGE, *stray[:3]) == 3
    assert told(m.Op.DROP_GARBAGE, stray[0]) == 2
    upkeep(md, deletions_held=False, deletions_released_ns=m.NOW)
    assert counted(md) == 0
    assert told(m.Op.ADD_GARBAGE, stray[3]) == 1
    assert told(m.Op.DROP_GARBAGE, stray[1]) == 1, "it was released"
    assert told(m.Op.DROP_GARBAGE, stray[3]) == 0
    assert told(m.Op.DROP_GARBAGE, stray[2]) == 0


@pytest.mark.parametrize(("chunks", "is_delayed"), [(800, False), (801, True)])
def test_few_large_chunks_count_by_their_bytes(md, chunks, is_delayed):
    table, ino = heard(md), md.create(b"checkpoint").ino
    for number in (1, 2, 3):
        table.report(report(md, number, STORED, stored_bytes=(2001 << 30) // 3), 0)
    first = md.do(m.ReserveChunks(chunks)).first_sequence
    md.commit(ino, *(md.extent(chunk_id(1, first + at), at << 26, 1 << 26) for at in range(chunks)))
    md.do(m.Unlink(m.ROOT_CREDENTIALS, 1, b"checkpoint"))
    while not md.do(m.Reap(ino), session=0).done:
        pass
    assert counted(md) == chunks
    assert ("more than 50 of about 1000 GiB" in reason(md, table)) == is_delayed
    upkeep(md, deletions_held=False, deletions_released_ns=m.NOW)
    assert (counted(md), reason(md, table)) == (0, "")


def test_rows_without_sizes_are_stored_as_by_the_release_before():
    assert records.GARBAGE.encode(records.GarbageRow(5, scratch=True)) == msgspec.msgpack.encode(
        (5, False, False, True)
    )
    assert records.COUNTERS.values(records.Counters(2, held_bytes=7))[-1] == 7


def test_few_chunks_go_whatever_their_share(md):
    make_garbage(md, 1, BRAKE_CHUNKS_MIN, 5)
    assert reason(md, heard(md, chunks=0)) == ""


def test_the_share_can_be_set(md):
    make_garbage(md, 1, STORED * 6 // 100, 5)
    upkeep(md, brake_percent=10)
    assert reason(md, heard(md)) == ""
    upkeep(md, brake_percent=1)
    assert reason(md, heard(md))
    upkeep(md, brake_percent=100)
    assert reason(md, heard(md, chunks=0)) == ""
    with pytest.raises(BadMessage):
        upkeep(md, brake_percent=0)


@pytest.mark.long
def test_released_deletions_do_not_count_again_and_later_ones_do(md):
    make_garbage(md, 1, STORED // 10, md.now_ns)
    assert reason(md, heard(md))
    upkeep(md, deletions_held=True, held_reason="why")
    held = upkeep(md, deletions_held=False, deletions_released_ns=m.NOW)
    assert (held.deletions_held, held.held_reason, held.deletions_released_ns) == (False, "", md.now_ns)
    assert reason(md, heard(md)) == ""
    make_garbage(md, STORED, STORED // 10, md.now_ns + 1)
    assert reason(md, heard(md))


def test_nothing_is_judged_before_all_targets_were_heard(md):
    table = TargetTable()
    index = MapIndex(md.map())
    table.report(report(md, 1, 5), 0)
    assert not deletion_guard.all_heard(index, table)
    assert deletion_guard.all_heard(index, heard(md))
    for number in (2, 3):
        md.do(m.SetTargetState(TargetId(number), m.TargetState.DOWN), session=0)
    assert deletion_guard.all_heard(MapIndex(md.map()), table)


def test_held_deletion_orders_nothing_and_adds_no_garbage(md):
    state = LeaderState(SessionTable(20_000))
    with md.store.read() as txn:
        state.lead(txn, 1, 0)
    beats = Heartbeats(state, lambda: 0)
    stray = md.chunk()
    ino = md.create(b"file").ino
    md.write(ino, 0, 10)
    (gone,) = md.read(reads.get_extents, m.GetExtents(ino, 0, 10))[0].extents
    md.write(ino, 0, 10)  # the first chunk is garbage
    md.do(m.EndSession(md.session), session=0)  # what it reserved and did not commit can never be used
    group = next(g for g in md.map().groups if g.id == 1)

    def orders():
        state.garbage.add([gone.chunk], MapIndex(md.map()))
        target = group.targets[0]
        listed = encoded_ids([stray])
        inventory = {"inventory": listed, "inventory_through": keys.U64_MAX, "inventory_hashes": b"h" * 16}
        request = m.Heartbeat("node", (report(md, target, 1, **inventory),))
        with md.store.read() as txn:
            return beats.heartbeat(txn, request).orders[0].delete

    upkeep(md, deletions_held=True)
    assert orders() == ()
    assert not state.strays
    upkeep(md, deletions_held=False, deletions_released_ns=m.NOW)
    assert orders() == (gone.chunk,)
    assert stray in state.strays


def test_garbage_of_an_older_release_does_not_count():
    """It held deletion itself if that was too much."""
    assert not msgspec.msgpack.decode(msgspec.msgpack.encode((5, False)), type=records.GarbageRow).removed


def test_an_older_release_reads_what_is_stored_now():
    old = msgspec.msgpack.encode((True, 5))
    assert msgspec.msgpack.decode(old, type=m.Upkeep) == m.Upkeep(True, 5)
