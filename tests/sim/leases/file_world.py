"""A small world for write leases: programs on three mounts write and read the same bytes of the same files, in virtual
time, while lines are cut and reset, mounts stand still or are gone, sessions are evicted, and leaders change or crash.
One seed, one history.

What is real is as in sim/world.py, and the FUSE handlers too, below a simulated kernel (see sim/kernel). Chunkservers
never fail.

What is checked (see file_histories.py): registers, and a log. Beside that, what only somebody who sees all can say, at
the moment when it happens:

* what a write that belongs to an ended session wrote is never committed;
* no value that was written over comes back;
* the committed log only grows, by each record once;
* what was written before a close or fsync that succeeded is committed.
"""

import math
import os
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ROOT_INODE, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.ops.write_set import child_of
from shoalfs.mds.query import scans
from sim.broken import Broken
from sim.kernel.inodes import Machine
from sim.leases.file_histories import FileCall, Histories, Register, check_log, check_registers
from sim.leases.file_mount import FIRST, LOG, PLACES, VALUE_BYTES, FileMount, Program, Running
from sim.leases.lease_group import NODES, end_after
from sim.world import TTL_S, World

QUIET_S = 2 * TTL_S
CAUSES = ("reset", "cut", "stop", "kill", "evict", "leader", "crash")


class FileWorld(World):
    mount_kind = FileMount
    ordered_names = ordered_close = False  # of its mounts
    forgets_conflicts = True

    def __init__(self, seed: int) -> None:
        self.ready: list[trio.Nursery] = []  # of mounts that wait for the files
        self.histories = Histories()
        self._written = 0
        self._log = b""
        self._write_of: dict[tuple[Register, bytes], FileCall] = {}
        self._now_at: dict[Register, bytes] = {}
        self._sessions: set[SessionId] = set()
        self._ended_at: dict[SessionId, float] = {}
        super().__init__(seed)

    # --- what programs do --------------------------------------------------------------------------------------------

    def machine(self, number: int) -> Machine:
        return Machine(is_recent=number != 1)

    def program(self, mount: FileMount) -> Running:
        return Program(mount)

    def new_value(self, mount: FileMount) -> bytes:
        self._written += 1
        return b"%d-%06d" % (mount.number + 1, self._written)

    def begin(self, mount: FileMount, register: Register, *, is_write: bool) -> FileCall:
        value = self.new_value(mount) if is_write else b""
        call = FileCall(mount.number, mount.session.session, register, trio.current_time(), is_write, value)
        self.histories.calls.append(call)
        if is_write:
            self._write_of[register, value] = call
            if call.session in self._ended_at:  # an evicted mount hears of it with its next request
                call.excused = "session ended"
        return call

    def excuse(self, why: str, session: SessionId) -> None:
        """What the session has written and not committed is lost."""
        for call in (*self._write_of.values(), *self.histories.log):
            if call.session == session and call.committed == math.inf:
                call.excused = why

    def heard_of_loss(self, session: SessionId) -> None:
        """A mount was told that its session is fenced, or has ended."""

    async def closed(self, mount: FileMount, check: Callable[[], None]) -> None:
        """A close has succeeded. ``check`` raises Broken unless what was written before it is committed."""
        check()

    def check_committed(self, mount: FileMount, name: str, began: float) -> None:
        """A close or fsync that began then has succeeded."""
        for offset in PLACES.get(name, ()):
            own = [c for c in self._write_of.values() if c.register == (name, offset) and c.mount == mount.number]
            last = max((c for c in own if c.ended < began), key=lambda c: c.ended, default=None)
            if last is None or any(c.ended >= last.began for c in own if c is not last):
                continue  # another one of this mount may have lain over it
            self.counts["commits checked"] += 1
            if last.committed == math.inf and last.session == mount.session.session:
                raise Broken(
                    f"mount {mount.number}, {name}: closed or synced from {began:.4f}: {last} is not committed"
                )

    # --- what is true ------------------------------------------------------------------------------------------------

    def _note_truth(self) -> None:
        now = self._note_sessions()
        with self.group.store.read() as txn:
            contents = {name: self._content(txn, ino) for name, ino in self.files.items()}
        self._note_log(contents.pop(LOG, b""), now)
        for name, content in contents.items():
            for offset in PLACES[name]:
                self._note((name, offset), content[offset : offset + VALUE_BYTES], now)

    def _note_sessions(self) -> float:
        """Excuse those that have ended. Returns the time."""
        now = trio.current_time()
        with self.group.store.read() as txn:
            sessions = {session for session, _ in scans.sessions(txn)}
        for session in self._sessions - sessions:
            self.excuse("session ended", session)
            self._ended_at[session] = now
        self._sessions = sessions
        return now

    def _note_log(self, content: bytes, now: float) -> None:
        if not content.startswith(self._log):
            raise Broken(f"committed records of the log were replaced at {now:.4f}: {self._log!r} by {content!r}")
        for at in range(len(self._log), len(content), VALUE_BYTES):
            record = content[at : at + VALUE_BYTES]
            call = next((call for call in self.histories.log if call.is_append and call.value == record), None)
            if call is None or call.committed < math.inf:
                raise Broken(f"the log got {record!r} at {now:.4f}, which nobody appended, or which it had")
            call.committed = now
            self.counts["appended late"] += call.ended < now
        self._log = content

    def _note(self, register: Register, value: bytes, now: float) -> None:
        if self._now_at.get(register, FIRST) == value:
            return
        self._now_at[register] = value
        call = self._write_of.get((register, value))
        if call is None:
            raise Broken(f"{register} became {value!r}, which nobody wrote")
        if call.committed < math.inf:
            raise Broken(f"{register}: {value!r}, committed at {call.committed:.4f}, came back at {now:.4f}")
        if call.ended < self._ended_at.get(call.session, math.inf) < now:
            raise Broken(f"{register}: {value!r} was committed at {now:.4f}: session {call.session} had ended")
        call.committed = now

    # --- a history ---------------------------------------------------------------------------------------------------

    async def run(self, seconds: float, kinds: Sequence[str]) -> None:
        async with self.running():
            for mount, waiting in zip(self.mounts, self.ready, strict=True):
                mount.start_programs(waiting)
            async with trio.open_nursery() as trouble:
                trouble.start_soon(end_after, seconds, trouble.cancel_scope, kinds, self.counts)
                if self.forgets_conflicts:
                    trouble.start_soon(self._forget_conflicts)
                if kinds:
                    for _ in range(2):
                        trouble.start_soon(self._break_things, kinds)
            await self.settle()

    async def _forget_conflicts(self) -> None:
        """For four seconds in five, as at the leader's bound. Otherwise all would stay contended, and never leased."""
        while True:
            for _ in range(400):
                await trio.sleep(0.01)
                for state in self.group.states.values():
                    for ino in tuple(state.coherence.conflicts.inodes) if state.coherence else ():
                        state.coherence.conflicts.forget(ino)
            await trio.sleep(1.0)

    async def settle(self) -> None:
        self.is_quiet = True
        await self._heal()
        await trio.sleep(QUIET_S)
        await self._read_all()

    def check(self) -> None:
        self.counts["checked"] = check_registers(self.histories.calls, FIRST)
        self.counts["records"] = check_log(self.histories.log, VALUE_BYTES)
        self.counts |= Counter(f"excused: {c.excused}" for c in self.histories.calls if c.excused)
        self.counts["late"] = sum(c.committed > c.ended for c in self.histories.calls if c.is_write)

    async def _make_files(self, mount: FileMount) -> None:
        made = {}
        for name in (*PLACES, LOG):
            number = await mount.linux.create((ROOT_INODE, name.encode()), os.O_RDWR)
            made[name] = mount.linux.inode_of(number)
            for offset in PLACES.get(name, ()):
                await mount.linux.write(number, offset, FIRST)
            await mount.linux.close(number)
        if self.ordered_close:  # programs open them by their numbers, without a lookup
            await mount.pending.commit_closed()
        self.files.update(made)

    async def _read_all(self) -> None:
        """At the end all mounts agree."""
        for mount in self.mounts:
            for program in mount.started:
                await program.close_failed()
            reader = Program(mount)
            for name, offsets in PLACES.items():
                for offset in offsets:
                    with suppress(ShoalError):
                        await reader._use(name, offset, is_write=False)
            await reader._read_log()

    async def _heal(self) -> None:
        """The metadata service first: a mount that starts waits for it."""
        if not self.group.leader:
            self.group.elect(self.chance.choice(NODES))
        for node, scope in list(self._nodes.items()):
            if scope.cancelled_caught:
                await self._start_node(node)
        for number, mount in enumerate(self.mounts):
            if mount.scope.cancel_called or mount.parts is None:  # its start was cancelled with the faults
                self.mounts[number] = FileMount(self, number)
                await self.nursery.start(self.mounts[number].run)
            while mount.linux.device.stops:
                mount.go_on()
            while mount.line.cuts:
                mount.line.heal()

    # --- faults ------------------------------------------------------------------------------------------------------

    async def _break_things(self, kinds: Sequence[str]) -> None:
        chance = random.Random(self.chance.random())
        while True:
            await trio.sleep(chance.expovariate(1 / self.calm_s))
            kind, number = chance.choice(list(kinds)), chance.randrange(self.mount_count)
            number = await self._aim(number)
            mount = self.mounts[number]
            long_s = chance.choice((0.05, 0.3, 0.5 * TTL_S, 1.5 * TTL_S, 2.5 * TTL_S))
            self.counts[kind] += 1
            await mount.hinder(kind, long_s)
            await self._break_more(chance, kind)
            if kind == "kill":
                mount.kill()
                await trio.sleep(min(long_s, TTL_S))
                if self.mounts[number] is mount:
                    self.mounts[number] = FileMount(self, number)
                    await self.nursery.start(self.mounts[number].run)
            elif kind == "evict":
                self.nursery.start_soon(self.evict_session, mount.session.session)
            elif kind in ("leader", "crash") and self.group.leader:
                await self._change_leader(chance, crash=kind == "crash")

    async def _aim(self, number: int) -> int:
        """Which mount the next fault hits, and when, if chance has chosen this one."""
        return number

    async def _break_more(self, chance: random.Random, kind: str) -> None:
        """What else may happen in worlds like this."""

    async def _change_leader(self, chance: random.Random, *, crash: bool) -> None:
        node = self.group.leader
        self.group.depose()
        if crash:
            self._nodes[node].cancel()
        await trio.sleep(chance.choice((0.0, 0.1, 1.0)))
        if not self.group.leader:
            self.group.elect(next(n for n in NODES if n != node) if crash else chance.choice(NODES))
        if crash:
            await trio.sleep(chance.choice((0.1, 1.0)))
            await self._start_node(node)


class OrderedFileWorld(FileWorld):
    """A close does not wait. What was written before it is committed before a name that the program makes next."""

    ordered_names = ordered_close = True

    def __init__(self, seed: int) -> None:
        self._checks: dict[bytes, Callable[[], None]] = {}
        super().__init__(seed)

    async def closed(self, mount: FileMount, check: Callable[[], None]) -> None:
        self.counts["closed early"] += any(not entry.inodes for entry in mount.queue.entries)
        self.counts["closed as a step"] += any(
            e.inodes and e.step.op == m.Op.COMMIT_INLINE for e in mount.queue.entries
        )
        if self.chance.random() < 0.5:
            self._checks[name := self.new_value(mount)] = check
            await mount.programs.mkdir(ROOT_INODE, name)

    def _note_truth(self) -> None:
        super()._note_truth()
        with self.group.store.read() as txn:
            made = [name for name in self._checks if child_of(txn, ROOT_INODE, name)]
        for name in made:
            self._checks.pop(name)()
