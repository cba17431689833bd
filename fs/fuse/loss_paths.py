"""LossPaths: finds the paths of lost changes, and logs them.

An inode knows its directory but not its name. The names come from the cache, or else from listings of the leader: one
for each directory, however many of its entries are wanted.
"""

import errno
import logging
import os
import stat
from collections.abc import Collection
from typing import Final

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LOSSES_OF_USER_MAX
from shoalfs.base.printable import printable
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.base.loss_list import Loss, LossList, Place
from shoalfs.fs.meta.core import Core
from shoalfs.mds import messages as m
from shoalfs.mds.client.inode_path import find_links, stored_inode, stored_names
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.losses")

ENTRIES_MAX: Final = 200_000  # that are listed of one directory; a name behind them is shown by its inode
_DEPTH_MAX: Final = 64
_LOOK_S: Final = 0.5
_LAST_S: Final = 3.0


class LossPaths:
    """Finds and logs the paths of lost changes, from ``top``, the root of the mount."""

    def __init__(self, core: Core, losses: LossList, top: InodeId, mountpoint: str) -> None:
        self._core = core
        self._losses = losses
        self._top = top
        self._mountpoint = os.fsencode(mountpoint.rstrip("/"))
        self._searching = trio.Lock()
        self._until_end = trio.CancelScope()
        self._named = 0  # the number up to which all are logged
        self._left_out = losses.left_out.total()

    async def run(self) -> None:
        """Find and log the paths of new losses until cancelled, or until :meth:`finish`."""
        while True:
            async with self._searching:
                with self._until_end:
                    await self._name_all(may_ask=True)
            if self._until_end.cancel_called:
                return
            self._until_end = trio.CancelScope()
            await next_period(_LOOK_S)

    async def finish(self) -> None:
        """The mount ends: log the rest, with as much of their paths as is found in a short time."""
        self._until_end.cancel()
        async with self._searching:
            if not self._core.session.outages.is_leader_away:
                with trio.move_on_after(_LAST_S):
                    await self._name_all(may_ask=True)
            await self._name_all(may_ask=False)

    async def _name_all(self, *, may_ask: bool) -> None:
        """Find and log the paths of all unnamed losses.

        Without ``may_ask`` only the cache is used, and nothing is waited for.
        """
        if (last := self._losses.last) == self._named:
            return
        unnamed = [loss for loss in self._losses if not loss.is_named]
        search = _Search(self._core, self._top, may_ask=may_ask)
        await search.run({place.inos[0]: loss.uid for loss in unnamed for place in loss.places})
        self._named = last
        for loss in self._losses.name(unnamed, search.paths(), search.linked):
            log.error("lost: %s", self._described(loss))
        before, self._left_out = self._left_out, self._losses.left_out.total()
        if self._left_out > before:
            log.error(
                "%d older changes are not on the list of losses, which has at most %d of each user",
                self._left_out - before,
                LOSSES_OF_USER_MAX,
            )

    def _described(self, loss: Loss) -> str:
        def shown(place: Place) -> str:
            path = place.below(self._top)
            return printable(os.fsdecode(place.as_far_as_known() if path is None else self._mountpoint + path))

        user = "an unknown user" if loss.uid == ANY_USER else f"user {loss.uid}"
        return f"{loss.call} by {user}: {' -> '.join(map(shown, loss.places))}"


def _closed_directory(ino: InodeId) -> m.Inode:
    """Stands for a directory whose permissions are unknown: only root may list it."""
    return m.Inode(ino, stat.S_IFDIR, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)


class _Search:
    """The paths of some inodes. ``linked``: the files among them that have several names."""

    def __init__(self, core: Core, top: InodeId, *, may_ask: bool) -> None:
        self._core = core
        self._top = top
        self._may_ask = may_ask
        self._found: dict[InodeId, Place] = {}  # each inode with its directory and name
        self._asked: dict[InodeId, m.Inode] = {}
        self.linked: set[InodeId] = set()

    async def run(self, users: dict[InodeId, int]) -> None:
        """Find the names of inodes and of the directories above them.

        ``users`` has each inode with a user who has changed something at or below it.
        """
        above: dict[InodeId, m.Inode] = {}

        async def inode_of(ino: InodeId) -> m.Inode | None:
            if (inode := await self._inode(ino)) is not None and inode.nlink > 1 and not inode.is_dir:
                self.linked.add(ino)
            return inode

        async def names_in(directory: InodeId, inos: Collection[InodeId]) -> dict[InodeId, bytes]:
            names = await self._names(directory, inos, users.setdefault(directory, users[min(inos)]))
            above[directory] = await self._inode(directory) or _closed_directory(directory)
            return names

        links = await find_links(inode_of, names_in, users.keys(), self._top, _DEPTH_MAX)
        self._found = {ino: Place.found_in(above[directory], name) for ino, (directory, name) in links.items()}
        self.linked &= links.keys()

    def paths(self) -> dict[InodeId, Place]:
        """Return the paths of all inodes whose directory was found."""
        paths = dict(self._found)
        for ino, place in paths.items():
            for _ in range(_DEPTH_MAX):  # directories that were moved meanwhile may seem to form a circle
                if (outer := self._found.get(place.inos[0])) is None or (longer := place.within(outer)) is place:
                    break
                place = longer
            paths[ino] = place
        return paths

    async def _inode(self, ino: InodeId) -> m.Inode | None:
        """Return an inode from the cache or the leader, or None if it was removed or is not known."""
        if (cached := self._core.cache.inode(ino) or self._asked.get(ino)) is not None:
            return cached
        if not self._may_ask:
            return None if (file := self._core.files.peek(ino)) is None else file.committed_inode
        try:
            self._asked[ino] = await stored_inode(self._core.session.ask, ino)
        except ShoalError as error:
            log.warning("inode %d, at or below which changes were lost: cannot find its path: %s", ino, error)
            return None
        return self._asked[ino]

    async def _names(self, directory: InodeId, inos: Collection[InodeId], uid: int) -> dict[InodeId, bytes]:
        names = {ino: name for name, ino in self._core.cache.names(directory).items() if ino and ino in inos}
        if self._may_ask and (missing := set(inos) - names.keys()):
            try:
                names |= await self._listed(directory, missing, uid)
            except ShoalError as error:
                log.warning("directory %d, below which changes were lost: cannot list it: %s", directory, error)
        return names

    async def _listed(self, directory: InodeId, inos: Collection[InodeId], uid: int) -> dict[InodeId, bytes]:
        ask = self._core.session.ask
        try:
            return await stored_names(ask, m.ROOT_CREDENTIALS, directory, inos, ENTRIES_MAX)
        except PosixError as error:
            if error.errno != errno.EACCES or uid == ANY_USER or (inode := await self._inode(directory)) is None:
                raise
        # This machine's root has no rights there, but the user has worked there.
        return await stored_names(ask, m.Credentials(uid, inode.gid), directory, inos, ENTRIES_MAX)
