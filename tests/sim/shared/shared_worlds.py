"""Worlds in which all mounts write to one directory, or to one file, at the same time. One seed, one history.

The checkers are those of name_world.py and file_world.py. Without faults, the size of the directory and its listings
are checked as well.
"""

import errno
import os
from collections import defaultdict

import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from sim.broken import Broken
from sim.leases.file_mount import PLACES, FileMount, Program, Running
from sim.leases.file_world import FileWorld
from sim.names.name_world import NameProgram, NameWorld
from sim.names.step_trees import Node
from sim.names.step_world import Changer, EagerStepWorld

_NAME_S = 0.25  # all programs fight over one name for so long


def _claimed_files(mount: FileMount, directory: int) -> int:
    """The pending files under claims, in Python and in the extension."""
    grant = mount.compiled.granted.get(directory)
    buffered = [made for made in mount.compiled.made.values() if made.parent == directory and grant.is_shared]
    return mount.queue.files.claimed.get(directory, 0) + len(buffered)


class SharedNameWorld(NameWorld):
    """``added`` and ``removed``: how many calls that may change the number of entries have begun, and have done so."""

    forgets_conflicts = False

    def __init__(self, seed: int) -> None:
        self.is_exact = True  # nothing breaks
        self.added, self.removed = [0, 0], [0, 0]
        self.locks = defaultdict(trio.Lock)  # a kernel lets one call at a time change a name
        self.temporaries = set()  # names that were used
        super().__init__(seed)

    async def run(self, seconds, kinds) -> None:
        self.is_exact = not kinds
        await super().run(seconds, kinds)

    def program(self, mount: FileMount) -> Running:
        return SharingProgram(mount, self)

    def begin_name(self, mount, name, kind):
        if kind == "make":
            self.fresh[name] = None
            self.added[0] += 1
        self.removed[0] += kind == "remove"
        return super().begin_name(mount, name, kind)

    def uncommitted(self, besides: FileMount) -> tuple[int, int]:
        """The entries that other mounts have added and removed under claims, and not committed: the size lacks them."""
        others = [mount for mount in self.mounts if mount is not besides]
        gains = [sum(gain for _, _, gain in entry.claimed) for mount in others for entry in mount.queue.entries]
        return gains.count(1) + sum(_claimed_files(mount, self.directory) for mount in others), gains.count(-1)

    def made(self, call, ino) -> None:
        super().made(call, ino)
        self.added[1] += 1


class OrderedSharedNameWorld(SharedNameWorld):
    """Removals and renames are steps here. The checker has no excuse for one that is lost, so no session may be."""

    ordered_names = ordered_close = True

    async def _make_files(self, mount: FileMount) -> None:
        await super()._make_files(mount)
        await mount.pending.commit_closed()  # the others use the directory without looking it up


class SharingProgram(NameProgram):
    world: SharedNameWorld

    @property
    def has_claims(self) -> bool:
        return bool(_claimed_files(self.mount, self.world.directory))

    async def _step(self) -> None:
        for _ in range(3):
            draw, contested = self.chance.random(), f"n{int(trio.current_time() / _NAME_S)}"
            if draw < 0.35:
                await self._make_fresh()
            elif draw < 0.65:
                async with self.world.locks[self.mount, contested]:
                    await (self.make if draw < 0.5 else self.publish if draw < 0.6 else self._remove)(contested)
            elif draw < 0.8:
                await self._close()
            elif draw < 0.88:
                await self.see(self.world.untold.popitem()[0] if self.world.untold else contested)
            elif self.world.is_exact:
                await self.count(by_listing=draw > 0.98)
        self.world.counts["claimed"] += self.has_claims

    async def _answered(self, call, kind) -> None:
        await super()._answered(call, kind)
        self.world.added[0] -= kind == "exists"
        self.world.removed[0] -= kind == "absent"
        self.world.removed[1] += kind == "remove"

    async def publish(self, name: str, meanwhile=trio.lowlevel.checkpoint) -> None:
        """Create a file under a name of its own, and rename it unless the other name exists."""
        world, vfs, own = self.world, self.mount.vfs, b"%s.tmp%d" % (name.encode(), self.mount.number)
        if own in world.temporaries:
            own = b"own%d" % next(world.numbers)
        world.temporaries.add(own)
        world.added[0] += 1
        ino, number = await self._programs.create(world.directory, own, os.O_RDWR)
        world.added[1] += 1
        await self._programs.close(number)
        await meanwhile()
        call = world.begin_name(self.mount, name, "make")
        world.added[0] -= 1
        for one in (own, name.encode()):
            self.mount.compiled.give_name(world.directory, one)
            await vfs.lookup_or_none(ROOT, world.directory, one)
        self.mount.compiled.give()
        self.mount.compiled.may_exist(world.directory, name.encode())
        try:
            await vfs.rename(ROOT, world.directory, own, world.directory, name.encode(), m.RenameFlags.NOREPLACE)
        except PosixError as error:
            if error.errno != errno.EEXIST:
                raise
            world.added[0] += 1
            await self._answered(call, "exists")
            return
        await self.mount.linux.device.running()
        world.counts["renamed under a claim"] += ino in self.mount.new_files
        NameWorld.made(world, call, ino)

    async def count(self, *, by_listing: bool = False) -> None:
        world, vfs = self.world, self.mount.vfs
        added, removed = world.added[1], world.removed[1]
        self.mount.compiled.give(world.directory)
        if by_listing:
            number, found, cookie = vfs.opendir(ROOT, world.directory), 0, 0
            while entries := await vfs.readdir(number, cookie):
                found, cookie = found + len(entries), entries[-1].cookie
            vfs.releasedir(number)
        else:
            more, fewer = world.uncommitted(besides=self.mount)
            added, removed = added - more, removed - fewer
            found = (await vfs.attributes.getattr(world.directory)).size_bytes
        least, most = added - world.removed[0], world.added[0] - removed
        world.counts["counted"] += 1
        if found < least or (found > most and not by_listing):
            raise Broken(f"mount {self.mount.number} found {found} entries, of {least} to {most}")


class SharedStepWorld(EagerStepWorld):
    """The trees of all mounts have one top, in which each has names of its own."""

    forgets_conflicts = False

    def __init__(self, seed: int) -> None:
        self.top = ROOT_INODE
        super().__init__(seed)

    def changer(self, mount: FileMount) -> Changer:
        return SharingChanger(mount)

    async def _make_files(self, mount: FileMount) -> None:
        self.top = self.files["top"] = (await mount.vfs.mkdir(ROOT, ROOT_INODE, b"shared", 0o755)).ino
        await mount.pending.commit_closed()


class SharingChanger(Changer):
    """It works mostly in the top, and leaves that directory's own attributes alone."""

    world: SharedStepWorld

    async def _new_top(self) -> tuple[int, bytes]:
        return self.world.top, b"%d-" % next(self.world.numbers)

    def _directory(self) -> Node:
        return self.tree.top if self.chance.random() < 0.6 else super()._directory()

    async def _call(self, call, node=None) -> None:
        queue, op = self.mount.queue, self.tree.now.call.split()[0]
        last = queue.last
        await super()._call(call, node)
        self.world.counts[f"{op} under a claim"] += any(one.claimed and one.number > last for one in queue.entries)


class SharedFileWorld(FileWorld):
    forgets_conflicts = False

    def program(self, mount: FileMount) -> Running:
        return RangeProgram(mount)


class RangeProgram(Program):
    """It writes mostly to the place of its mount, and seldom reads or closes."""

    async def _step(self) -> None:
        draw, places = self.chance.random(), PLACES["large"]
        if draw < 0.05 and self._opened:
            await self._committed_after("large", self.mount.linux.close(self._opened.pop("large")))
        elif draw < 0.35:
            await self._use("large", self.chance.choice(places), is_write=draw < 0.2)
        elif self.mount.number < len(places):
            await self._use("large", places[self.mount.number], is_write=True)
            self.world.counts["under a range"] += bool(self.mount.pending.ranges.reported())
