"""Restores a path from the trash: brings back what `cli/commands/trash_choice.py` chooses, directories first."""

import errno
import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import Final, NamedTuple

from shoalfs.base.errors import UserError
from shoalfs.cli.commands import trash_choice
from shoalfs.cli.commands.trash_choice import Asked, Candidate, Entry
from shoalfs.cli.commands.trash_sources import Source, is_within, origin_of
from shoalfs.host.trash_attribute import ENTRIES_TOGETHER_MAX
from shoalfs.mds.messages import FROM_SCRATCH, LOST, ListTrash, TrashKind, TrashListing
from shoalfs.process.progress import Meter

_PURGED: Final = "it was purged early, because its pool was nearly full, or went with its last hard link"
_ELSEWHERE: Final = "restore it elsewhere with --to PATH"
_ADVICE: Final = {
    errno.EEXIST: _ELSEWHERE,
    errno.ENOENT: _ELSEWHERE + ", if `shoal trash list` shows it",
    errno.EACCES: "name a directory that you may write to with --to PATH",
    errno.EDQUOT: "make room, and run this again",
    errno.ENOSPC: "make room, and run this again",
    errno.EXDEV: "restore it where it was, or a hard link beside its other name, and copy it",
    errno.EPERM: "ask its owner, or an operator",
}


OnRestored = Callable[[bytes, bool], None]
"""Gets a new path, and whether it is a directory; before anything is restored in it."""


class _Chosen(NamedTuple):
    removed_parent: int  # 0: its directory exists
    ino: int
    deleted_ns: int = 0  # 0: a directory that comes back for what was in it


@dataclass
class Report:
    """What a restore has done.

    ``restored`` has the new paths. ``failed`` has old paths with their reasons, except those in a directory that
    failed; ``left`` counts all of them that are still in the trash. ``withheld`` is as in TrashListing. ``others``: the
    entries that match, and were not chosen. ``is_in_doubt``: none was, and the user has ``candidates`` to choose from.
    ``dropped_ns``: files that were removed up to then were purged without a trace, and may be missing.
    """

    restored: list[bytes] = field(default_factory=list)
    failed: list[tuple[bytes, str]] = field(default_factory=list)
    left: int = 0
    withheld: int = 0
    others: int = 0
    is_in_doubt: bool = False
    candidates: list[Candidate] = field(default_factory=list)
    dropped_ns: int = 0

    @property
    def has_found(self) -> bool:
        return bool(self.restored or self.failed or self.withheld or self.others)


async def restore(
    source: Source, path: bytes, to: bytes | None, query: ListTrash, asked: Asked, on_restored: OnRestored
) -> Report:
    """Restore one removal at ``path`` and below it, there or as ``to``. What was in a lost directory goes into
    ``to``, which exists. A failure stops only what lies below it. Raises UserError, ShoalError."""
    report, is_lost_directory = Report(), os.path.dirname(path) == LOST
    if is_within(path, LOST) and (to is None or path == LOST):
        remedy = "name one file or one ?/NUMBER of `shoal trash list`, and where it goes with --to"
        raise UserError(f"trash: {os.fsdecode(path)}: its directory is not known any more: {remedy}")
    entries = await _search(source, path, query, report)
    if to is not None and entries and not is_lost_directory:
        entries = [one for one in entries if one.kind is not TrashKind.RESTORED]
        entries = [one for one in entries if not is_within(origin_of(one.path, one.removed_above), path)]
        if not entries:
            raise UserError(f"trash: {os.fsdecode(path)}: this directory still exists: with --to, name a removed one")
    picked = trash_choice.choose(entries, path, asked, has_since=bool(query.after_ns))
    waiting = [one for one in picked or () if one.kind is not TrashKind.RESTORED]
    report.others = sum(one.kind is not TrashKind.RESTORED for one in entries) - len(waiting)
    if report.others and not waiting:
        report.is_in_doubt, report.candidates = True, trash_choice.candidates(entries)
    if waiting and report.dropped_ns < min(
        min(one.deleted_ns, one.record.listed_ns or one.deleted_ns) for one in waiting
    ):
        report.dropped_ns = 0
    report.failed += [(one.path, _PURGED) for one in waiting if one.kind is TrashKind.PURGED]
    waiting = [one for one in waiting if one.kind is not TrashKind.PURGED]
    chosen = {at: one for at, one in _with_directories(waiting).items() if to is None or is_within(at, path)}
    directories = {one.ino for one in waiting if one.is_dir}.union(*{one.removed_above for one in waiting})
    on_the_way = {one.ino for one in chosen.values() if not one.deleted_ns}
    report.others -= sum(one.ino in on_the_way and one.kind is TrashKind.INODE for one in entries)
    with Meter("restoring", "files", len(chosen)) as meter:
        run = _Run(source, report, meter, lambda new, ino: on_restored(new, ino in directories))
        if to is not None and chosen and not is_lost_directory:
            top = {path: (chosen.pop(path), os.path.basename(to))}
            await run.restore(os.path.dirname(to), top, origin_of(waiting[-1].path, waiting[-1].removed_above))
        await run.restore_in_place(chosen, lambda old: old if to is None else to + old[len(path) :], is_lost_directory)
    return report


async def _search(source: Source, path: bytes, query: ListTrash, report: Report) -> list[Entry]:
    entries: list[Entry] = []

    def take(page: TrashListing) -> None:
        report.withheld += page.withheld
        report.dropped_ns = max(report.dropped_ns, page.dropped_ns)
        entries.extend(Entry.of(item) for item in page.items if item.removal != FROM_SCRATCH)

    await source.search(path, query, take)
    return sorted(entries, key=lambda one: one.deleted_ns)


def _with_directories(entries: Sequence[Entry]) -> dict[bytes, _Chosen]:
    """An inode for each path, also for the removed directories above."""
    chosen: dict[bytes, _Chosen] = {}
    for one in entries:
        for path, parent, ino in trash_choice.way_to(one):
            if path == one.path:
                chosen[path] = _Chosen(parent, ino, one.deleted_ns)
            elif path not in chosen:
                chosen[path] = _Chosen(parent, ino)
    return chosen


class _Run:
    def __init__(self, source: Source, report: Report, meter: Meter, on_restored: Callable[[bytes, int], None]) -> None:
        self._source = source
        self._report = report
        self._meter = meter
        self._on_restored = on_restored
        self._left: set[int] = set()

    async def restore_in_place(
        self, chosen: dict[bytes, _Chosen], path_now: Callable[[bytes], bytes], is_lost: bool
    ) -> None:
        """Restore the chosen entries under their old names. ``path_now`` says where a directory is once it is back, or
        which one takes the place of one that ``is_lost``."""
        by_directory = defaultdict[tuple[bytes, int], list[bytes]](list)
        for path, one in chosen.items():
            by_directory[os.path.dirname(path), one.removed_parent].append(path)
        for (directory, removed_parent), paths in sorted(by_directory.items()):
            if removed_parent in self._left:
                self._leave([chosen[path].ino for path in paths])
                continue
            paths.sort()
            for some in batched(paths, ENTRIES_TOGETHER_MAX, strict=False):
                entries = {path: (chosen[path], os.path.basename(path)) for path in some}
                await self.restore(path_now(directory), entries, directory if is_lost and not removed_parent else None)

    async def restore(
        self, directory: bytes, entries: dict[bytes, tuple[_Chosen, bytes]], origin: bytes | None
    ) -> None:
        """Restore ``entries``, which are by old path, into one directory, and report each result."""
        namings = [(one.ino, name, one.deleted_ns) for one, name in entries.values()]
        results = await self._source.restore(directory, namings, origin)
        for path, (ino, name, _), (code, text) in zip(entries, namings, results, strict=True):
            if code:
                self._report.failed.append((path, f"{text}: {_ADVICE[code]}" if code in _ADVICE else text))
                self._leave([ino])
            else:
                self._report.restored.append(os.path.join(directory, name))
                self._on_restored(self._report.restored[-1], ino)
                self._meter.advance(1)

    def _leave(self, inos: list[int]) -> None:
        self._left.update(inos)
        self._report.left += len(inos)
        self._meter.advance(len(inos))
