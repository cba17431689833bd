"""The first half of a pass: brings all new files into the copy, where no user sees them yet.

Each old directory that gains names gets a *stage*: a hidden directory that only root may enter. New names wait there,
new directories with all that is in them. What has its name there is whole, so a repeated run sends only the rest.
"""

import errno
import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import batched, groupby
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.snapshot_numbers import original
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each
from shoalfs.mds import messages as m
from shoalfs.mirrors.plan import Plan
from shoalfs.mirrors.site import Name, Site
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.copier import Copier, batches
from shoalfs.transfer.entries import SMALL_BYTES, Entry, Pair, for_each, is_of_file
from shoalfs.transfer.report import Options, Report

AT_A_TIME: Final = 128  # requests that wait for a distant leader together
_PATCHED_TOGETHER: Final = 16
_JOB_BYTES_MIN: Final = 4 * SMALL_BYTES  # a large file costs several round trips, in which others must fill the link
_CLOSED: Final = stat.S_IFDIR | stat.S_IRWXU


class FileFailed(OSError):
    """The file or the moved directory ``filename`` of the source has not arrived."""


class NumberedTree(ClusterTree):
    """The files of directories that are known by their inodes, wherever those are for now."""

    def __init__(self, client: AsyncClient, inos: dict[bytes, InodeId]) -> None:
        super().__init__(client, "/")
        self.exact = is_of_file
        self._inos = inos

    async def _find(self, path: bytes) -> m.Inode:
        if path in self._inos:
            return await self._vfs.attributes.getattr(self._inos[path])
        parent, name = os.path.split(path)
        return await self._vfs.lookup(self._who, self._inos[parent], name)


class Staging:
    """``base``: the snapshot of the copy that the plan begins with; None: the copy was empty. ``name``: that of the
    stages. Methods raise OSError and ShoalError."""

    def __init__(self, site: Site, plan: Plan, base: ClusterTree | None, name: bytes) -> None:
        self.site = site
        self.plan = plan
        self.name = name
        self._base = base
        self._resumed: list[bytes] = []

    async def old_ino(self, old: bytes) -> InodeId:
        """The copy's inode for a directory of the old tree."""
        return self.site.root if self._base is None else original(InodeId((await self._base.look_up(old)).ino))

    async def find_directories(self, *, creates: bool) -> None:
        """Find the directories and their stages in the copy; with ``creates`` also those that are missing."""
        directories = self.plan.directories

        async def find_old(path: bytes) -> None:
            one = directories[path]
            assert one.old is not None
            if self._base is None:
                one.ino = self.site.root
            else:
                old = await self._base.look_up(one.old)
                one.ino, one.entry = original(InodeId(old.ino)), one.entry or replace(_sound(old), path=path)

        await do_each(find_old, olds := [path for path, one in directories.items() if one.old is not None], AT_A_TIME)
        olds = list(filter(self.plan.has_names, olds))
        names = [(directories[path].ino, self.name) for path in olds]
        for path, ino in zip(olds, await self._find(olds, names, creates=creates), strict=True):
            directories[path].stage = ino
        news = sorted((path.count(b"/"), path) for path, one in directories.items() if one.old is None)
        for _, level in groupby(news, lambda one: one[0]):
            paths = [path for _, path in level]
            places = [(directories[os.path.dirname(path)], os.path.basename(path)) for path in paths]
            hidden = await self._find(paths, [(parent.stage, name) for parent, name in places], creates=creates)
            shown = hidden if all(hidden) else await self._find(paths, [(one.ino, name) for one, name in places])
            for path, inos in zip(paths, zip(hidden, shown, strict=True), strict=True):
                directories[path].ino = directories[path].stage = inos[0] or inos[1]

    async def _find(self, paths: Sequence[bytes], names: Sequence[Name], *, creates: bool = False) -> list[InodeId]:
        client = self.site.client

        async def find(item: tuple[bytes, Name, m.Inode | None]) -> InodeId:
            path, name, inode = item
            if inode is not None:
                self._resumed.append(path)
            elif creates:
                inode = await client.shared.vfs.mkdir(client.user, *name, stat.S_IRWXU)
                if inode.default_acl:  # files that inherit a list take the slow way
                    await client.shared.vfs.xattrs.remove(client.user, inode.ino, m.ACL_DEFAULT)
            return InodeId(0) if inode is None else inode.ino

        return await do_each(find, zip(paths, names, await self.site.look_up(names), strict=True), AT_A_TIME)

    async def copy(self, options: Options, report: Report) -> None:
        """Raises FileFailed for the first file that fails, once those that are under way have arrived."""
        plan, ledger, failed = self.plan, self.plan.ledger, list[Entry]()
        target = NumberedTree(self.site.client, {path: one.stage for path, one in plan.directories.items()})
        copier = Copier(plan.source, target, options, report)

        async def note_arrived(path: bytes) -> None:
            ledger.record((one for one in await target.listing(path) if not one.is_dir), is_claimed=False)

        async def job(left: Iterator[list[Pair]]) -> None:
            while not failed and (batch := next(left, None)):
                entries = [entry for entry, _ in batch]
                try:
                    if self._is_patched(entries[0]):
                        await for_each(partial(self._patch, copier), entries)
                    else:
                        entries = (await copier.run(batch))["copied"]
                except OSError as error:
                    for entry in entries:
                        entry.fail(error)
                for entry in entries:
                    failed.append(entry) if entry.problem else report.note("copied", entry)

        await do_each(note_arrived, self._resumed)
        await do_each(job, [self._batches()] * options.jobs)
        for entry in failed:
            _sound(entry)
        for page in ledger.postponed("link"):
            await do_each(partial(_link, target), self._missing(page), AT_A_TIME)
        for page in ledger.unclaimed():  # what a killed run had under a temporary name
            await do_each(target.remove, page, AT_A_TIME)
        news = [one.entry for one in plan.directories.values() if one.old is None and one.entry is not None]
        await do_each(target.set_attributes, news, AT_A_TIME)

    def _batches(self) -> Iterator[list[Pair]]:
        for page in self.plan.ledger.postponed("file"):
            pairs: list[Pair] = [(entry, None) for entry in self._missing(page)]
            patched = [pair for pair in pairs if self._is_patched(pair[0])]
            whole = [pair for pair in pairs if not self._is_patched(pair[0])]
            yield from batches([pair for pair in whole if pair[0].size_bytes <= SMALL_BYTES])
            yield from _filling([pair for pair in whole if pair[0].size_bytes > SMALL_BYTES])
            yield from map(list, batched(patched, _PATCHED_TOGETHER, strict=False))

    def _missing(self, entries: Iterable[Entry]) -> list[Entry]:
        missing = []
        for entry in entries:
            if self._resumed and self.plan.ledger.find(entry.path)[0] is not None:
                self.plan.ledger.claim(entry.path)
            else:
                missing.append(entry)
        return missing

    def _is_patched(self, entry: Entry) -> bool:
        return entry.is_sealed or self.plan.kept(entry.path) is not None

    async def _patch(self, copier: Copier, entry: Entry) -> None:
        if (kept := self.plan.kept(entry.path)) is None:
            await copier.patch(entry, None, b"", ((0, entry.size_bytes),))
        else:
            await copier.patch(entry, self.plan.source if self.plan.is_reversed else self._base, kept.path, kept.ranges)


def _filling(large: Iterable[Pair]) -> Iterator[list[Pair]]:
    batch = list[Pair]()
    for pair in large:
        batch.append(pair)
        if sum(entry.size_bytes for entry, _ in batch) >= _JOB_BYTES_MIN:
            yield batch
            batch = []
    if batch:
        yield batch


async def _link(target: NumberedTree, entry: Entry) -> None:
    await for_each(target.put_link, [entry])
    _sound(entry)


def _sound(entry: Entry) -> Entry:
    if entry.problem:
        raise FileFailed(errno.EIO, entry.problem, entry.path)
    return entry
