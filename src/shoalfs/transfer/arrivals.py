"""Arrivals: what a run makes visible last, so that the copy of a job's directory always has a checkpoint to load.

- A new published checkpoint is copied under a hidden name, and gets its own when it is whole. The hidden name follows
  from the checkpoint, so the next run goes on with what an interrupted one has left. Buckets cannot rename, and no part
  of a shared copy knows when the others are done: there it is copied in place.
- A symlink that the target has, such as ``latest``, moves only when what it leads to has arrived.
- If a new name has not arrived, ``--delete`` spares what it may be the successor of: the published checkpoints beside
  it, and the names that differ from it only in numbers. This does not hold once a published checkpoint has arrived
  there, or a slow copy would never delete.

Whatever is held back has a failure in the report, so a run that ends without one is complete.
"""

import errno
import os
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import chain, takewhile
from typing import Final

from msgspec.structs import replace

from shoalfs.client.checkpoint_manifest import MANIFEST, MANIFEST_BYTES_MAX, MARK, decode_manifest
from shoalfs.client.errors import try_each
from shoalfs.client.paths import ancestors
from shoalfs.client.temporary_names import temporary_name
from shoalfs.transfer.entries import GONE, UNMOVED, Entry, Filesystem, Source, Target, for_each
from shoalfs.transfer.ledger import Ledger
from shoalfs.transfer.report import Options, Report

_STAYS_HIDDEN: Final = "checkpoints that have not arrived whole stay under a hidden name: run this again"
_NOT_DELETED: Final = "not deleted, because what may be its successor has not arrived whole: run this again"
_EMPTIED: Final = "another run has removed files from its hidden copy: run this again when that has ended"

Fail = Callable[[Sequence[Entry]], None]
"""Reports entries with a problem."""


class Arrivals:
    """For one run. Methods raise OSError."""

    def __init__(
        self, source: Source, target: Target, options: Options, report: Report, ledger: Ledger, fail: Fail
    ) -> None:
        self._source = source if isinstance(source, Filesystem) else None
        self._target = target if isinstance(target, Filesystem) and options.part is None else None
        self._options = options
        self._report = report
        self._ledger = ledger
        self._fail = fail
        self._checkpoints: list[Entry] = []  # that are hidden
        self._revealed: set[bytes] = set()

    def begin_directory(self, path: bytes, listed: Entry | None) -> Entry | None:
        """The target lacks this directory. Returns it if an earlier run has left it under its hidden name."""
        self._ledger.mark("new", [path])
        target, mark = self._target, listed and listed.xattrs.get(MARK.encode())
        if target is None or listed is None or not mark or target.stored(path) != path:
            return None
        name = temporary_name(b"%b/%b/%d" % (listed.name, mark, listed.mtime_ns))
        hidden = target.hidden[path] = os.path.join(listed.parent, name)
        self._checkpoints.append(listed)
        self._ledger.mark("changed", [listed.parent])
        for page in self._ledger.postponed_within("hidden", hidden):
            for one in page:
                self._ledger.take("hidden", one.path)
                one.path = path + one.path[len(hidden) :]
                if one.is_dir:
                    one.changed_ns = 0  # or --update would take its first attributes for a user's
                if one.is_temporary:
                    self._ledger.postpone("hidden", one)
                else:
                    self._ledger.record([one], is_claimed=False)
        old, _ = self._ledger.find(path)
        return old if old is not None and old.is_dir else None

    def failed(self, entry: Entry, *, is_new: bool = False) -> None:
        """Take note of an entry that has not arrived. ``is_new``: the target has no earlier version of it."""
        self._ledger.mark("broken", [entry.path])
        new = list(takewhile(partial(self._ledger.is_marked, "new"), ancestors(entry.path)))
        new += [entry.path] * (is_new or entry.is_dir or entry.problem == UNMOVED)
        self._await(new)

    def _await(self, paths: Collection[bytes]) -> None:
        self._ledger.mark("unsettled", map(os.path.dirname, paths))
        self._ledger.mark("awaited", map(_series, paths))

    async def reveal(self) -> None:
        """Give the whole checkpoints their attributes, and then their names."""
        if (target := self._target) is None or not self._checkpoints or self._options.is_dry:
            return
        whole = [one for one in self._checkpoints if await self._finish(target, one)]
        await target.flush()

        async def rename(checkpoint: Entry) -> None:
            await target.rename(hidden := target.hidden[checkpoint.path], checkpoint.name)
            del target.hidden[checkpoint.path]
            if await self._has_lost_files(target, checkpoint):  # only now is it out of another run's reach
                await target.rename(checkpoint.path, os.path.basename(hidden))
                target.hidden[checkpoint.path] = hidden
                raise OSError(errno.ENODATA, _EMPTIED)
            self._revealed.add(checkpoint.path)

        await self._apply(rename, whole)
        await target.flush()  # before a symlink leads there, or an older one is deleted
        self._await(target.hidden)
        for path in target.hidden:
            self._report.gather(_STAYS_HIDDEN, path)

    async def _finish(self, target: Filesystem, checkpoint: Entry) -> bool:
        """Whether it is whole. Rotation renames a checkpoint before it removes a file, so one that the source still has
        was listed completely."""
        path = checkpoint.path
        if not self._ledger.is_marked_within("broken", path):
            if await self._gone([checkpoint]) and not await _has_all_files(target, path):
                self._fail([replace(checkpoint, problem=GONE)])
            elif await self._has_lost_files(target, checkpoint):
                self._fail([replace(checkpoint, problem=_EMPTIED)])
            else:
                for page in self._ledger.postponed_within("directory", path):
                    await self._apply(target.set_attributes, page)
        return not self._ledger.is_marked_within("broken", path)

    async def _has_lost_files(self, target: Filesystem, checkpoint: Entry) -> bool:
        """Whether something that has arrived is gone. A run that does not copy this checkpoint takes it for a leftover.
        The manifest may list more: patterns leave files out, and users remove some from the source."""
        for page in self._ledger.claimed(checkpoint.path):
            found = await try_each(target.look_up, [one.path for one in page])
            if any(isinstance(one, FileNotFoundError) for one in found):
                return True
        return False

    async def _apply(self, call: Callable[[Entry], Awaitable[None]], entries: Sequence[Entry]) -> None:
        await for_each(call, entries)
        self._fail([entry for entry in entries if entry.problem])

    async def check_symlink(self, olds: Mapping[bytes, Entry], new: Entry) -> None:
        """Raise OSError if ``new`` must not replace the target's symlink yet. What that leads to then stays."""
        old = olds[new.path]
        if new.is_symlink and old.is_symlink and new.link != old.link and not await self._has_arrived(_leads_to(new)):
            self._ledger.mark("failed", [_leads_to(old)])
            raise OSError(errno.EAGAIN, UNMOVED)

    async def _has_arrived(self, path: bytes) -> bool:
        """Also true for what this run is not meant to copy."""
        if self._ledger.is_marked_within("broken", path):
            return False
        if self._source is None or path.split(b"/")[0] in (b"", b".", b".."):
            return True
        copy, is_claimed = self._ledger.find(path)
        if copy is not None and is_claimed:
            return not (copy.is_dir and await self._gone([copy]))
        with suppress(OSError):
            return not self._options.selection.takes(await self._source.look_up(path))  # the listing has missed it
        return True

    async def hold_deletions(self) -> None:
        """Keep --delete from the predecessors of what has not arrived.

        A directory that was removed while it was listed may have seemed complete, so the source is asked again.
        """
        ledger = self._ledger
        ledger.mark("losing", (entry.parent for entry in self._doomed()))
        for page in chain(ledger.postponed("directory"), ledger.postponed("skipped directory")):
            near = [one for one in page if any(ledger.is_marked("losing", path) for path in (one.path, one.parent))]
            gone = await self._gone([one for one in near if not ledger.is_marked("failed", one.path)])
            self._fail([replace(one, problem=GONE) for one in gone])
        renewed = set(map(os.path.dirname, self._revealed))
        for entry in self._doomed():
            if entry.parent in renewed or not ledger.is_marked("unsettled", entry.parent):
                continue
            if MARK.encode() in entry.xattrs or ledger.is_marked("awaited", _series(entry.path)):
                ledger.mark("failed", [entry.path])
                self._report.gather(_NOT_DELETED, entry.path)

    def _doomed(self) -> Iterable[Entry]:
        return filter(self._options.selection.takes, chain.from_iterable(self._ledger.unclaimed()))

    async def _gone(self, directories: Sequence[Entry]) -> list[Entry]:
        """Those that the source no longer has, unless they are known to have arrived whole."""
        if (source := self._source) is None:
            return []
        asked = [one for one in directories if self._revealed.isdisjoint((one.path, *ancestors(one.path)))]
        found = await try_each(lambda one: source.look_up(one.path), asked)
        return [one for one, now in zip(asked, found, strict=True) if isinstance(now, FileNotFoundError)]


def _series(path: bytes) -> bytes:
    """The same for the names in one directory that differ only in numbers."""
    above, name = os.path.split(path)
    return os.path.join(above, re.sub(rb"[0-9]+", b"0", name))


def _leads_to(symlink: Entry) -> bytes:
    return os.path.normpath(os.path.join(symlink.parent, symlink.link))


async def _has_all_files(tree: Filesystem, top: bytes) -> bool:
    """Whether a checkpoint has every name that its manifest lists."""
    try:
        entry = await tree.look_up(os.path.join(top, MANIFEST.encode()))
    except FileNotFoundError:
        return False
    if not entry.is_file or entry.size_bytes > MANIFEST_BYTES_MAX:
        return False
    async with aclosing(tree.read(entry)) as pieces:
        manifest = decode_manifest(b"".join([piece async for piece in pieces]))
    if manifest is None:
        return False
    found = await try_each(tree.look_up, [top + b"/" + name for name in (*manifest.files, *manifest.symlinks)])
    return all(isinstance(one, Entry) for one in found)
