"""The two ways to the trash: an operator's connection, and a user's mount.

An operator's paths begin at the root of the filesystem. A user's are those of this machine.
"""

import errno
import os
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ids import NO_SESSION, InodeId
from shoalfs.host.connection import Operator
from shoalfs.host.operator_calls import mutate
from shoalfs.host.trash_attribute import Naming, Result, TrashAttribute
from shoalfs.mds import messages as m

_ADVICE: Final = {
    errno.EROFS: "the trash is only open where you may write: use a mount and a grant that are not read-only",
    errno.EACCES: "name a directory that you may enter, and that this machine is granted",
    errno.EPERM: "root needs CAP_DAC_OVERRIDE and CAP_FOWNER: run this as the files' owner, or ask an operator",
    errno.EOPNOTSUPP: "its mount runs an older release: ask an operator to upgrade it",
}

OnPage = Callable[[m.TrashListing], None]


Purged = Sequence[tuple[m.TrashPosition, m.TrashKind]]


class Source(Protocol):
    needs_origin: bool  # for a purge

    async def search(self, path: bytes, query: m.ListTrash, on_page: OnPage) -> None:
        """Find what was removed at ``path`` and below it, and matches the query. Raises UserError, ShoalError."""

    async def restore(self, directory: bytes, entries: Sequence[Naming], origin: bytes | None) -> list[Result]:
        """Give at most ENTRIES_TOGETHER_MAX inodes these names. ``origin``: the nearest directory above their old
        names that still exists; None: they return to where they were."""

    async def purge(self, origin: bytes, entries: Purged) -> None:
        """Purge at most as many. Raises UserError, ShoalError."""


def origin_of(path: bytes, removed_above: Sequence[int]) -> bytes:
    """The nearest directory above an entry that still exists."""
    return path.rsplit(b"/", len(removed_above) + 1)[0] or b"/"


def is_within(path: bytes, top: bytes) -> bool:
    return top in (path, b"/") or path.startswith(top + b"/")


def _matching(page: m.TrashListing, path: bytes, query: m.ListTrash) -> m.TrashListing:
    """The leader does not filter by user for a restricted client."""

    def matches(item: m.Trashed) -> bool:
        return query.uid in (None, item.inode.uid) and is_within(item.path, path)

    return replace(page, items=tuple(filter(matches, page.items)))


async def _search(ask: Callable[[m.ListTrash], Awaitable[m.TrashListing]], query: m.ListTrash, on_page: OnPage) -> None:
    query = replace(query, is_resumable=True, search=secrets.randbits(63), has_kinds=True)
    while True:
        on_page(page := await ask(query))
        if page.eof:
            return
        after_ns, after_ino = page.reached
        query = replace(query, after_ns=after_ns, after_ino=after_ino)


class OperatorsTrash:
    """All of the trash."""

    needs_origin = False

    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._leader = operator.leader

    async def search(self, path: bytes, query: m.ListTrash, on_page: OnPage) -> None:
        def take(page: m.TrashListing) -> None:
            on_page(_matching(page, path, query))

        await _search(self._ask, replace(query, below=path.rstrip(b"/")), take)

    async def _ask(self, query: m.ListTrash) -> m.TrashListing:
        return (await self._leader.call(m.LIST_TRASH, query)).body

    async def restore(self, directory: bytes, entries: Sequence[Naming], origin: bytes | None) -> list[Result]:
        parent = InodeId(0)
        if origin is not None:
            try:
                parent = (await self._leader.call(m.RESOLVE, m.ResolvePath(directory))).body.inode.ino
            except PosixError as error:
                return [(error.errno, f"{os.fsdecode(directory)}: {error}")] * len(entries)
        requests = [m.RestoreTrash(InodeId(ino), parent, name, deleted_ns) for ino, name, deleted_ns in entries]
        commands = tuple(m.command_of(m.Op.RESTORE_TRASH, request) for request in requests)
        mutated = (await self._leader.call(m.MUTATE, m.Mutate(NO_SESSION, commands))).body
        return [(outcome.code, outcome.text) for outcome in mutated.outcomes]

    async def purge(self, origin: bytes, entries: Purged) -> None:
        inos = tuple(ino for (_, ino), kind in entries if kind is m.TrashKind.INODE)
        others = tuple(position for position, kind in entries if kind is not m.TrashKind.INODE)
        await mutate(self._operator, m.Op.PURGE_TRASH, m.PurgeTrash(inos, others))


def _is_directory(path: bytes) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


class MountedTrash:
    """What the caller may restore or purge through the mount at ``point``."""

    needs_origin = True

    def __init__(self, point: bytes) -> None:
        self._point = point
        self._attribute = TrashAttribute()

    async def search(self, path: bytes, query: m.ListTrash, on_page: OnPage) -> None:
        """A directory on the way may have been removed and made again. What the earlier one had is found only from
        above it, so that is searched first, from as high up as the user may."""
        way = [path]
        while way[-1] != self._point and way[-1] != b"/":
            way.append(os.path.dirname(way[-1]))
        nearest = next(filter(_is_directory, way), self._point)

        def take_earlier(page: m.TrashListing) -> None:
            items = [one for one in page.items if not is_within(origin_of(one.path, one.removed_above), nearest)]
            on_page(replace(page, items=tuple(items), withheld=0))

        if highest := next(filter(self._is_open, reversed(way[way.index(nearest) + 1 :])), None):
            await self._search_from(highest, path, query, take_earlier)
        await self._search_from(nearest, path, query, on_page)

    def _is_open(self, directory: bytes) -> bool:
        with suppress(OSError):  # the search from the nearest directory reports what concerns the path itself
            self._attribute.search(directory, m.ListTrash(until_ns=0))
            return True
        return False

    async def _search_from(self, top: bytes, path: bytes, query: m.ListTrash, on_page: OnPage) -> None:
        prefix = top.rstrip(b"/")

        def take(page: m.TrashListing) -> None:
            items = tuple(replace(item, path=prefix + item.path) for item in page.items)
            on_page(_matching(replace(page, items=items), path, query))

        await _search(partial(self._ask, top), replace(query, below=path[len(prefix) :].rstrip(b"/")), take)

    async def _ask(self, top: bytes, query: m.ListTrash) -> m.TrashListing:
        await trio.lowlevel.checkpoint()
        try:
            return self._attribute.search(top, query)
        except OSError as error:
            advice = _ADVICE.get(error.errno or 0, "see `shoal status`")
            raise UserError(f"trash: {os.fsdecode(top)}: {error.strerror}: {advice}") from error

    async def purge(self, origin: bytes, entries: Purged) -> None:
        await trio.lowlevel.checkpoint()
        try:
            results = self._attribute.purge(origin, tuple(position for position, _ in entries))
        except OSError as error:
            why = f"{error.strerror}: {_ADVICE.get(error.errno or 0, 'see `shoal status`')}"
            raise UserError(f"trash: {os.fsdecode(origin)}: {why}") from error
        if texts := [text for code, text in results if code]:
            raise UserError(f"trash: {os.fsdecode(origin)}: an entry was not purged: {texts[0]}: ask an operator")

    async def restore(self, directory: bytes, entries: Sequence[Naming], origin: bytes | None) -> list[Result]:
        try:
            return self._attribute.restore(origin, directory, entries)
        except OSError as error:
            return [(error.errno or errno.EIO, f"{os.fsdecode(error.filename)}: {error.strerror}")] * len(entries)
