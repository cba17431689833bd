"""A small pool that jobs fill and empty, under the leader's real decisions about space.

Real: the state machine, the session table, the background tasks, early deletion and reclaiming. Invented: two disks
with the same chunks, and clients that send what mounts send. :class:`SpaceRules` judges what is lost.
"""

from collections import Counter
from itertools import count
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import trio
import trio.testing

from harness.in_process.metadata import ROOT, Metadata
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import KIB, MIB, SESSION_TTL_MS, fill_bytes_max
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.backup import dump_server
from shoalfs.mds.leader import upgrades
from shoalfs.mds.leader.background_plan import BackgroundPlan, Clock
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages.space import MakeRoom
from shoalfs.mds.model import store_format
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.query import scans
from shoalfs.mds.space.service import SpaceService
from sim.broken import Broken
from sim.data.space_rules import CAPACITY_BYTES, CHUNK_BYTES, SpaceRules

GRACE_MS = 900_000
TICK_MS = 250
_PATIENT_TICKS = 12  # answers without hope in a row, after which a mount gives up
_WAIT_MS_MAX = 60_000


class _Log(Metadata):
    """Entries have the world's time, and the cluster's version."""

    def __init__(self, version, now_ns):
        self._now_ns = now_ns
        with patch.object(store_format, "NEWEST_VERSION", version):
            super().__init__()

    def entry(self, commands):
        return self.apply(encode_entry(self._now_ns(), commands, cluster_version=self.machine.cluster_version))


class SpaceWorld:
    def __init__(self, seed):
        self.chance, self.now_ms, self._skipped_ms, self.met = Random(seed), 0, 0, Counter()
        self.clock = Clock(lambda: self.now_ms, lambda: (1 + self.now_ms + self._skipped_ms) * 1_000_000)
        self.md = _Log(OLDEST_VERSION if seed % 3 == 2 else NEWEST_VERSION, self.clock.now_ns)
        self.md.add_targets(2)
        self._targets, self._names = self.md.map().targets, count()
        self.rules = SpaceRules(lambda: self.now_ms + self._skipped_ms, self.met)
        self.files = {}  # by name: the inode, and its extents
        self.clients = [self.md.session, *(self._open_session(number) for number in range(3))]
        self.md.do(m.Upkeep(trash_retention_ms=self.chance.choice([0, 10**10, 10**10])), session=0)
        self.state = LeaderState(SessionTable(SESSION_TTL_MS))
        self._lead()

    def _open_session(self, number):
        return self.md.do(m.OpenSession(b"%16d" % number, "client"), session=0).session

    def _lead(self):
        state, store = self.state, self.md.store
        with store.read() as txn:
            state.lead(txn, state.term + 1, self.now_ms)
        self._plan = BackgroundPlan(store, state, self.clock, grace_ms=GRACE_MS, out_ms=1 << 40)
        self._service = SpaceService(
            store, state, self.clock, None, lambda: state.term, SimpleNamespace(add=lambda *_: None)
        )
        self._service._ask = self._ask

    async def _ask(self, asked, chunks, *, spares_silent):
        """No client has mapped a file."""
        if self.rules.paused.keys() & asked.intersection(self.state.sessions.live()):
            await self._pass(TICK_MS)
            return None
        return set()

    # --- time --------------------------------------------------------------------------------------------------------

    async def tick(self, step_ms=TICK_MS):
        await self._pass(step_ms)
        await self._service._delete_early()

    async def _pass(self, step_ms):
        self.now_ms += step_ms
        state, plan = self.state, self._plan
        for session in self.clients:
            if session not in self.rules.paused and state.sessions.accepts(session):
                state.sessions.renew(session, self.rules.opens(session), self.now_ms)
        self._heartbeats()
        for session in self.clients:
            if not state.sessions.accepts(session):
                self.rules.session_ended(session)
        for task in (plan.expire_sessions, plan.mark_silent, plan.yield_trash, plan.reap_orphans, plan.collect_garbage):
            self._propose(task())
        await self._service._give_way()

    def _heartbeats(self):
        """A report may be older than the deletions that come with it."""
        garbage, before_bytes = self.state.garbage, self.rules.used_bytes
        for target in self._targets:
            for chunk in (orders := garbage.orders(target.id)):
                self.rules.deleted(chunk)
            garbage.reported(target.id, orders)
        used_bytes = self.chance.choice([before_bytes, self.rules.used_bytes])
        for target in self._targets:
            report = m.TargetReport(target.id, target.epoch, CAPACITY_BYTES, used_bytes, len(self.rules.disk))
            self.state.targets.report(report, self.now_ms)

    def _propose(self, steps):
        outcomes = None
        while True:
            try:
                proposal = steps.send(outcomes)
            except StopIteration:
                return
            if proposal.op is m.Op.PURGE_TRASH:
                self.rules.purged([ino for request in proposal.requests for ino in request.inos])
            for request in proposal.requests if proposal.op is m.Op.REAP else ():
                self.rules.reaped(request.ino)
            outcomes = self._submit(0, [m.command_of(proposal.op, request) for request in proposal.requests])
            for request, outcome in zip(proposal.requests, outcomes, strict=True):
                if proposal.op is m.Op.REAP_MANY:
                    left = msgspec.msgpack.decode(outcome.body, type=m.ReapedMany).left
                    for ino in set(request.inos).difference(left):
                        self.rules.reaped(ino)

    def _submit(self, session, commands):
        return self.md.entry([(session, command) for command in commands]) if commands else []

    async def wait(self):
        for _ in range(self.chance.choice([8, 40])):
            await self.tick(1_000)

    async def wait_long(self):
        for _ in range(self.chance.choice([70, 110])):
            await self.tick(9_000)

    async def skip_hours(self):
        self._skipped_ms += self.chance.choice([1, 5, 13]) * 3_600_000
        await self.wait()

    # --- what programs do --------------------------------------------------------------------------------------------

    async def _store(self, size_bytes):
        """Returns a new chunk, or None for ENOSPC."""
        began_ms, idle, request = self.now_ms, 0, MakeRoom(self.md.session, 1, size_bytes)
        while self.rules.used_bytes + size_bytes > fill_bytes_max(CAPACITY_BYTES):
            await self.tick()
            idle = 0 if self.md.read(self._service._now().reclaim.make_room, request).is_freeing else idle + 1
            is_certain = not self.state.sessions.unreported  # else a mount's call would end those sessions
            if idle == _PATIENT_TICKS or self.now_ms - began_ms > _WAIT_MS_MAX:
                if is_certain:
                    self.rules.refused(size_bytes, self.now_ms - began_ms, is_upgraded=self._is_upgraded)
                return None
        self.rules.stored(chunk := self.md.chunk(), size_bytes)
        return chunk

    @property
    def _is_upgraded(self):
        return self.md.machine.cluster_version == NEWEST_VERSION

    async def _write(self, name, sizes_bytes):
        ino, extents = self.files[name]
        for at, size_bytes in enumerate(sizes_bytes):
            if (chunk := await self._store(size_bytes)) is None:
                return
            extents[at : at + 1] = [self.md.extent(chunk, at * CHUNK_BYTES, size_bytes)]
            self.md.commit(ino, extents[at])
            self.rules.written(ino, [one.chunk for one in extents])
            if at % 4 == 3:
                await self.tick()

    async def create(self, chunks=None, size_bytes=None):
        name = b"%d" % next(self._names)
        self.files[name] = self.md.create(name).ino, []
        self.rules.written(self.files[name][0], [])
        size_bytes = size_bytes or self.chance.choice([64 * KIB, MIB, CHUNK_BYTES, CHUNK_BYTES])
        await self._write(name, [size_bytes] * (chunks or self.chance.randint(1, 12)))
        return name

    async def fill(self):
        """As dd. Sometimes its file is removed again."""
        name = await self.create(CAPACITY_BYTES // CHUNK_BYTES, CHUNK_BYTES)
        if self.chance.random() < 0.7:
            self._unlink(name, self.md.session)

    async def grow(self):
        """A data set brings the pool close to its limits."""
        if (room_bytes := CAPACITY_BYTES * self.chance.randint(80, 96) // 100 - self.rules.used_bytes) > CHUNK_BYTES:
            await self.create(room_bytes // CHUNK_BYTES, CHUNK_BYTES)

    def _any_file(self):
        return self.chance.choice(sorted(self.files)) if self.files else None

    async def overwrite(self):
        if name := self._any_file():
            await self._write(name, [one.length_bytes for one in self.files[name][1]])

    def _unlink(self, name, session):
        ino, _ = self.files.pop(name)
        self.md.do(m.Unlink(ROOT, ROOT_INODE, name), session=session)
        self.state.sessions.note_removed(session, ino)
        self.rules.removed(ino, session, is_trashed=not self.md.read(scans.is_orphan, ino))

    async def remove(self):
        if name := self._any_file():
            self._unlink(name, self.md.session)

    def _any_reader(self):
        sessions = self.state.sessions
        awake = [one for one in self.clients[1:] if one not in self.rules.paused and sessions.accepts(one)]
        return self.chance.choice(awake) if awake else None

    def _open(self, session, name):
        self.state.sessions.hold(session, self.files[name][0])
        self.rules.opened(session, self.files[name][0])

    async def open(self):
        if (session := self._any_reader()) and (name := self._any_file()):
            self._open(session, name)

    async def use_temporary_file(self):
        name = await self.create()
        if session := self._any_reader():
            self._open(session, name)
            self._unlink(name, session)

    async def close_all(self):
        if session := self._any_reader():
            self.state.sessions.release(session, self.rules.closed(session))

    async def allocate(self):
        """As a mount of this release, or of the one before."""
        reclaim, size_bytes = self._service._now().reclaim, self.chance.randrange(65 * MIB, CAPACITY_BYTES)
        for _ in range(_PATIENT_TICKS):
            self.md.read(reclaim.possible_bytes, 1)
            self.md.read(reclaim.make_room, MakeRoom(self.md.session, 1, size_bytes))
            await self.tick()

    async def compact(self):
        """Only while there is room for it."""
        ino, extents = self.files.get(self._any_file(), (0, []))
        for at, old in enumerate(extents):
            if self.rules.used_bytes + old.length_bytes > CAPACITY_BYTES * 92 // 100:
                return
            self.rules.stored(chunk := self.md.chunk(), old.length_bytes)
            extents[at] = self.md.extent(chunk, old.offset_bytes, old.length_bytes)
            self.md.do(m.MergeExtents(ino, (old,), extents[at], self.md.receipts(chunk), is_packed=True))
            self.rules.moved(ino, [one.chunk for one in extents])

    # --- what happens to machines, and what operators do -------------------------------------------------------------

    async def pause(self):
        if session := self._any_reader():
            self.rules.paused[session] = self.now_ms + self._skipped_ms

    async def resume(self):
        self.rules.paused.clear()
        await self.tick()

    async def fail_over(self):
        self.rules.failed_over()
        self._lead()
        await self.tick()

    async def dump(self):
        """The release before records nothing."""

        async def submit(session, commands):
            self._submit(session, commands)

        if self._is_upgraded:
            await dump_server._record(submit)
        self.rules.dumped()

    async def finish_upgrade(self):
        """The manual begins an upgrade with a dump."""
        if not self._is_upgraded:
            if self.chance.random() < 0.7:
                await self.dump()
            self.md.apply(upgrades.finishing_entry(self.clock.now_ns(), NEWEST_VERSION))
            self.met["upgrades"] += 1

    async def delete_now(self):
        self.md.do(m.Upkeep(deletions_due_ns=m.NOW), session=0)

    async def run(self, steps):
        weights = {
            self.create: 6, self.overwrite: 3, self.remove: 4, self.grow: 2, self.fill: 1, self.allocate: 2,
            self.compact: 6, self.open: 3, self.use_temporary_file: 2, self.close_all: 1, self.pause: 3, self.resume: 1,
            self.wait: 2, self.wait_long: 1, self.skip_hours: 1,
            self.dump: 3, self.finish_upgrade: 1, self.delete_now: 1, self.fail_over: 1,
        }  # fmt: skip
        for action in (self.tick, *[self.create] * 4, self.dump):
            await action()
        # Each history has its own mix: a pool that is filled again and again shows no loss while there is room.
        mix = [weight * self.chance.choice([0.1, 1, 1, 3]) for weight in weights.values()]
        for action in self.chance.choices(list(weights), mix, k=steps):
            self.met[action.__name__] += 1
            await action()
        if findings := self.md.findings():
            raise Broken(f"fsck finds {findings[0]}")


def history(seed, steps=40):
    world = SpaceWorld(seed)
    trio.run(world.run, steps, clock=trio.testing.MockClock(autojump_threshold=0))
    return world
