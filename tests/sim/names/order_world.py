"""A small world for the two promises of calls that return early. One program writes files of mixed sizes and changes
names, while the pool and a quota run out at any moment, chunkservers fall silent or restart, another mount reads, and
the program's mount may be killed. One seed, one history.

Checked from the calls and their results alone:

* after every command, and so wherever the mount might be killed, the metadata service has the tree as it was after some
  call, with whole files, and never goes back;
* the other mount reads what the calls have left;
* unless the mount is killed, all is there in the end.
"""

import errno
import os
import random
import stat
from collections.abc import Awaitable
from dataclasses import dataclass
from itertools import count
from typing import Any

import trio

from harness.in_process.metadata import command
from shoalfs.base.errors import PosixError, TargetFull
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from sim.broken import Broken
from sim.leases.file_mount import FileMount
from sim.leases.file_world import FileWorld
from sim.world import TTL_S, play

TROUBLES = ("pool", "quota", "silence", "restart", "reader")
_SIZES = (0, 10, 10, 900, 3_000, 3_000, 20_000)  # the inode has room for 1,000
_NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
_FILES_MAX = 12

Name = tuple[InodeId, bytes]
State = dict[Name, tuple[int, bytes | None]]
"""The permission bits and the content of each name; a directory has no content."""


@dataclass
class Call:
    """``name``: of the file that it has open; until it returns, that may be in any state."""

    what: str
    name: Name | None = None
    after: State | None = None  # once it has returned


class OrderWorld(FileWorld):
    ordered_names = ordered_close = True
    mount_count = 2

    def __init__(self, seed: int) -> None:
        self.calls = [Call("begin", after={})]
        self._reached = 0  # the metadata service has the state after this call
        self._in_store: State = {}
        self._planned: State | None = None  # what the call in progress leads to
        self._top: InodeId | None = None
        self._is_full = self._is_killed = False
        self._numbers = count()
        super().__init__(seed)
        self._directories: list[InodeId] = []
        self._inos: dict[Name, InodeId] = {}
        put = self.servers.put

        async def put_if_room(target: m.Target, *, is_promised: bool = False, **chunk: Any) -> m.Receipt:
            await trio.sleep(self.chance.choice((0.0, 0.001, 0.03)))
            if self._is_full and not is_promised:
                raise TargetFull
            self.counts["in the reserve"] += self._is_full
            return await put(target, **chunk)

        self.servers.put = put_if_room

    @property
    def now(self) -> State:
        return next(call.after for call in reversed(self.calls) if call.after is not None)

    # --- what is true ------------------------------------------------------------------------------------------------

    def _note_truth(self) -> None:
        if self._top is None or (stored := self._read_store()) == self._in_store:
            return
        self._in_store = stored
        self.mounts[0].queue.check()
        for number in range(self._reached, len(self.calls)):
            if self._is_after(number, stored):
                self._reached = number
                self.counts["behind"] += number < len(self.calls) - 2
                return
        calls = [call.what for call in self.calls[self._reached + 1 :]]
        found = {name: (oct(mode), data and len(data)) for name, (mode, data) in stored.items()}
        raise Broken(f"no beginning of {calls} leads to {found}")

    def _is_after(self, number: int, stored: State) -> bool:
        call = self.calls[number]
        if call.after is not None:
            return stored == call.after
        before = self.calls[number - 1].after
        return stored == self._planned or _without(stored, call.name) == _without(before, call.name)

    def _read_store(self) -> State:
        found: State = {}
        directories = [self._top]
        with self.group.store.read() as txn:
            for directory in directories:
                for key, _ in txn.range(*keys.under(b"D", directory)):
                    inode = inodes.load(txn, records.DENTRY.require(txn, key).ino)
                    content = None if inode.is_dir else self._content(txn, inode.ino)
                    found[directory, keys.name_of(key)] = stat.S_IMODE(inode.mode), content
                    directories += [inode.ino] * inode.is_dir
        return found

    async def _make_files(self, mount: FileMount) -> None:
        top = await mount.programs.mkdir(ROOT_INODE, b"top")
        await mount.pending.commit_closed()
        self._top, self._directories = top, [top]

    async def _read_all(self) -> None:
        if not self._is_killed and self._in_store != self.now:
            raise Broken(f"never committed: {[call.what for call in self.calls[self._reached + 1 :]]}")
        if not self._is_killed and (lost := self.mounts[0].pending.counts.lost):
            raise Broken(f"{lost} changes are reported as lost")

    def check(self) -> None:
        self.counts["calls"] = len(self.calls)

    # --- the program -------------------------------------------------------------------------------------------------

    async def change(self, chance: random.Random) -> None:
        mount, now = self.mounts[0], self.now
        files = sorted(name for name, (_, content) in now.items() if content is not None)
        new = (chance.choice(self._directories), b"%d" % next(self._numbers))
        kind = chance.choice(("create",) * 5 + ("append",) * 3 + ("overwrite", "rename", "unlink", "chmod", "mkdir"))
        if len(files) >= _FILES_MAX and kind == "create":
            kind = "unlink"
        old = chance.choice(files[-3:] + files) if files else None
        if old is None or kind == "create":
            await self._write(new, 0, chance.randbytes(chance.choice(_SIZES)))
        elif kind in ("append", "overwrite"):
            await self._write(old, os.O_APPEND * (kind == "append"), chance.randbytes(chance.choice(_SIZES[1:-1])))
        elif kind == "rename":
            await self._call(f"rename {old} {new}", mount.programs.rename(*old, *new), {old: None, new: now[old]})
            self._inos[new] = self._inos[old]
        elif kind == "unlink":
            await self._call(f"unlink {old}", mount.programs.unlink(*old), {old: None})
        elif kind == "chmod":
            mode = 0o600 | (now[old][0] + 1) & 0o77
            await self._call(f"chmod {old}", mount.programs.chmod(self._inos[old], mode), {old: (mode, now[old][1])})
        elif len(self._directories) < 4:
            made = await self._call(f"mkdir {new}", mount.programs.mkdir(*new), {new: (0o755, None)})
            self._directories += [made] if made else []

    async def _call(self, what: str, call: Awaitable[Any], changes: dict[Name, Any]) -> Any:
        before = self.now
        self._planned = {name: state for name, state in (before | changes).items() if state is not None}
        self.calls.append(noted := Call(what))
        result = await self._unless_refused(call)
        noted.after = before if result is False else self._planned
        return result

    async def _unless_refused(self, call: Awaitable[Any]) -> Any:
        try:
            return await call
        except PosixError as error:
            if error.errno not in _NO_ROOM:
                raise Broken(f"{self.calls[-1].what}: {error}") from error
            self.counts["refused"] += 1
            return False

    async def _write(self, name: Name, flags: int, data: bytes) -> None:
        """Open, write and close. Only the open and the write may fail: nothing else is left to refuse."""
        mount, before, self._planned = self.mounts[0], self.now, None
        self.calls.append(call := Call(f"write {name}, {len(data)} bytes, flags {flags}", name))
        mode, content = before.get(name, (0o644, b""))
        if name in before:
            mount.compiled.give(self._inos[name])
            number, _ = await mount.vfs.files.open(ROOT, self._inos[name], os.O_WRONLY | flags)
            writing = mount.vfs.files.write(number, len(content) if flags else 0, data)
        elif made := await self._unless_refused(mount.programs.create(*name, os.O_WRONLY | os.O_EXCL)):
            self._inos[name], number = made
            writing = mount.programs.write(number, data) if data else None
        else:
            call.after = before
            return
        if writing is not None and await self._unless_refused(writing) is not False:
            content = content + data if flags else data + content[len(data) :]
        if await self._unless_refused(mount.programs.close(number)) is False:
            raise Broken(f"{call.what}: the close is refused what the write has accepted")
        call.after = before | {name: (mode, content)}

    async def read_elsewhere(self, chance: random.Random) -> None:
        files = sorted(name for name, (_, content) in self.now.items() if content is not None)
        if not files:
            return
        name, since, vfs = chance.choice(files), len(self.calls) - 1, self.mounts[1].vfs
        try:
            number, _ = await vfs.files.open(ROOT, (await vfs.lookup(ROOT, *name)).ino, os.O_RDONLY)
            found = bytes(await vfs.files.read(number, 0, 1 << 20))
            await vfs.files.release(number)
        except PosixError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            found = None
        self.counts["read"] += 1
        calls = self.calls[max(0, since - 1) :]
        is_changing = any(call.name == name for call in calls) or self.calls[-1].after is None
        possible = {call.after.get(name, (0, None))[1] for call in calls if call.after is not None}
        if found not in possible and not (is_changing or self._is_killed):
            raise Broken(f"the other mount reads {found and len(found)} bytes of {name}")

    # --- a history ---------------------------------------------------------------------------------------------------

    async def trouble(self, kind: str, chance: random.Random) -> None:
        long_s = chance.choice((0.01, 0.1, 1.5))
        self.counts[kind] += 1
        if kind == "pool":
            self._is_full = True
            await trio.sleep(long_s)
            self._is_full = False
        elif kind == "silence":
            self.servers.gate = gate = trio.Event()
            await trio.sleep(long_s * chance.choice((1, 1, 3 * TTL_S)))
            self.servers.gate = None
            gate.set()
        elif kind == "restart":
            number = chance.choice((1, 2))
            self.register_target(number)
            self.servers.restart(number, lose=False)
        elif kind == "quota":
            account = m.Account(m.AccountKind.DIRECTORY, self._top)
            await self._operate(m.SetQuota(account, chance.choice((m.Limits(size_bytes=1), m.Limits(files=1)))))
            await trio.sleep(long_s)
            await self._operate(chance.choice((m.RemoveQuota(account), m.SetQuota(account, m.Limits(1 << 40)))))
        else:
            await self.read_elsewhere(chance)

    async def _operate(self, request: Any) -> None:
        reply = await self.group.services[self.group.leader]._apply(m.Mutate(0, (command(request, seq=0),)))
        assert not reply.outcomes[0].code, reply

    async def history(self, calls: int, troubles: tuple[str, ...], *, kills: bool) -> None:
        async def make_trouble(kind: str, chance: random.Random) -> None:
            while not done.is_set():
                with trio.move_on_after(chance.expovariate(1 / (0.3 if kind == "reader" else 0.8))):
                    await done.wait()
                await self.trouble(kind, chance)

        async def kill() -> None:
            await trio.sleep(self.chance.uniform(0.1, calls / 100))
            self._is_killed = True
            program.cancel()
            self.mounts[0].kill()

        done, chance = trio.Event(), random.Random(self.chance.random())
        async with trio.open_nursery() as nursery:
            for kind in troubles:
                nursery.start_soon(make_trouble, kind, random.Random(self.chance.random()))
            with trio.CancelScope() as program:
                if kills:
                    nursery.start_soon(kill)
                for _ in range(calls):
                    await self.change(chance)
                    await trio.sleep(chance.choice((0.0, 0.0, 0.001, 0.02)))
            done.set()


def _without(state: State, name: Name | None) -> State:
    return {other: found for other, found in state.items() if other != name}


def simulate_order(seed: int, calls: int, troubles: tuple[str, ...], *, kills: bool = False) -> OrderWorld:
    """Run one history. Raises Broken."""
    return play(OrderWorld, lambda world: world.history(calls, troubles, kills=kills), seed)
