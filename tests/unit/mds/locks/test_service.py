"""Locks between clients and leaders that change: the real client and the real service, called directly."""

import errno
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from shoalfs.base.errors import BadMessage, PosixError, SessionGone
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LOCK_PARK_MS, SESSION_TTL_MS
from shoalfs.mds import messages as m
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.locks.client import LockClient
from shoalfs.mds.locks.service import LOCK_WAITS_PER_SESSION_MAX, LeaderLocks, LockService

F = InodeId(7)


class Answer:
    def __init__(self, body):
        self.body = body


class Group:
    """The metadata group: one leader at a time, begun anew by :meth:`fail_over`."""

    def __init__(self):
        self.term = 0
        self.sessions = []
        self.now_ms = 0
        self.inodes = {}
        self.lose_answers = False
        self.hold_next = None  # an event that the next request waits for, as it would for a recall
        self.fail_over()

    def fail_over(self):
        self.term += 1
        self.locks = LeaderLocks()
        self.locks.lead(self.term, self.sessions)
        self.service = LockService(
            self.locks,
            SessionTable(SESSION_TTL_MS),
            self.lead,
            self.hear,
            lambda: self.now_ms,
            SimpleNamespace(find=self.inodes.get, writer=lambda ino: None, uncached=lambda session, ino: None),
            lambda: self.hold_next is None,
        )

    async def lead(self):
        held, self.hold_next = self.hold_next, None
        if held is not None:
            await held.wait()

    def hear(self, call, session):
        if session not in self.sessions:
            raise SessionGone

    def end(self, session):
        self.sessions.remove(session)
        self.locks.ended(session)

    def client(self):
        session = len(self.sessions) + 1
        self.sessions.append(session)
        self.locks.opened(session)
        return Client(self, session)


class Client:
    """What an MdsClient is for its locks."""

    def __init__(self, group, session):
        self.group = group
        self.session = session
        self.lost = []
        self.locks = LockClient(self, lambda locks, reason: self.lost.extend(lock.ino for lock in locks))

    async def wait_leased(self):
        """Its lease never ends."""

    async def read(self, method, request):
        service = self.group.service
        handler = {
            m.SET_LOCK: service._set,
            m.GET_LOCK: service._test,
            m.CANCEL_LOCK: service._cancel,
            m.RECLAIM_LOCKS: service._reclaim,
        }[method]
        answer = Answer(await handler(SimpleNamespace(peer=self), request, b""))
        if self.group.lose_answers:
            await trio.sleep_forever()
        return answer


def ex(owner=1, start=0, end=m.LOCK_END, *, flock=False, ino=F):
    return m.Lock(ino, flock, owner, start, end, m.LockKind.WRITE, 4)


def sh(*args, **options):
    return _kind(ex(*args, **options), m.LockKind.READ)


def un(*args, **options):
    return _kind(ex(*args, **options), m.LockKind.UNLOCK)


def _kind(lock, kind):
    return m.Lock(lock.ino, lock.flock, lock.owner, lock.start_bytes, lock.end_bytes, kind, lock.pid)


@pytest.fixture
def group():
    return Group()


async def settled():
    await trio.testing.wait_all_tasks_blocked()


async def test_a_lock_keeps_others_out(group):
    one, two = group.client(), group.client()
    assert await one.locks.set(ex()) is None
    assert (await two.locks.set(sh())).kind == m.LockKind.WRITE
    assert (await two.locks.test(ex())).pid == 0
    assert (await one.locks.test(ex(owner=2))).pid == 4
    await one.locks.set(un())
    assert await two.locks.set(ex()) is None
    assert one.locks.holds(F, 1, flock=False) is False
    assert two.locks.holds(F, 1, flock=False) is True


async def test_waiting_lock_is_granted_at_the_unlock_without_polling(group, autojump_clock):
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.locks.wait, ex())
        await trio.sleep(3 * LOCK_PARK_MS / 1000)
        assert not two.locks.holds(F, 1, flock=False)
        began = trio.current_time()
        await one.locks.set(un())
    assert trio.current_time() == began


async def test_an_interrupted_wait_leaves_nothing(group, autojump_clock):
    one, two, three = group.client(), group.client(), group.client()
    await one.locks.set(ex())
    with trio.move_on_after(1) as scope:
        await two.locks.wait(ex())
    assert scope.cancelled_caught
    await one.locks.set(un())
    assert await three.locks.set(ex()) is None


async def test_an_interrupt_that_comes_too_late_is_none(group):
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:

            async def both():
                await settled()
                group.locks.set(1, un())  # granted, and the answer is on its way
                scope.cancel()

            nursery.start_soon(both)
            await two.locks.wait(ex())
            taken = two.locks.holds(F, 1, flock=False)
    assert taken


@pytest.mark.parametrize(("first", "then"), [(ex(), un()), (un(), ex())], ids=["lock", "unlock"])
async def test_an_attempt_that_was_given_up_does_not_undo_later_requests(group, first, then):
    one = group.client()
    group.hold_next = held = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.read, m.SET_LOCK, m.SetLock(one.session, group.term, first))
        await settled()
        await one.locks.set(first)
        await one.locks.set(then)
        held.set()
    assert group.locks.is_locked(F) == (then == ex())


@pytest.mark.parametrize(("method", "end"), [(m.CANCEL_LOCK, m.CancelLock(2, 9)), (m.SET_LOCK, m.SetLock(2, 1, un()))])
async def test_a_wait_that_has_ended_gets_no_lock(group, method, end):
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.read, m.SET_LOCK, m.SetLock(two.session, group.term, ex(), 9))
        await settled()
        await two.read(method, end)
        group.locks.set(one.session, un())
    assert not group.locks.is_locked(F)


async def test_a_repeated_wait_stays_in_the_queue(group, autojump_clock):
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(two.read, m.SET_LOCK, m.SetLock(two.session, group.term, ex(), 9))
            await settled()
        await one.locks.set(un())
    assert group.locks.holders(F) == {two.session}


async def test_a_new_leader_gives_nothing_out_until_it_knows_all(group, autojump_clock):
    one, two, three = group.client(), group.client(), group.client()
    await one.locks.set(ex(end=9))
    await two.locks.set(ex(start=10, flock=False))
    group.fail_over()
    async with trio.open_nursery() as nursery:
        conflicts = []

        async def ask():
            conflicts.append(await three.locks.set(sh(end=0)))

        nursery.start_soon(ask)
        await trio.sleep(1)
        assert conflicts == []
        await one.locks.leader_is(group.term)
        await two.locks.leader_is(group.term)
    assert conflicts[0].end_bytes == 9
    await one.locks.set(un())
    assert await three.locks.set(sh(end=0)) is None


async def test_dead_session_delays_locks_until_it_has_ended(group, autojump_clock):
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    group.fail_over()
    group.now_ms += 2 * SESSION_TTL_MS
    with trio.move_on_after(10) as waiting:
        await two.locks.set(ex())
    assert waiting.cancelled_caught
    group.end(one.session)
    assert await two.locks.set(ex()) is None


async def test_an_ended_session_frees_and_wakes(group):
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.locks.wait, ex())
        await settled()
        group.end(one.session)
    with pytest.raises(SessionGone):
        await one.locks.set(ex())
    one.locks.session_lost()
    assert one.lost == [F]


async def test_who_waits_goes_over_to_the_new_leader(group, autojump_clock):
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.locks.wait, ex())
        await settled()
        group.fail_over()
        began = trio.current_time()
        await one.locks.leader_is(group.term)
        await two.locks.leader_is(group.term)
        await settled()
        await one.locks.set(un())
    assert trio.current_time() - began < 1
    assert two.locks.holds(F, 1, flock=False)


async def test_unheard_grant_is_not_held_after_a_change_of_leader(group, autojump_clock):
    one, two = group.client(), group.client()
    await one.locks.set(ex(end=0))  # both have spoken with the leader
    await two.locks.set(ex(owner=9, start=5, end=5))
    group.lose_answers = True
    with trio.move_on_after(1):
        await one.locks.set(ex(start=8, end=8))
    group.lose_answers = False
    group.fail_over()
    await one.locks.leader_is(group.term)
    await two.locks.leader_is(group.term)
    assert await two.locks.set(ex(start=8, end=8)) is None
    assert (await two.locks.set(ex(end=0))) is not None


async def test_circles_are_refused(group):
    one, two = group.client(), group.client()
    await one.locks.set(ex(end=0))
    await two.locks.set(ex(start=1, end=1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.locks.wait, ex(start=1, end=1))
        await settled()
        with pytest.raises(PosixError) as raised:
            await two.locks.wait(ex(end=0))
        assert raised.value.errno == errno.EDEADLK
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("at_leader", [LOCK_WAITS_PER_SESSION_MAX, 5])
async def test_more_waits_than_the_leader_takes_all_get_the_lock(group, monkeypatch, autojump_clock, at_leader):
    monkeypatch.setattr("shoalfs.mds.locks.service.LOCK_WAITS_PER_SESSION_MAX", at_leader)
    one, two, served = group.client(), group.client(), set()

    async def use(owner):
        await two.locks.wait(ex(owner, end=9))
        served.add(owner)
        await two.locks.set(un(owner))

    await one.locks.set(ex(end=9))
    async with trio.open_nursery() as nursery:
        for owner in range(256):
            nursery.start_soon(use, owner)
        await settled()
        assert 0 < group.service._locks._table.waits(two.session) <= at_leader
        with trio.fail_after(0.01):
            await two.locks.wait(ex(1000, start=20))
        assert not served
        await one.locks.set(un())
    assert len(served) == 256


@pytest.mark.parametrize("wrong", [ex(start=-1), ex(start=5, end=4), ex(end=m.LOCK_END + 1), _kind(ex(), 3)])
async def test_what_is_no_lock_is_refused(group, wrong):
    with pytest.raises(BadMessage):
        await group.client().locks.test(wrong)


async def test_a_flock_is_given_back_before_another_kind_is_asked_for(group):
    one, two = group.client(), group.client()
    await one.locks.set(sh(flock=True))
    await two.locks.set(sh(flock=True))
    assert await one.locks.set(ex(flock=True)) is not None
    assert not one.locks.holds(F, 1, flock=True)
    assert await two.locks.set(ex(flock=True)) is None


def made(ino, nlink, made_ns):
    directory = m.Inode(1, 0o40755, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1)
    inode = m.new_inode(directory, ino=ino, mode=0o100600, uid=0, gid=0, now_ns=made_ns, pool=1, nlink=nlink)
    return {ino: inode}


async def test_who_removed_a_lock_file_lets_others_have_the_next_one(group, autojump_clock):
    """It asks first, and waits until somebody else has come, or for a moment."""
    one, two = group.client(), group.client()
    await one.locks.set(ex())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.locks.wait, ex())
        await settled()
        group.inodes |= made(F, 0, 1)
        await one.locks.set(un())
    await two.locks.set(un())
    group.inodes |= made(8, 1, 2) | made(9, 1, 3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.locks.wait, ex(ino=8))
        await settled()
        assert await two.locks.set(ex(ino=8)) is None
        began = trio.current_time()
        await settled()
        assert not one.locks.holds(8, 1, flock=False)
        await two.locks.set(un(ino=8))
    assert trio.current_time() == began
    await one.locks.wait(ex(ino=9))
    assert 0 < trio.current_time() - began < 0.1


@pytest.fixture
def small_messages(monkeypatch):
    monkeypatch.setattr(m, "RECLAIMED_LOCKS_MAX", 2)
    monkeypatch.setattr("shoalfs.mds.locks.client.RECLAIMED_LOCKS_MAX", 2)
    monkeypatch.setattr("shoalfs.mds.locks.service.LOCKS_PER_SESSION_MAX", 5)


async def test_session_gets_as_many_locks_as_it_can_reclaim(group, small_messages, autojump_clock):
    one, two, count = group.client(), group.client(), 5
    for ino in range(count):
        assert await one.locks.set(ex(ino=ino)) is None
    for take in (one.locks.set, one.locks.wait):
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.ENOLCK):
            await take(ex())
    group.fail_over()
    await one.locks.leader_is(group.term)
    assert not one.lost
    assert all([await two.locks.set(sh(ino=ino)) for ino in range(count)])


async def test_file_that_is_lost_in_one_part_keeps_no_lock_of_another(group, small_messages):
    one, two = group.client(), group.client()
    for at in range(5):
        await one.locks.set(ex(at, at, at))
    group.fail_over()
    group.locks.reclaim(two.session, [ex(1, 2, 2)], is_partial=False)
    await one.locks.leader_is(group.term)
    assert (one.lost, group.locks.holders(F)) == ([F] * 5, {two.session})
