"""What is told of repair: what is missing, and targets that have no room for what they lack."""

from harness.in_process.invented import hear
from harness.in_process.metadata import Metadata
from shoalfs.base.errors import ChunkMissing, TargetFull
from shoalfs.base.ids import chunk_pg
from shoalfs.base.limits import COPY_RETRY_MS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.redundancy.re_replication import COPY_RETRY_MS_MIN, ReReplication
from shoalfs.mds.redundancy.target_view import LACK_CERTAIN_MS
from shoalfs.mds.store import keys


class OneLeader:
    def __init__(self, targets=2, lacking=1):
        self.md = Metadata()
        self.md.add_targets(targets)
        self.ino = self.md.create(b"f").ino
        self.md.write(self.ino, 0, 100)
        self.index = MapIndex(self.md.map())
        self.repairs = ReReplication(1 << 30)
        self.now_ms = 10 * LACK_CERTAIN_MS
        if lacking:
            self.hear(target=lacking, inventory_through=keys.U64_MAX)

    def hear(self, target=1, used_bytes=1000, **fields):
        report = m.TargetReport(target, 1, 1 << 40, used_bytes, 0, map_epoch=self.index.epoch, **fields)
        with self.md.store.read() as txn:
            hear(self.repairs, txn, self.index, report, self.now_ms)

    def order(self):
        self.now_ms += LACK_CERTAIN_MS
        with self.md.store.read() as txn:
            (order,) = self.repairs.orders(txn, self.index, 1, self.now_ms, lambda _: True)
        return order.chunk

    def full(self):
        return self.repairs.status(self.index, self.now_ms, lambda _: True).full_targets


def test_gaps_name_what_is_missing_and_who_was_not_compared():
    leader = OneLeader()
    chunk = leader.order()
    assert leader.repairs.gaps(leader.index, leader.now_ms, (1, 2)) == m.Gaps(((1, chunk_pg(chunk)),), (2,))
    leader.hear(copied=(chunk,))
    assert leader.repairs.gaps(leader.index, leader.now_ms, (1,)) == m.Gaps()


def test_a_target_is_full_until_its_next_copy_is_made():
    leader = OneLeader()
    assert leader.full() == ()
    chunk = leader.order()
    leader.hear(not_copied=(m.CopyFailed(chunk, 0, TargetFull.code),))
    assert leader.full() == (1,)
    leader.now_ms += COPY_RETRY_MS_MIN
    leader.order()
    assert leader.full() == (1,), "it is tried again, and was not heard of yet"
    leader.hear(copied=(chunk,))
    assert leader.full() == ()


def test_copy_without_room_is_retried_as_soon_as_space_was_freed():
    leader = OneLeader()
    for _ in range(5):  # the pause doubles each time
        chunk = leader.order()
        leader.hear(not_copied=(m.CopyFailed(chunk, 0, TargetFull.code),))
        leader.now_ms += COPY_RETRY_MS_MAX
    chunk = leader.order()
    leader.hear(not_copied=(m.CopyFailed(chunk, 0, TargetFull.code),))
    leader.hear()
    assert leader.full() == (1,)
    leader.hear(used_bytes=999)
    assert leader.full() == ()
    assert leader.order() == chunk


def test_target_that_was_full_and_then_failed_is_full_no_longer():
    """Thin devices say ENOSPC before they fail. No later heartbeat of the target takes that back."""
    leader = OneLeader(targets=3)
    leader.hear(not_copied=(m.CopyFailed(leader.order(), 0, TargetFull.code),))
    assert leader.full() == (1,)
    silent = leader.repairs.status(leader.index, leader.now_ms, lambda target: target != 1)
    assert silent.full_targets == (), "room would not help it"
    group = leader.index.groups[1]
    leader.md.do(m.ChangeGroup(1, group.epoch, (2, 3)), session=0)
    leader.index = MapIndex(leader.md.map())
    assert leader.full() == (), "others have taken its place"


def test_other_faults_do_not_make_it_full():
    leader = OneLeader()
    chunk = leader.order()
    leader.hear(not_copied=(m.CopyFailed(chunk, 0, ChunkMissing.code),))
    assert leader.full() == ()
    leader.now_ms += COPY_RETRY_MS_MIN
    leader.order()
    leader.hear(not_copied=(m.CopyFailed(chunk, 2, TargetFull.code),))
    assert leader.full() == (), "a source that is full can be read"


def test_chunks_of_a_silent_target_are_not_being_copied():
    leader = OneLeader()
    leader.now_ms += LACK_CERTAIN_MS
    both = leader.repairs.status(leader.index, leader.now_ms, lambda _: True)
    assert (both.missing_chunks, both.missing_bytes, both.last_copies, both.lost_chunks) == (1, 100, 1, 0)
    assert both.eta_s is None, "nothing was copied lately"
    away = leader.repairs.status(leader.index, leader.now_ms, lambda target: target != 1)
    assert (away.missing_chunks, away.missing_bytes, away.last_copies, away.eta_s) == (0, 0, 1, 0)
    other = leader.repairs.status(leader.index, leader.now_ms, lambda target: target != 2)
    assert (other.missing_chunks, other.lost_chunks) == (1, 1), "the good copy is out of reach"


def test_copies_of_moves_are_told_apart():
    """Two targets have the chunk, as many as should, and the third is to have it in the place of one that leaves."""
    leader = OneLeader(targets=3, lacking=0)
    group = next(g for g in leader.index.map.groups if g.id == 1)
    (third,) = {1, 2, 3} - set(group.targets)
    leader.md.do(m.ChangeGroup(1, group.epoch, (third, group.targets[1])), session=0)
    leader.index = MapIndex(leader.md.map())
    leader.hear(target=third, inventory_through=keys.U64_MAX)
    leader.now_ms += LACK_CERTAIN_MS
    found = leader.repairs.status(leader.index, leader.now_ms, lambda _: True)
    assert (found.missing_chunks, found.moving_chunks, found.last_copies) == (1, 1, 0)
    found = leader.repairs.status(leader.index, leader.now_ms, lambda target: target != group.targets[0])
    assert (found.missing_chunks, found.moving_chunks, found.last_copies) == (1, 0, 1), "who leaves is gone"
