"""Gives, lists and withdraws grants, as an operator. All functions can be repeated, and raise ShoalError."""

import errno
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Final

from shoalfs.base.errors import PosixError, from_wire
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages.grants import (
    CHANGE_GRANTS,
    LIST_GRANTS,
    MARKED_TOGETHER_MAX,
    Allow,
    ChangeGrants,
    Grant,
    GrantListing,
    Grants,
    GrantsChanged,
    IdRange,
    ListGrants,
    MarkRealm,
    Urgency,
    Withdraw,
)

_PASSES_MAX: Final = 10
_Name = tuple[InodeId, bytes]
Progress = Callable[[int], None]
"""Called now and then with the number of names that were looked at."""


async def allow(
    leader: LeaderFinder,
    name: str,
    path: bytes,
    *,
    read_only: bool = False,
    squashes_root: bool = False,
    uids: Sequence[IdRange] = (),
    gids: Sequence[IdRange] = (),
    progress: Progress = lambda names: None,
    urgency: Urgency = Urgency.SOON,
) -> GrantsChanged:
    """Give ``name`` the directory, or change its grant for it. The first grant of a directory walks all below it.
    Raises PosixError: ENOENT, ENOTDIR, and EXDEV if a file there has a hard link outside."""
    path = normal(path)
    root = (await leader.call(m.RESOLVE, m.ResolvePath(path))).body.inode
    if not root.is_dir:
        raise PosixError(errno.ENOTDIR)
    if root.ino != ROOT_INODE and not root.is_marked:
        await _make_realm(leader, root.ino, path, progress)
    grant = Grant(path, root.ino, read_only, squashes_root, tuple(uids), tuple(gids))
    return await _change(leader, ChangeGrants(allow=Allow(name, grant), urgency=urgency))


async def revoke(
    leader: LeaderFinder,
    name: str,
    path: bytes | None = None,
    *,
    forgets: bool = False,
    urgency: Urgency = Urgency.SOON,
) -> GrantsChanged:
    """Withdraw the grant of ``name`` that was given for ``path``, if it has one; None: all. The name stays restricted,
    unless it ``forgets`` the name."""
    held = await grants_of(leader, name)
    roots = tuple(one.root for one in (held or Grants()).grants if path is None or one.path == normal(path))
    if path is not None and not roots:
        return GrantsChanged()
    return await _change(leader, ChangeGrants(withdraw=Withdraw(name, roots, forgets), urgency=urgency))


async def enforce(leader: LeaderFinder, is_enforced: bool, urgency: Urgency = Urgency.SOON) -> GrantsChanged:
    """See :class:`GrantPolicy`."""
    return await _change(leader, ChangeGrants(enforce=is_enforced, urgency=urgency))


async def allow_cleartext(leader: LeaderFinder, networks: tuple[str, ...]) -> GrantsChanged:
    """Replace the networks of :class:`GrantPolicy`."""
    return await _change(leader, ChangeGrants(cleartext_networks=networks))


async def grants_of(leader: LeaderFinder, name: str) -> Grants | None:
    """Return the grants of a name, or None if the name has no record."""
    return (await leader.call(LIST_GRANTS, ListGrants(name[:64], 1))).body.names.get(name)


async def list_all(leader: LeaderFinder) -> GrantListing:
    names: dict[str, Grants] = {}
    first = ""
    while True:
        page = (await leader.call(LIST_GRANTS, ListGrants(first))).body
        names |= page.names
        if page.eof:
            return GrantListing(names, True, page.is_enforced)
        first = next(reversed(page.names)) + "\0"


def normal(path: bytes) -> bytes:
    """A path from the cluster's root in its one spelling. Raises EINVAL."""
    names = [name for name in path.split(b"/") if name not in (b"", b".")]
    if b".." in names:
        raise PosixError(errno.EINVAL, "the path of a grant has no `..`")
    return b"/" + b"/".join(names)


async def _change(leader: LeaderFinder, request: ChangeGrants) -> GrantsChanged:
    return (await leader.call(CHANGE_GRANTS, request)).body


# --- realms -----------------------------------------------------------------------------------------------------------


async def _make_realm(leader: LeaderFinder, root: InodeId, path: bytes, progress: Progress) -> None:
    """Look for hard links first, so that a refusal changes nothing. Then mark until a pass finds nothing to mark: a
    rename can move a name behind the walk."""
    walk = _Walk(leader, root, path, progress)
    await walk.check_links()
    await walk.send(())
    for _ in range(_PASSES_MAX):
        if not await walk.mark():
            await walk.send((), is_last=True)
            return
    raise PosixError(errno.EAGAIN, "its names keep changing: repeat the command when less is renamed there")


class _Links:
    """The names of files that have several, until all of them were seen."""

    def __init__(self) -> None:
        self._names: dict[InodeId, list[_Name]] = defaultdict(list)
        self._paths: dict[InodeId, bytes] = {}

    def add(self, inode: m.Inode, name: _Name, directory_path: bytes) -> list[_Name]:
        """All names of the inode, once this is the last."""
        if inode.is_dir or inode.nlink <= 1:
            return [name]
        self._names[inode.ino].append(name)
        self._paths.setdefault(inode.ino, directory_path + b"/" + name[1])
        if inode.nlink > MARKED_TOGETHER_MAX:
            raise self._refusal(inode.ino, f"more than {MARKED_TOGETHER_MAX} hard links")
        if len(self._names[inode.ino]) < inode.nlink:
            return []
        del self._paths[inode.ino]
        return self._names.pop(inode.ino)

    def check_none_left(self) -> None:
        for ino in self._paths:
            raise self._refusal(ino, f"a hard link outside of the directory ({len(self._paths)} such files)")

    def _refusal(self, ino: InodeId, what: str) -> PosixError:
        shown = self._paths[ino].decode(errors="backslashreplace")
        return PosixError(errno.EXDEV, f"{shown} has {what}: replace it by a copy")


class _Walk:
    def __init__(self, leader: LeaderFinder, root: InodeId, path: bytes, progress: Progress) -> None:
        self._leader = leader
        self._root = root
        self._path = path
        self._progress = progress
        self._seen = 0

    async def check_links(self) -> None:
        links = _Links()
        async for directory, path, entries in self._pages():
            for entry in entries:
                links.add(entry.inode, (directory, entry.name), path)
        links.check_none_left()

    async def mark(self) -> bool:
        """One pass. Returns whether it has found anything to mark."""
        links, has_found = _Links(), False
        realms = {self._root: self._root}  # of the directories, once they are marked
        async for directory, path, entries in self._pages():
            realm, groups = realms[directory], []
            for entry in entries:
                inode = entry.inode
                is_root = inode.realm == inode.ino
                if inode.is_dir:
                    realms[inode.ino] = inode.ino if is_root else realm
                if not is_root and inode.realm != realm:
                    has_found = True
                    groups.append(links.add(inode, (directory, entry.name), path))
            for names in _batches(groups):
                await self.send(names)
        links.check_none_left()
        return has_found

    async def send(self, names: Sequence[_Name], *, is_last: bool = False) -> None:
        request = m.without_session(m.Op.MARK_REALM, MarkRealm(self._root, tuple(names), is_last))
        (outcome,) = (await self._leader.call(m.MUTATE, request)).body.outcomes
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)

    async def _pages(self) -> AsyncIterator[tuple[InodeId, bytes, Sequence[m.DirEntry]]]:
        """The entries of each directory, with its number and path. A directory comes after the page that names it."""
        left = [(self._root, self._path)]
        while left:
            directory, path = left.pop()
            cookie, eof = 0, False
            while not eof:
                page = await self._page(directory, cookie)
                if any(entry.damaged for entry in page.entries):
                    raise PosixError(errno.EIO, "a record below it is damaged: run `shoal fsck`")
                self._seen += len(page.entries)
                self._progress(self._seen)
                yield directory, path, page.entries
                left += [(entry.inode.ino, path + b"/" + entry.name) for entry in page.entries if entry.inode.is_dir]
                cookie, eof = page.entries[-1].cookie if page.entries else 0, page.eof

    async def _page(self, directory: InodeId, cookie: int) -> m.Listing:
        request = m.ReadDir(m.ROOT_CREDENTIALS, directory, cookie, READDIR_ENTRIES_MAX)
        try:
            return (await self._leader.call(m.READDIR, request)).body
        except PosixError as error:
            if error.errno != errno.ESTALE:
                raise
            return m.Listing((), eof=True)  # it was removed meanwhile


def _batches(groups: Sequence[Sequence[_Name]]) -> Iterator[list[_Name]]:
    """The names of one file stay together."""
    batch: list[_Name] = []
    for names in groups:
        if len(batch) + len(names) > MARKED_TOGETHER_MAX:
            yield batch
            batch = []
        batch += names
    if batch:
        yield batch
