"""Before a snapshot, the leader asks exactly the sessions that may keep changes, until each has committed them."""

from types import SimpleNamespace

import trio

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME, shown
from shoalfs.mds import messages as m
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.commit_all import commit_all
from shoalfs.mds.leases.session_table import SessionTable

FILE = InodeId(5)
WRITER, READER = SessionId(1), SessionId(2)


class Leader:
    """A new one. Its sessions answer with ``is_done``."""

    def __init__(self, nursery):
        self.sessions = SessionTable(20_000)
        self.sessions.lead([(WRITER, "test"), (READER, "test")], 0)
        self.coherence = Coherence(nursery, self.sessions, lambda: True, lambda: 0)
        self.asked, self.is_done = [], True
        for session in (WRITER, READER):
            self.coherence.recalls.heard(session, self)

    async def call(self, method, request, *, timeout_ms, on_answer):
        self.asked.append((request.session, request.ino))
        return SimpleNamespace(body=m.WrittenBack(self.is_done))

    def hear_reports(self):
        for session in (WRITER, READER):
            self.sessions.renew(session, (), 0)
        self.coherence.restore_writes(WRITER, [FILE])

    async def commits(self):
        """Whether it ends, and the sessions for which it still waits."""
        with trio.move_on_after(1) as scope:
            await commit_all(self.coherence, self.sessions, waiting := set())
        return not scope.cancelled_caught, waiting


async def test_new_leader_waits_for_reports_and_asks_writers_only(nursery, autojump_clock):
    leader = Leader(nursery)
    assert await leader.commits() == (False, set())
    leader.hear_reports()
    assert await leader.commits() == (True, set())
    assert (leader.asked, leader.coherence.table.writer(FILE)) == ([(WRITER, m.ALL_WRITES)], WRITER)


async def test_session_that_failed_a_recall_is_asked_until_it_commits(nursery, autojump_clock):
    leader = Leader(nursery)
    leader.hear_reports()
    leader.is_done = False
    await leader.coherence.settle(READER, FILE)
    assert leader.coherence.table.writer(FILE) is None
    for _ in range(2):
        assert await leader.commits() == (False, {WRITER})
    leader.is_done = True
    assert await leader.commits() == (True, set())
    assert not leader.coherence.recalls.behind


async def test_lists_of_snapshots_get_no_lease_and_their_files_no_write_lease(nursery):
    table = Leader(nursery).coherence.table
    assert not table.lease_names(READER, FILE, SNAPSHOTS_NAME, 0)
    assert not table.lease_names(READER, shown(0, FILE), b"name", 0)
    assert not table.lease_inode(READER, shown(0, FILE))
    assert (table.lease_inode(READER, shown(1, FILE)), table.lease_write(READER, shown(1, FILE))) == (True, False)
