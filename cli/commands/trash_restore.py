"""Restores a path from the trash: chooses among its versions, and brings back directories before their contents."""

import errno
import os
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

from shoalfs.base.errors import UserError
from shoalfs.cli.commands.trash_sources import Source, is_within, origin_of
from shoalfs.host.trash_attribute import RESTORED_TOGETHER_MAX
from shoalfs.mds.messages import ListTrash, TrashListing
from shoalfs.process.progress import Meter

_ELSEWHERE: Final = "restore it elsewhere with --to PATH"
_ADVICE: Final = {
    errno.EEXIST: _ELSEWHERE,
    errno.ENOENT: _ELSEWHERE + ", if `shoal trash list` shows it",
    errno.EACCES: "name a directory that you may write to with --to PATH",
    errno.EDQUOT: "make room, and run this again",
    errno.ENOSPC: "make room, and run this again",
    errno.EXDEV: "restore it where it was, and copy it",
}


OnRestored = Callable[[bytes, bool], None]
"""Gets a new path, and whether it is a directory; before anything is restored in it."""


class _Entry(NamedTuple):
    path: bytes
    ino: int
    removed_above: tuple[int, ...]


class _Chosen(NamedTuple):
    removed_parent: int  # 0: its directory exists
    ino: int


@dataclass
class Report:
    """What a restore has done.

    ``restored`` has the new paths. ``failed`` has old paths with their reasons, except those in a directory that
    failed; ``left`` counts these, too. ``withheld`` is as in TrashListing.
    """

    restored: list[bytes] = field(default_factory=list)
    failed: list[tuple[bytes, str]] = field(default_factory=list)
    left: int = 0
    withheld: int = 0

    @property
    def has_found(self) -> bool:
        return bool(self.restored or self.left or self.withheld)


def _newest(entries: Iterable[_Entry]) -> dict[bytes, _Chosen]:
    """An inode for each path, also for the removed directories above. ``entries`` come newest first. What was in an
    earlier directory of the same path stays in the trash with it."""
    chosen: dict[bytes, _Chosen] = {}
    for path, ino, above in entries:
        upwards = reversed(list(pairwise((0, *above, ino))))
        chain = {path.rsplit(b"/", level)[0]: _Chosen(*one) for level, one in enumerate(upwards)}
        if all(chosen.get(at, one) == one for at, one in chain.items()):
            chosen.update(chain)
    return chosen


async def restore(source: Source, path: bytes, to: bytes | None, query: ListTrash, on_restored: OnRestored) -> Report:
    """Restore what matches at ``path`` and below it, there or as ``to``. A failure stops only what lies below it.
    Raises UserError, ShoalError."""
    report, entries, directories = Report(), list[_Entry](), set[int]()

    def take(page: TrashListing) -> None:
        report.withheld += page.withheld
        entries.extend(_Entry(item.path, item.inode.ino, item.removed_above) for item in page.items)
        for item in page.items:
            directories.update(item.removed_above, [item.inode.ino] if item.inode.is_dir else ())

    await source.search(path, query, take)
    if to is not None and entries:
        entries = [one for one in entries if not is_within(origin_of(one.path, one.removed_above), path)]
        if not entries:
            raise UserError(f"trash: {os.fsdecode(path)}: this directory still exists: with --to, name a removed one")
    chosen = {at: one for at, one in _newest(reversed(entries)).items() if to is None or is_within(at, path)}
    with Meter("restoring", "files", len(chosen)) as meter:
        run = _Run(source, report, meter, lambda new, ino: on_restored(new, ino in directories))
        if to is not None and chosen:
            top = {path: (chosen.pop(path).ino, os.path.basename(to))}
            await run.restore(os.path.dirname(to), top, origin_of(entries[-1].path, entries[-1].removed_above))
        await run.restore_in_place(chosen, lambda old: old if to is None else to + old[len(path) :])
    return report


class _Run:
    def __init__(self, source: Source, report: Report, meter: Meter, on_restored: Callable[[bytes, int], None]) -> None:
        self._source = source
        self._report = report
        self._meter = meter
        self._on_restored = on_restored
        self._left: set[int] = set()

    async def restore_in_place(self, chosen: dict[bytes, _Chosen], path_now: Callable[[bytes], bytes]) -> None:
        """Restore the chosen entries under their old names. ``path_now`` says where a directory is once it is back."""
        by_directory = defaultdict[tuple[bytes, int], list[bytes]](list)
        for path, one in chosen.items():
            by_directory[os.path.dirname(path), one.removed_parent].append(path)
        for (directory, removed_parent), paths in sorted(by_directory.items()):
            if removed_parent in self._left:
                self._leave([chosen[path].ino for path in paths])
                continue
            paths.sort()
            for at in range(0, len(paths), RESTORED_TOGETHER_MAX):
                some = paths[at : at + RESTORED_TOGETHER_MAX]
                entries = {path: (chosen[path].ino, os.path.basename(path)) for path in some}
                await self.restore(path_now(directory), entries, None)

    async def restore(self, directory: bytes, entries: dict[bytes, tuple[int, bytes]], origin: bytes | None) -> None:
        """Restore ``entries``, which are by old path, into one directory, and report each result."""
        results = await self._source.restore(directory, list(entries.values()), origin)
        for (path, (ino, name)), (code, text) in zip(entries.items(), results, strict=True):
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
