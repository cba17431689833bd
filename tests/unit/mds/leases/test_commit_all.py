"""Before a snapshot, the leader asks exactly the sessions that may keep changes in its tree, until each has committed
them or is named."""

from types import SimpleNamespace

import trio

from harness.in_process.metadata import Metadata
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME, shown
from shoalfs.mds import messages as m
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.commit_all import Writers
from shoalfs.mds.leases.session_table import SessionTable

ROOT = m.ROOT_CREDENTIALS
WRITER, OUTSIDER, READER = SESSIONS = SessionId(1), SessionId(2), SessionId(3)


class Leader:
    """A new one, for a snapshot of /tree. WRITER has the write lease of /tree/sub/inside, OUTSIDER that of
    /other/outside. Both answer with ``reply``."""

    def __init__(self, nursery):
        self.md = md = Metadata()
        self.tree, self.other = (
            md.do(m.Mkdir(ROOT, ROOT_INODE, name, 0o755)).inode.ino for name in (b"tree", b"other")
        )
        sub = md.do(m.Mkdir(ROOT, self.tree, b"sub", 0o755)).inode.ino
        self.inside = md.create(b"inside", parent=sub).ino
        self.outside = md.create(b"outside", parent=self.other).ino
        self.sessions = SessionTable(20_000)
        self.sessions.lead([(session, f"client{session}") for session in SESSIONS], 0)
        self.coherence = Coherence(nursery, self.sessions, lambda: True, lambda: 0)
        self.asked, self.reply = set(), m.WrittenBack(done=True)
        for session in SESSIONS:
            self.coherence.recalls.heard(session, self)

    async def call(self, method, request, *, timeout_ms, on_answer):
        assert request.ino == m.ALL_WRITES
        self.asked.add(request.session)
        return SimpleNamespace(body=self.reply)

    def hear_reports(self):
        for session in SESSIONS:
            self.sessions.renew(session, (), 0)
        self.coherence.restore_writes(WRITER, [self.inside])
        self.coherence.restore_writes(OUTSIDER, [self.outside])
        return self

    async def commits(self):
        """Whether it ends, and the sessions for which it still waits."""
        self.writers = Writers(self.coherence, self.sessions, self.md.store.read, {self.tree})
        with trio.move_on_after(100) as scope:
            await self.writers.commit()
        return not scope.cancelled_caught, self.writers.waiting


async def test_new_leader_waits_for_reports_and_asks_the_writers_of_the_tree_only(nursery, autojump_clock):
    leader = Leader(nursery)
    assert await leader.commits() == (False, set())
    leader.hear_reports()
    assert await leader.commits() == (True, set())
    assert (leader.asked, leader.coherence.table.writer(leader.inside)) == ({WRITER}, WRITER)
    assert not leader.writers.missing(leader.tree)


async def test_writer_whose_files_are_moved_into_the_tree_is_asked_then(nursery, autojump_clock):
    leader = Leader(nursery).hear_reports()
    await leader.commits()
    assert not await leader.writers.commit_moved()
    leader.md.do(m.Rename(ROOT, ROOT_INODE, b"other", leader.tree, b"moved"))
    assert await leader.writers.commit_moved()
    assert leader.asked == {WRITER, OUTSIDER}


async def test_file_with_a_further_name_counts_as_in_the_tree(nursery, autojump_clock):
    leader = Leader(nursery).hear_reports()
    leader.md.do(m.Link(ROOT, leader.outside, ROOT_INODE, b"link"))
    await leader.commits()
    assert leader.asked == {WRITER, OUTSIDER}


async def test_writer_is_asked_until_it_commits_and_is_named_if_its_session_ends(nursery, autojump_clock):
    async def end_later():
        await trio.sleep(50)
        leader.sessions.ended(WRITER)

    leader = Leader(nursery).hear_reports()
    leader.reply = m.WrittenBack(done=False)
    assert await leader.commits() == (False, {WRITER})
    nursery.start_soon(end_later)
    assert await leader.commits() == (True, set())
    assert leader.writers.missing(leader.tree) == (m.MissingWrites(WRITER, "client1", has_ended=True),)


async def test_refused_bytes_are_passed_over_and_named_if_they_are_in_the_tree(nursery, autojump_clock):
    leader = Leader(nursery).hear_reports()
    for ino, named in ((leader.outside, ()), (leader.inside, (m.MissingWrites(WRITER, "client1", has_ended=False),))):
        leader.reply = m.WrittenBack(done=True, refused=(ino,))
        assert await leader.commits() == (True, set())
        assert leader.writers.missing(leader.tree) == named


async def test_lists_of_snapshots_get_no_lease_and_their_files_no_write_lease(nursery):
    table, file = Leader(nursery).coherence.table, InodeId(5)
    assert not table.lease_names(READER, file, SNAPSHOTS_NAME)
    assert not table.lease_names(READER, shown(0, file), b"name")
    assert not table.lease_inode(READER, shown(0, file))
    assert (table.lease_inode(READER, shown(1, file)), table.lease_write(READER, shown(1, file))) == (True, False)
