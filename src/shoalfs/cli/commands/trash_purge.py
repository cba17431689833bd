"""Purges a path from the trash. All entries are found first: a file's path is unknown once its directory is gone."""

import stat
from dataclasses import dataclass, field
from itertools import batched, groupby
from typing import NamedTuple

from shoalfs.cli.commands.trash_sources import Source, origin_of
from shoalfs.host.trash_attribute import ENTRIES_TOGETHER_MAX
from shoalfs.mds.messages import ListTrash, TrashKind, TrashListing, TrashPosition
from shoalfs.process.progress import Meter


class _Doomed(NamedTuple):
    origin: bytes
    position: TrashPosition
    kind: TrashKind


@dataclass
class Plan:
    """What a purge takes, the oldest first.

    ``kept``: the directories that stay although they match, because files of other users may have been in them. Without
    them, those users could not find their files.
    """

    entries: list[_Doomed] = field(default_factory=list)
    kept: int = 0
    size_bytes: int = 0
    owners: set[int] = field(default_factory=set)

    @property
    def count(self) -> int:
        return sum(one.kind is not TrashKind.RESTORED for one in self.entries)


async def find(source: Source, path: bytes, query: ListTrash) -> Plan:
    """Plan the purge of what matches at ``path`` and below it. Raises UserError, ShoalError."""
    plan, shared, origins = Plan(), set[int](), dict[bytes, bytes]()

    def take(page: TrashListing) -> None:
        for item in page.items:
            inode, has_inode = item.inode, item.kind is TrashKind.INODE
            is_open = inode.mode & (stat.S_IWGRP | stat.S_IWOTH) or inode.ino in shared
            if query.uid is not None and has_inode and inode.is_dir and is_open:
                shared.update(item.removed_above)  # they were removed later, and so come later
                plan.kept += 1
                continue
            origin = origin_of(item.path, item.removed_above)
            plan.entries.append(_Doomed(origins.setdefault(origin, origin), (item.deleted_ns, inode.ino), item.kind))
            plan.size_bytes += inode.used_bytes * has_inode
            plan.owners.add(inode.uid)

    await source.search(path, query, take)
    return plan


async def purge(source: Source, plan: Plan) -> None:
    """Stops at the first failure, so that the directories of what is left stay. Raises UserError, ShoalError."""
    with Meter("purging", "files", len(plan.entries)) as meter:
        for origin, together in groupby(plan.entries, lambda one: one.origin if source.needs_origin else b""):
            entries = [(one.position, one.kind) for one in together]
            for some in batched(entries, ENTRIES_TOGETHER_MAX, strict=False):
                await source.purge(origin, some)
                meter.advance(len(some))
