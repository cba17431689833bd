"""A removed file whose chunks something else keeps is not given up for space: that would free nothing."""

import pytest

from harness.in_process.metadata import ROOT
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.mds import messages as m
from shoalfs.mds.model.history.coverage import History, all_snapshots
from shoalfs.mds.query import trash
from unit.mds.space.test_reclaim import HOLDER, Leader, pause_holder


class Pool(Leader):
    def __init__(self, retention_ms=1 << 30):
        super().__init__()
        self.state.history = lambda: self.md.read(lambda txn, _: History(all_snapshots(txn)), None)
        self.md.do(m.Upkeep(trash_retention_ms=retention_ms), session=0)

    def snapshot(self):
        generation = self.md.do(m.CreateSnapshot("s", ROOT_INODE, b"/"), session=0).generation
        self.md.do(m.ConfirmSnapshot(generation), session=0)
        return generation

    def clone(self, source, name):
        self.md.do(m.CloneRange(source, ino := self.md.create(name).ino, 0, 0, 10 * MIB))
        return ino

    def unlink(self, *names):
        for name in names:
            self.md.do(m.Unlink(ROOT, ROOT_INODE, name))

    def left(self, looks=2):
        """In the trash, after so many looks at a pool that stays nearly full."""
        for _ in range(looks):
            if wanted_bytes := self.gives_way(95):
                self.state.pressure.trash_wanted_bytes[1] = wanted_bytes
            for proposal in self.rounds.yield_trash():
                for request in proposal.requests:
                    self.md.do(request, session=0)
        return [item.name for item in self.md.read(trash.list_trash, m.ListTrash()).items]


def test_trash_in_a_snapshot_stays_until_that_is_removed():
    pool = Pool()
    pool.large(b"held")
    changed = pool.large(b"changed")
    generation = pool.snapshot()
    pool.md.write(changed, 0, 10 * MIB)
    pool.large(b"newer")
    pool.unlink(b"held", b"changed", b"newer")
    assert pool.left(1) == [b"held"]
    assert pool.left(1) == [b"held"]
    pool.md.do(m.RemoveSnapshot(generation), session=0)
    assert pool.left(1) == []


def test_trash_with_a_clone_stays_until_that_is_overwritten():
    pool = Pool()
    copy = pool.clone(pool.large(b"f"), b"copy")
    pool.unlink(b"f")
    assert pool.left() == [b"f"]
    pool.fill(98)
    assert not pool.is_freeing()
    pool.md.write(copy, 0, 10 * MIB)
    assert pool.left(15) == []


def test_clones_in_the_trash_go_together():
    pool = Pool()
    pool.clone(pool.large(b"f"), b"copy")
    pool.clone(pool.large(b"other"), b"named")
    pool.unlink(b"f", b"other", b"copy")
    assert pool.left(1) == [b"other"]


@pytest.mark.parametrize("pieces", [2, 300])
def test_file_that_has_many_extents_of_a_chunk_goes(pieces):
    pool = Pool()
    ino = pool.large(b"f")
    for at in range(pieces):
        pool.md.do(m.Allocate(ino, (2 * at + 1) * 4096, 4096, 3, 0))
    pool.unlink(b"f")
    assert pool.left(1) == []


def test_trash_that_a_living_client_has_open_stays_until_it_is_closed():
    pool = Pool()
    pool.state.sessions.hold(pool.md.session, ino := pool.large(b"f"))
    pool.unlink(b"f")
    assert pool.left() == [b"f"]
    pool.fill(98)
    assert not pool.is_freeing()
    pool.state.sessions.release(pool.md.session, [ino])
    assert pool.is_freeing()
    assert pool.left(1) == []


@pytest.mark.parametrize("keeper", ["snapshot", "clone"])
@pytest.mark.parametrize("is_own", [False, True])
def test_silent_client_keeps_a_removed_file_that_frees_nothing(keeper, is_own):
    pool = Pool(retention_ms=0)
    sessions, ino = pool.state.sessions, pool.large(b"f")
    pool.snapshot() if keeper == "snapshot" else pool.clone(ino, b"copy")
    sessions.opened(HOLDER, "test", 0)
    sessions.hold(HOLDER, ino)
    pool.unlink(b"f")
    sessions.note_removed(HOLDER if is_own else pool.md.session, ino)
    pause_holder(pool, 700)
    pool.fill(98)
    assert not pool.is_freeing()
    pool.gives_way(98)
    assert sessions.may_be_open(ino)
