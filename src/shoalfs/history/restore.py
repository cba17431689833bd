"""Makes a file or a directory what it is in a snapshot, with copies that share its chunks, and the user's own rights.

1. Compare both trees (`comparison.py`), and write all that is to be done into a ledger.
2. Remove what was added, if that is asked for. This comes first because it frees quota.
3. Take back what directories were opened to, and create the missing ones, closed to other users. Then create the
   files, each of which appears whole, and then hard links.
4. Give the directories their attributes, the deepest first.

An interrupted run leaves nothing that the next one does not find by comparing.
"""

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from shoalfs.base.limits import INLINE_BYTES_DEFAULT
from shoalfs.base.snapshot_numbers import original
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import do_each, try_each
from shoalfs.client.paths import ancestors
from shoalfs.history.comparison import Change, Comparison, Pair, Side, has_rights, side_of
from shoalfs.history.versions import Version
from shoalfs.mds.messages import Credentials
from shoalfs.transfer import rights
from shoalfs.transfer.copier import batches
from shoalfs.transfer.entries import Entry, for_each
from shoalfs.transfer.ledger import Ledger, new_ledger
from shoalfs.transfer.report import FAILURES_KEPT_MAX, Action, Report

_AT_A_TIME: Final = 8  # directories, or pages of files
_LEFT_OUT: Final = "snapshots have no files of scratch directories, so what is in these is neither restored nor removed"
_MAYBE_LEFT_OUT: Final = "these are older than the snapshot and may be from a scratch directory, so they stay"
_OTHER_OWNER: Final = "these were another user's, and are yours now: only root restores owners"
_BOTH_COUNT: Final = "the present file counts until its copy is whole: remove it first, or have the quota raised"


async def restore(
    client: AsyncClient, old: Version, target: str, report: Report, *, replaces: bool = False, deletes: bool = False
) -> None:
    """Make ``target`` what ``old`` is in its snapshot.

    ``replaces``: ``target`` may exist. ``deletes``: remove from it what was added. Failures of single files are in the
    report. Raises OSError.
    """
    with suppress(FileNotFoundError):
        there = await client.stat(target, follow_symlinks=False)
        if not replaces:
            raise FileExistsError(errno.EEXIST, "it exists: add --replace, or restore beside it with --to", target)
        if there.is_dir != old.status.is_dir:
            raise FileExistsError(errno.EEXIST, "only one of the two is a directory: remove it, or use --to", target)
    source = await side_of(old.client, old.path)
    if old.status.is_file:
        await old.client.check_access(old.path, os.R_OK)
    made = await _make_parents(client, old, target, report)
    try:
        with new_ledger() as ledger:
            run = _Run(source, side := await side_of(client, target), client.user, ledger, report)
            await run.plan(deletes=deletes)
            await run.apply(old.taken_ns)
    finally:
        for above, entry in reversed(made):
            await above.tree.set_attributes(entry)
        report.warn_of_gathered()
    try:
        await side.tree.flush()
    except PermissionError:  # it opens the directory above the target; any other will do
        await (await side_of(client, f"{target}/." if old.status.is_dir else "/")).tree.flush()


async def _make_parents(client: AsyncClient, old: Version, target: str, report: Report) -> list[tuple[Side, Entry]]:
    """Creates the missing directories above the target. Where those come back with it, they stay closed until the
    caller gives them the returned attributes: they may be all that keeps other users from the file."""
    missing, made = list[str](), []
    while not await client.exists(above := os.path.dirname(missing[-1] if missing else target)):
        missing.append(above)
    if target != old.origin:
        await client.makedirs(os.path.dirname(target))
        return []
    for height, path in reversed(list(enumerate(missing, 1))):
        await client.mkdir(path, 0o700)
        if height > old.depth:
            report.warn(f"{path}: the snapshot does not have this directory, so it is yours alone: see chmod(1)")
            continue
        source, side = await side_of(old.client, old.path.rsplit("/", height)[0]), await side_of(client, path)
        made.append((side, _allowed(replace(await source.tree.look_up(source.name), path=side.name), client.user)))
    return made


def _allowed(old: Entry, user: Credentials, present: Entry | None = None) -> Entry:
    """The entry as this user can restore it, in place of ``present`` or as a new file. It opens to no other group, and
    its set-id bits give away no rights of the user."""
    entry, groups = replace(old), {user.gid, *user.groups}
    if present is not None and present.group is not None:
        groups.add(present.group)
    if not user.uid or (_is_own(old, user) and old.group in groups):
        return entry
    entry.owner, entry.warning = None, "" if _is_own(old, user) else _OTHER_OWNER
    if not entry.is_dir:
        entry.mode &= ~(stat.S_ISUID | stat.S_ISGID)
    if rights.keep_group(entry, groups):
        entry.warning = rights.OTHER_GROUP
    return entry


def _is_own(entry: Entry, user: Credentials) -> bool:
    return entry.owner is not None and entry.owner[0] == user.uid


class _Run:
    """The entries in the ledger have the paths of the target."""

    def __init__(self, source: Side, target: Side, user: Credentials, ledger: Ledger, report: Report) -> None:
        self._source = source
        self._target = target
        self._tree = target.tree
        self._user = user
        self._ledger = ledger
        self._report = report
        self._comparison = Comparison(source, target, ledger, self._agrees)
        self._deletes = False
        self._has_left_out = False
        self._failed_in_a_row = 0

    def _agrees(self, old: Entry, new: Entry) -> bool:
        """Whether an entry has its old rights, or has them as far as this user can restore them."""
        if has_rights(old, new) or not self._user.uid or not _is_own(new, self._user):
            return has_rights(old, new)
        wanted = [_allowed(old, self._user, present) for present in (new, None)]
        return any(
            (one.mode, one.xattrs) == (new.mode, new.xattrs) and one.group in (None, new.group) for one in wanted
        )

    def _wanted(self, old: Entry, present: Entry | None = None) -> Entry:
        path = self._target.path(self._source.relative(old.path))
        return _allowed(replace(old, path=path), self._user, present)

    def _source_path(self, entry: Entry) -> bytes:
        return self._source.path(self._target.relative(entry.path))

    # --- planning ----------------------------------------------------------------------------------------------------

    async def plan(self, *, deletes: bool) -> None:
        self._deletes, new = deletes, None
        with suppress(FileNotFoundError):
            new = await self._tree.look_up(self._target.name)
        left, _ = await self._plan_names([Pair(await self._source.tree.look_up(self._source.name), new)])
        while left:
            some = [left.pop() for _ in range(min(len(left), _AT_A_TIME))]
            for (old, new), below in zip(some, await try_each(self._plan_directory, some), strict=True):
                if not isinstance(below, OSError):
                    left += below
                elif (entry := new or (old and self._wanted(old))) is not None:
                    self._stays(entry)
                    self._fail(entry, below.strerror or str(below))
            self._report.on_bytes(0)

    async def _plan_directory(self, directory: Pair) -> list[Pair]:
        """Plan the restore of one directory. Returns the directories in it."""
        old, new = directory
        if old is None and new is not None and (await self._target.inode(new)).is_scratch:
            self._stays(new, _LEFT_OUT)
            return []
        is_opened = new is not None and await self._open_up(new, stat.S_IRUSR | stat.S_IXUSR)
        pairs = await self._comparison.pairs(directory)
        below, has_changes = await self._plan_names(pairs or [])
        if new is not None and has_changes:
            is_opened |= await self._open_up(new, stat.S_IRWXU)
        if old is None:
            return below
        wanted = self._wanted(old, new)
        if pairs is None:
            self._has_left_out, wanted.mtime_ns = True, (new or old).mtime_ns
            self._report.gather(_LEFT_OUT, self._shown(wanted))
        if new is None:
            self._ledger.postpone("new directory", Entry(wanted.path, stat.S_IFDIR | stat.S_IRWXU))
        if new is None or new.problem or not self._agrees(old, new):
            self._ledger.postpone("directory", wanted)
            self._ledger.mark("changed", [] if new is None else [wanted.path])
            if new is not None and self._may_change(new):
                self._ledger.postpone("changed directory", replace(wanted, mode=wanted.mode | stat.S_IRWXU))
        elif self._may_change(new) and (has_changes or is_opened or new.mtime_ns != wanted.mtime_ns):
            self._ledger.postpone("directory", replace(new, mtime_ns=wanted.mtime_ns))
        return below

    async def _plan_names(self, pairs: Sequence[Pair]) -> tuple[list[Pair], bool]:
        """Plan the restore of a directory's names.

        Returns the directories among them, and whether a name will be made or removed.
        """
        below, has_changes = [], False
        for (old, new), change in zip(pairs, await self._comparison.changes(pairs), strict=True):
            if old is not None and self._deletes:
                self._ledger.note(b"has %d" % original(old.ino), b"")
            if old is not None and old.problem and (old.is_dir or change is not Change.NONE):
                self._fail(self._wanted(old), old.problem)
                continue
            present = new
            if new is not None and (old is None or old.is_dir != new.is_dir):
                if not (self._deletes or new.is_temporary):
                    if old is not None:
                        self._fail(new, "only one of the two is a directory: remove it, or use --delete")
                    continue
                self._ledger.postpone("removal", new)
                below += [Pair(None, new)] if new.is_dir else []
                present, has_changes = None, True
            if old is not None and old.is_dir:
                below.append(Pair(old, present))
                has_changes |= present is None
            elif old is not None:
                has_changes |= self._plan_file(old, present, change)
        return below, has_changes

    def _plan_file(self, old: Entry, new: Entry | None, change: Change) -> bool:
        """Plan the restore of a file, and return whether it gets a new inode.

        A file of another owner does: that user may have it open.
        """
        if new is not None and change is Change.NONE:
            self._report.note("unchanged", new)
            return False
        if new is not None and change is Change.ATTRIBUTES:
            uid = self._user.uid or old.new_owner[0]
            if new.new_owner[0] == uid:
                self._ledger.postpone("attributes", self._wanted(old, new))
                return False
        wanted = self._wanted(old)
        is_first = old.names == 1 or (new is not None and self._comparison.kept_name(old) == new.path)
        self._ledger.postpone("file" if is_first else "link", wanted)
        self._ledger.mark("changed", [] if new is None else [wanted.path])
        return True

    def _may_change(self, entry: Entry) -> bool:
        return not self._user.uid or _is_own(entry, self._user)

    async def _open_up(self, directory: Entry, needed: int) -> bool:
        """Give its owner all rights, if some that are needed are missing."""
        if not _is_own(directory, self._user) or not self._user.uid or directory.mode & needed == needed:
            return False
        await self._tree.chmod(replace(directory, mode=directory.mode | stat.S_IRWXU))
        self._ledger.postpone("opened directory", replace(directory, problem=""))
        return True

    def _stays(self, entry: Entry, warning: str = "") -> None:
        """Keep an entry, and the directories above it, from being removed."""
        self._ledger.mark("kept", [entry.path, *ancestors(entry.path)])
        if warning:
            self._report.gather(warning, self._shown(entry))

    # --- doing -------------------------------------------------------------------------------------------------------

    async def apply(self, taken_ns: int) -> None:
        try:
            for page in self._ledger.postponed("removal"):
                await self._remove(page, taken_ns)
            for page in self._ledger.postponed("changed directory", from_top=True):
                await self._change(self._tree.set_attributes, page)
            for page in self._ledger.postponed("new directory", from_top=True):
                await self._change(self._tree.make_directory, page)
            for page in self._ledger.postponed("attributes"):
                await self._change(self._tree.set_attributes, page, "updated")
            await self._plan_links()
            pages = self._ledger.postponed("file")
            while some := [self._reachable(page) for page in islice(pages, _AT_A_TIME)]:
                await self._put(some)
            for page in self._ledger.postponed("link"):
                await self._change(self._link, page, "copied")
        except OSError:
            await self._close_directories()
            raise
        await self._close_directories()

    async def _remove(self, page: Sequence[Entry], taken_ns: int) -> None:
        going = [replace(entry, problem="") for entry in page]
        if self._has_left_out:
            unknown = [one for one in going if self._ledger.noted(b"has %d" % one.ino) is None and not one.is_temporary]
            for entry, inode in zip(unknown, await try_each(self._target.inode, unknown), strict=True):
                if isinstance(inode, OSError) and not isinstance(inode, FileNotFoundError):
                    self._stays(entry)
                    self._fail(entry, inode.strerror or str(inode))
                elif not isinstance(inode, OSError) and inode.btime_ns <= taken_ns:
                    self._stays(entry, "" if self._ledger.is_marked("kept", entry.path) else _MAYBE_LEFT_OUT)
        going = [entry for entry in going if not self._ledger.is_marked("kept", entry.path)]
        await self._change(self._tree.remove, going, "deleted")
        for entry in going:
            self._stays(entry) if entry.problem else self._ledger.take("opened directory", entry.path)

    async def _plan_links(self) -> None:
        """Plan the files with several names: one name is copied, unless it is still there."""
        for page in self._ledger.postponed("link"):
            for entry in page:
                if self._comparison.kept_name(entry) is None:
                    self._comparison.keep_name(entry, entry.path)
                    self._ledger.take("link", entry.path)
                    self._ledger.postpone("file", entry)

    async def _link(self, entry: Entry) -> None:
        first = self._comparison.kept_name(entry)
        if first is None or self._ledger.is_marked("failed", first):
            raise OSError(errno.ENOENT, "a hard link to a file that has failed")
        entry.link = first
        await self._tree.put_link(entry)

    async def _put(self, pages: Sequence[Sequence[Entry]]) -> None:
        """A quota counts old and new of all files that are being replaced, so what it refuses is tried alone."""
        await do_each(self._copy, pages)
        for entry in chain.from_iterable(pages):
            if entry.is_over_quota:
                entry.problem = ""
                await self._copy([entry])
            if entry.is_over_quota and self._ledger.is_marked("changed", entry.path):
                entry.problem += f": {_BOTH_COUNT}"
            self._note("copied", [entry])

    async def _copy(self, page: Sequence[Entry]) -> None:
        """Inline files have no chunks, and are quicker to copy together."""
        for batch in batches([(entry, None) for entry in page if entry.size_bytes <= INLINE_BYTES_DEFAULT]):
            entries = [entry for entry, _ in batch]
            files = [entry for entry in entries if entry.is_file]
            await self._source.tree.load(olds := [replace(one, path=self._source_path(one)) for one in files])
            for entry, old in zip(files, olds, strict=True):
                entry.data, entry.problem = old.data, old.problem
            replaces = {entry.path for entry in entries if self._ledger.is_marked("changed", entry.path)}
            await self._tree.put_small([entry for entry in entries if not entry.problem], replaces)
        await for_each(self._clone, [entry for entry in page if entry.size_bytes > INLINE_BYTES_DEFAULT])
        self._report.on_bytes(sum(entry.size_bytes for entry in page if not entry.problem))

    async def _clone(self, entry: Entry) -> None:
        warning, entry.warning = entry.warning, ""
        await self._tree.put_clone(self._source.tree, self._source_path(entry), entry)
        if entry.warning:
            raise OSError(errno.ESTALE, "the snapshot was removed meanwhile")
        entry.warning = warning

    async def _close_directories(self) -> None:
        """Give the directories their final attributes.

        Those that were opened up and have no other attributes to get come between the others of their depth.
        """
        for page in self._ledger.postponed("opened directory"):
            for entry in page:
                self._ledger.postpone("directory", self._ledger.take("directory", entry.path) or replace(entry, ino=0))
        self._failed_in_a_row = 0
        for page in self._ledger.postponed("directory"):
            entries = [entry for entry in self._reachable(page) if entry.ino]
            await for_each(self._tree.set_attributes, entries)
            await for_each(self._tree.chmod, others := [entry for entry in page if not entry.ino])
            for entry in (*entries, *others):
                if entry.problem or self._ledger.is_marked("changed", entry.path):
                    self._report.note("updated", replace(entry, path=self._shown(entry)))
                elif entry.warning:
                    self._report.gather(entry.warning, self._shown(entry))

    def _reachable(self, page: Sequence[Entry]) -> list[Entry]:
        """A directory that could not be made is reported once, and not with all that it has."""
        failed = partial(self._ledger.is_marked, "failed")
        if not self._report.counts["failed"]:
            return list(page)
        return [one for one in page if not any(map(failed, (one.path, *ancestors(one.path))))]

    async def _change(
        self, call: Callable[[Entry], Awaitable[object]], page: Sequence[Entry], action: Action | None = None
    ) -> None:
        entries = list(page) if action == "deleted" else self._reachable(page)
        await for_each(call, entries)
        self._note(action or "copied", [entry for entry in entries if action or entry.problem])

    def _note(self, action: Action, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self._report.note(action, replace(entry, path=self._shown(entry)))
            self._failed_in_a_row = self._failed_in_a_row + 1 if entry.problem else 0
        self._ledger.mark("failed", [entry.path for entry in entries if entry.problem])
        if self._failed_in_a_row >= FAILURES_KEPT_MAX:
            raise OSError(errno.EIO, f"stopped, because {FAILURES_KEPT_MAX} files in a row have failed")

    def _fail(self, entry: Entry, problem: str) -> None:
        self._report.note("copied", replace(entry, path=self._shown(entry), problem=problem))
        self._ledger.mark("failed", [entry.path])

    def _shown(self, entry: Entry) -> bytes:
        return self._target.relative(entry.path) or entry.path or b"."
