"""Write leases at the leader: while one is called back, and before all have reported to it."""

import trio

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.grace import GRACE_LOOKERS_MAX
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.ops.answers import InodePrefix
from shoalfs.mds.query.stored_replies import StoredListing

FILE, DIRECTORY = InodeId(5), InodeId(6)
WRITER, OTHER = SessionId(1), SessionId(2)


def record(ino):
    return InodePrefix(ino, 0o100644, nlink=1)


async def test_open_for_writing_during_a_recall_gets_no_write_lease(nursery):
    sessions = SessionTable(20_000)
    for session in (WRITER, OTHER):
        sessions.opened(session, "test", 0)
    coherence = Coherence(nursery, sessions, lambda: True, lambda: 0)
    assert coherence.may_write_at_once(WRITER, FILE)
    with trio.move_on_after(0.01):
        await coherence.settle(OTHER, FILE)  # the writer is asked, and does not answer
    assert not coherence.may_write_at_once(OTHER, FILE)
    assert not coherence.may_write_at_once(WRITER, FILE)
    nursery.cancel_scope.cancel()


async def test_names_are_not_leased_before_all_have_reported(nursery):
    """What a session has made in the directory and is about to report would stay unknown to whoever was told before."""
    sessions = SessionTable(20_000)
    sessions.lead([(WRITER, "test"), (OTHER, "test")], 0)
    sessions.renew(OTHER, (), 0)
    coherence = Coherence(nursery, sessions, lambda: True, lambda: 0)
    assert not coherence.looked_up(m.Lookup(ROOT, DIRECTORY, b"f", OTHER), None).name_leased
    listing = coherence.listed(m.ReadDir(ROOT, DIRECTORY, 0, 10, OTHER), StoredListing((), eof=True))
    assert not listing.leased
    coherence.restore_writes(WRITER, [DIRECTORY])
    sessions.renew(WRITER, (), 0)
    assert not coherence.looked_up(m.Lookup(ROOT, DIRECTORY, b"f", OTHER), None).name_leased, "it is the other's own"
    assert coherence.table.writer(DIRECTORY) == WRITER
    nursery.cancel_scope.cancel()


async def test_holders_of_attributes_hear_of_changes_without_a_request(nursery):
    sessions = SessionTable(20_000)
    for session in (WRITER, OTHER):
        sessions.opened(session, "test", 0)
    coherence = Coherence(nursery, sessions, lambda: True, lambda: 0)
    assert coherence.lease(WRITER, record(FILE))
    assert coherence.lease(OTHER, record(DIRECTORY))
    told = []
    coherence.recalls.push = lambda session, what, done, **_: told.append((session, what.inodes, done))
    coherence.attributes_changed(FILE)
    ((session, inodes, done),) = told
    assert (session, inodes) == (WRITER, {FILE})
    assert not coherence.lease(OTHER, record(FILE)), "what is being called back is not given to others"
    done()
    assert coherence.lease(OTHER, record(FILE))
    coherence.attributes_changed(InodeId(77))
    assert len(told) == 1
    assert coherence.lease(OTHER, record(InodeId(77)))
    nursery.cancel_scope.cancel()


async def test_crowd_that_waits_for_reports_takes_few_steps_and_does_not_hold_up_the_last_to_report(autojump_clock):
    sessions, looks, settled = SessionTable(20_000), [], []
    crowd = [SessionId(number) for number in range(3, 1_000)]
    sessions.lead([(session, "test") for session in (WRITER, OTHER, *crowd)], 0)

    async def settle(session):
        await coherence.settle(session, FILE)
        settled.append(session)

    async with trio.open_nursery() as nursery:
        coherence = Coherence(nursery, sessions, lambda: looks.append(None) or True, lambda: 0)
        for session in (*crowd, OTHER):
            nursery.start_soon(settle, session)
            await trio.sleep(0.0001)
        for session in crowd:
            sessions.renew(session, (), 0)
        await trio.sleep(1)
        assert not settled
        sessions.renew(WRITER, (), 0)
        await trio.sleep(1)
        assert settled == [OTHER]
        sessions.renew(OTHER, (), 0)
        await trio.sleep(0.1)
        assert len(settled) == len(crowd) + 1
    assert len(looks) < 120 * GRACE_LOOKERS_MAX
