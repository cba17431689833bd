"""Makes a target like a source: which names to create, replace and remove, and in which order.

1. List the target into the ledger.
2. For each page of the source: create its directories, and queue its files for concurrent jobs (`copier.py`).
3. Make hard links. Remove what killed runs have left. Give new checkpoints their names, and then move symlinks
   (`arrivals.py`). Warn of patterns that match nothing, and of symlinks to what was not copied.
4. If asked to, remove what the source lacks: only if nothing has failed but files that were changing, and only names
   that the source still lacks when it is asked again.
5. Give directories their attributes, the deepest first.

Runs that share a copy do not communicate. Each lists both trees, makes all directories and copies its own files. The
last one that writes to a directory also gives it its attributes last. None of them removes anything.
"""

import errno
import stat
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import chain, groupby
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.client.errors import try_each
from shoalfs.client.paths import ancestors
from shoalfs.client.temporary_names import is_unfinished
from shoalfs.transfer import rights
from shoalfs.transfer.arrivals import Arrivals
from shoalfs.transfer.comparison import has_attributes, has_later_attributes
from shoalfs.transfer.copier import Copier, batches
from shoalfs.transfer.entries import (
    APPEARED,
    CHANGED,
    GONE,
    NEWER,
    NO_DATA,
    PAGE_ENTRIES,
    PLAIN_DIRECTORY,
    SKIPS,
    SMALL_BYTES,
    UNMOVED,
    Entry,
    Filesystem,
    Pair,
    Source,
    Target,
    for_each,
)
from shoalfs.transfer.ledger import Ledger, new_ledger
from shoalfs.transfer.report import FAILURES_KEPT_MAX, Action, Options, Report
from shoalfs.transfer.selection import PatternCheck
from shoalfs.transfer.symlinks import warn_of_symlinks

_HARMLESS: Final = ("", CHANGED, GONE, UNMOVED, *SKIPS)  # problems that neither stop a run nor its deletions


async def sync(source: Source, target: Target, options: Options, report: Report) -> None:
    """Failures of single entries are in the report. Raises OSError if the run cannot go on."""
    try:
        with new_ledger() as ledger:
            await _Run(source, target, options, report, ledger).run()
    finally:
        report.warn_of_gathered()


class _Run:
    def __init__(self, source: Source, target: Target, options: Options, report: Report, ledger: Ledger) -> None:
        self._source = source
        self._target = target
        self._filesystem = target if isinstance(target, Filesystem) else None
        self._options = options
        self._report = report
        self._ledger = ledger
        self._copier = Copier(source, target, options, report)
        self._arrivals = Arrivals(source, target, options, report, ledger, partial(self._note, "copied"))
        self._patterns = PatternCheck(options.selection, report.warn)
        self._slots = trio.Semaphore(options.jobs)
        # Planned, and not begun.
        self._directories: list[Entry] = []
        self._files: list[Pair] = []
        self._last_parent = b""
        self._listed = 0
        self._selected = 0
        self._queued_files = self._queued_bytes = 0
        self._failed_in_a_row = 0
        self._has_failed = False
        self._fatal: OSError | None = None
        self._top: Entry | None = None

    async def run(self) -> None:
        if self._options.deletes and isinstance(self._source, Filesystem):
            self._top = await self._source.describe_top()
        with suppress(FileNotFoundError):  # a dry run does not create the top
            await self._list_target()
        async with trio.open_nursery() as self._jobs:
            try:
                await self._copy()
            except OSError as error:
                self._fatal = error
        if self._fatal is not None:
            raise self._fatal
        await self._make_links()
        try:
            await self._remove_leftovers()
            await self._arrivals.reveal()
            await self._move_symlinks()
            self._warn()
            await self._delete()
        except OSError as error:  # a refused deletion must not leave directories open
            self._fatal = error
        for page in self._ledger.postponed("directory"):
            await self._change(self._target.set_attributes, list(filter(self._needs_attributes, page)))
        if not self._options.is_dry:
            await self._target.flush()
        if self._fatal is not None:
            raise self._fatal

    def _warn(self) -> None:
        self._patterns.report_unmatched(is_final=True)
        warn_of_symlinks(self._ledger, self._source, self._report)
        for page in self._ledger.postponed("implied directory"):
            for entry in page:
                text = "the source has no owner and mode for such directories, so they are yours: check who may enter"
                self._report.gather(text, entry.path)
        self._report.warn_of_gathered()

    def _needs_attributes(self, directory: Entry) -> bool:
        if self._filesystem is not None:
            return self._ledger.is_marked("changed", directory.path)
        old, _ = self._ledger.find(directory.path)
        if old is not None and old.etag is not None:
            return old.mtime_ns != directory.mtime_ns or not has_attributes(old, directory)
        is_plain = directory.is_plain_directory and (old is None or old.is_plain_directory)
        return not (is_plain and self._ledger.has_below(directory.path))

    async def _list_target(self) -> None:
        selection = self._options.selection
        async with aclosing(self._target.scan(lambda path: is_unfinished(path) or selection.enters(path))) as pages:
            async for page in pages:
                recorded = []
                for entry in page:
                    self._patterns.see_target(entry)
                    if is_unfinished(entry.path):
                        self._ledger.postpone("hidden", entry)
                    elif entry.is_described or not entry.is_dir:
                        recorded.append(entry)
                self._ledger.record(recorded, is_claimed=False)
                self._report.on_bytes(0)

    # --- planning ----------------------------------------------------------------------------------------------------

    async def _copy(self) -> None:
        selection = self._options.selection
        async with aclosing(
            self._source.scan(lambda path: selection.enters(path) and not is_unfinished(path))
        ) as pages:
            async for page in pages:
                self._listed += len(page)
                self._report.on_bytes(0)
                for entry in page:
                    self._patterns.see_source(entry)
                    if is_unfinished(entry.path) or selection.excludes(entry):
                        continue
                    try:
                        if entry.problem:
                            await self._copier.look_again(entry)
                        else:
                            await (self._plan if selection.takes(entry) else self._skip)(entry)
                    except OSError as error:
                        entry.fail(error)
                    if entry.problem:
                        self._note("copied", [entry])
                if self._source.is_stream or len(self._files) + len(self._directories) >= PAGE_ENTRIES:
                    await self._start()
        await self._start()
        if not self._source.is_stream:
            self._report.on_total(self._queued_bytes, self._queued_files)
        self._note("copied", self._patterns.missing())
        if not self._listed and (self._options.deletes or not isinstance(self._source, Filesystem)):
            raise OSError(errno.ENOENT, "the source is empty, so nothing was changed: check its path")

    async def _skip(self, entry: Entry) -> None:
        """Pass over an entry that no --include matches.

        A directory still gets its attributes if something in it is copied.
        """
        if entry.is_symlink:
            self._ledger.postpone("symlink", entry)
        elif entry.is_dir and self._ledger.find(entry.path)[1]:
            await self._plan_directory(entry.path, entry)
        elif entry.is_dir and entry.is_described:
            self._ledger.postpone("skipped directory", entry)

    async def _plan(self, entry: Entry) -> None:
        self._selected += 1
        if (part := self._options.part) is not None and not entry.is_dir and not part.has(entry):
            self._ledger.record([entry], is_claimed=True)  # symlinks of this part may lead to it
            return
        if not (entry.is_file or entry.is_dir or entry.is_symlink):
            has_no_data = entry.is_socket or stat.S_ISFIFO(entry.mode)
            raise OSError(errno.EOPNOTSUPP, NO_DATA if has_no_data else "devices are not copied: exclude it")
        if self._filesystem is None and entry.is_hardlink:
            raise OSError(errno.EOPNOTSUPP, "a bucket has no hard links: pack it with tar --hard-dereference")
        if entry.parent != self._last_parent:
            await self._plan_parents(entry.path)
            self._last_parent = entry.parent
        if not entry.is_dir:
            await self._plan_file(entry)
        else:
            await self._plan_directory(entry.path, entry)

    async def _plan_parents(self, path: bytes) -> None:
        missing = []
        for above in ancestors(path):
            old, is_claimed = self._ledger.find(above)
            if is_claimed and old is not None and old.is_dir:
                break
            missing.append(above)
        for above in reversed(missing):
            await self._plan_directory(above, self._ledger.take("skipped directory", above))

    async def _plan_directory(self, path: bytes, listed: Entry | None) -> None:
        """See to it that the target has this directory. Until step 5 its owner may write to it.

        ``listed`` is its entry, if the source has one.
        """
        listed = listed if listed is not None and listed.is_described else None
        old, is_claimed = self._ledger.find(path)
        if old is not None and not old.is_dir:
            if is_claimed:
                raise OSError(errno.ENOTDIR, "refused: the source has a symlink or a file in place of its directory")
            await self._make_way(old)
            old = None
        if old is None:
            old = self._arrivals.begin_directory(path, listed)
        if old is not None and old.problem:
            raise OSError(errno.EIO, f"in the target: {old.problem}")
        if listed is not None:
            self._options.restrict(listed)
            self._leave_writable(listed)
        if old is not None and listed is not None and not is_claimed and self._stays(old, listed):
            await self._keep_directory(old, listed)
            return
        if old is None:
            implied = PLAIN_DIRECTORY if self._filesystem is None else stat.S_IFDIR | 0o777 & ~self._options.umask
            old = Entry(path, (listed.mode if listed else implied) | stat.S_IRWXU)
            if listed is not None and self._filesystem is not None and not rights.is_open_to_all(listed):
                old.mode &= ~(stat.S_IRWXG | stat.S_IRWXO)  # it has neither its group nor its list yet
            if listed is None and self._options.keeps_owners and self._filesystem is not None:
                self._ledger.postpone("implied directory", old)
            self._directories.append(old)
            self._ledger.mark("changed", [path, old.parent])
        elif listed is not None:
            await self._open_up([old])
            if not is_claimed:
                await self._close(old, listed)
        self._ledger.record([old], is_claimed=True)
        if listed is not None:
            if listed.warning:
                self._report.gather(listed.warning, path)
            self._ledger.take("implied directory", path)
            self._ledger.postpone("directory", listed)
            if old.mtime_ns != listed.mtime_ns or not has_attributes(old, listed):
                self._ledger.mark("changed", [path])

    def _leave_writable(self, directory: Entry) -> None:
        """The first part that ends must not lock the others out."""
        is_shared = self._options.part is not None and self._filesystem is not None
        if is_shared and not self._options.is_root and ~directory.mode & stat.S_IRWXU:
            directory.mode |= stat.S_IRWXU
            directory.warning = "read-only directories stay writable for the other parts: run once more without --part"

    def _stays(self, old: Entry, listed: Entry) -> bool:
        """Whether --update leaves a directory its attributes. It does not if they admit more users than the source's,
        or if the owner is another, as an interrupted run leaves it."""
        if not self._options.updates or self._filesystem is None or not has_later_attributes(old, listed):
            return False
        has_owner = listed.owner is None or old.owner is None or listed.owner[0] == old.owner[0]
        return has_owner and old.permissions.is_within(listed.permissions)

    async def _keep_directory(self, old: Entry, listed: Entry) -> None:
        self._ledger.record([old], is_claimed=True)
        if not has_attributes(old, listed):
            self._report.note("updated", replace(listed, problem=NEWER))
        if not old.mode & stat.S_IWUSR:
            await self._open_up([old])
            self._leave_writable(kept := replace(old, owner=None, group=None))
            self._ledger.postpone("directory", kept)

    async def _close(self, old: Entry, listed: Entry) -> None:
        """Make a directory that exists as private as its source, before anything is copied into it. Raises OSError."""
        if self._filesystem is None or self._options.is_dry or old.permissions.is_within(listed.permissions):
            return
        try:
            await self._target.set_attributes(replace(listed, mode=listed.mode | stat.S_IRWXU))
        except OSError as error:
            problem = f"its directory is open to more users than the source, and cannot be closed ({error.strerror})"
            self._ledger.record([replace(old, problem=problem)], is_claimed=False)
            raise

    async def _plan_file(self, entry: Entry) -> None:
        if entry.is_hardlink and entry.link == entry.path:  # tar was given the file twice
            return
        old, is_claimed = self._ledger.find(entry.path)
        if old is not None and old.is_dir:
            if is_claimed:
                raise OSError(errno.EISDIR, "the source also has a directory of this name")
            await self._make_way(old)
            old = None
        elif old is not None and is_claimed:  # an archive has the name again, and the later one counts
            await self._finish_jobs()
            await self._make_links()
            self._ledger.take("moving symlink", entry.path)
            old = replace(self._ledger.find(entry.path)[0] or old, problem="superseded")
        if entry.identity and self._filesystem is not None and (first := self._first_name(entry)) != entry.path:
            entry.link = first
        if entry.is_hardlink:
            linked, is_claimed = self._ledger.find(entry.link)
            if linked is None or linked.is_dir or not is_claimed:
                raise OSError(errno.ENOENT, "a hard link to a file that is not copied")
            if linked.is_symlink and (moving := self._ledger.take("moving symlink", linked.path)):
                self._files.append((moving, self._ledger.take("old symlink", linked.path)))
            entry.link = linked.link if linked.is_hardlink else entry.link
            entry.identity = old.identity if old else b""
            entry.spares_newer = self._options.updates
            if self._options.updates and old is not None and old.mtime_ns > entry.mtime_ns:
                raise OSError(errno.EEXIST, NEWER)
            if old is not None:
                self._options.note_replacement(entry, old)
            self._ledger.postpone("link", entry)
        elif old is not None and not self._source.is_stream and self._copier.is_unchanged(entry, old):
            self._report.note("unchanged", entry)
            if entry.is_symlink:
                self._ledger.postpone("symlink", entry)
            self._ledger.claim(entry.path)
            return
        elif old is not None and not old.problem and _may_move_symlink(entry, old):
            self._queued_files += 1
            self._ledger.postpone("moving symlink", entry)
            self._ledger.postpone("old symlink", old)
        else:
            self._files.append((entry, old))
        self._ledger.record([entry], is_claimed=True)

    def _first_name(self, entry: Entry) -> bytes:
        """The path at which a file with several names was first met.

        Other filesystems than shoalfs give the number of a removed file to a new one, also during the listing.
        """
        key = (
            entry.identity if self._options.shares else b"%b %d %d" % (entry.identity, entry.size_bytes, entry.mtime_ns)
        )
        if (first := self._ledger.noted(key)) is None:
            self._ledger.note(key, first := entry.path)
        return first

    async def _make_way(self, old: Entry) -> None:
        if not self._options.deletes:
            kinds = "a directory in place of this file" if old.is_dir else "a symlink or a file in place of a directory"
            remedy = "rename one of them" if self._options.updates else "remove it, or use --delete"
            raise OSError(errno.EEXIST, f"the target has {kinds}: {remedy}")
        self._patterns.report_unmatched(is_final=False)
        self._patterns.check_deletion([old])
        if self._options.selection.excludes(old):
            raise OSError(errno.EEXIST, "the target has another kind of file there, which is excluded: remove it")
        await self._open_up([old])
        await self._delete_below(old.path)
        if not self._options.is_dry:
            await self._target.remove(old)
        self._note("deleted", [old])

    # --- doing -------------------------------------------------------------------------------------------------------

    async def _start(self) -> None:
        """Begin all that is planned."""
        directories, files, self._directories, self._files = self._directories, self._files, [], []
        for _, level in groupby(sorted(directories, key=_depth), _depth):
            await self._change(self._target.make_directory, list(level))
        for batch in batches(files):
            if self._fatal is not None:
                raise self._fatal
            self._queued_files += len(batch)
            self._queued_bytes += sum(new.size_bytes for new, _ in batch)
            if not self._source.is_stream and not self._slots.value:
                self._ledger.enqueue(batch)
                continue
            await self._slots.acquire()
            if self._source.is_stream and batch[0][0].size_bytes > SMALL_BYTES:
                await self._job(batch)
            else:
                self._jobs.start_soon(self._job, batch)

    async def _job(self, batch: Sequence[Pair]) -> None:
        """Copy the batch, and then queued ones. A slot is free only while the queue is empty."""
        try:
            while batch and self._fatal is None:
                await self._copy_batch(batch)
                batch = self._ledger.dequeue()
        except OSError as error:
            self._fatal = error
        finally:
            self._slots.release()

    async def _copy_batch(self, batch: Sequence[Pair]) -> None:
        done = await self._copier.run(batch)
        for action, entries in done.items():
            self._note(action, entries)
        if self._filesystem is None:  # it cannot compare again when a later entry of an archive has the same name
            self._ledger.record([old for new, old in batch if old and new.problem == NEWER], is_claimed=True)
        news, known = list(chain.from_iterable(done.values())), {old.path for _, old in batch if old}
        for new in news:
            if new.problem and new.problem not in SKIPS and new.path not in known:
                self._arrivals.failed(new, is_new=True)
        for new in news:  # of an object this is known only now
            if new.is_symlink and not new.problem:
                self._ledger.postpone("symlink", new)
                self._ledger.record([new], is_claimed=True)
        moved = [] if self._options.is_dry else [new for new in done["copied"] if not new.problem]
        self._report.on_bytes(sum(new.size_bytes for new in news) - sum(new.size_bytes for new in moved))
        self._report.on_files(len(news))
        has_failed = all(new.problem not in _HARMLESS for new in news)
        self._failed_in_a_row = self._failed_in_a_row + len(news) if has_failed else 0
        if self._failed_in_a_row >= FAILURES_KEPT_MAX:
            self._fatal = OSError(errno.EIO, f"stopped, because {FAILURES_KEPT_MAX} files in a row have failed")

    async def _finish_jobs(self) -> None:
        await self._start()
        for _ in range(self._options.jobs):
            await self._slots.acquire()
        for _ in range(self._options.jobs):
            self._slots.release()

    async def _make_links(self) -> None:
        for page in self._ledger.postponed("link"):
            await for_each(self._link, page)
            self._note("copied", [entry for entry in page if entry.problem])

    async def _link(self, entry: Entry) -> None:
        assert self._filesystem is not None
        self._ledger.take("link", entry.path)
        if not self._ledger.is_marked("failed", entry.link):
            is_new = not entry.identity if self._options.is_dry else await self._filesystem.put_link(entry)
            self._note("copied" if is_new else "unchanged", [entry])
        elif (problem := (self._ledger.noted(b"problem " + entry.link) or b"").decode()) == NEWER:
            await self._copy_unlinked(self._filesystem, entry)
        else:
            raise OSError(errno.ENOENT, problem or "a hard link to a file that has failed")

    async def _copy_unlinked(self, target: Filesystem, entry: Entry) -> None:
        """Copy a further name of a file as a file of its own, because --update has skipped the first one."""
        try:
            old = await target.look_up(entry.path)
        except FileNotFoundError:
            old = None
        if not self._source.is_stream:
            for action, entries in (await self._copier.run([(replace(entry, link=b"", identity=b""), old)])).items():
                self._note(action, entries)
        elif old is not None and old.mtime_ns >= entry.mtime_ns:
            raise OSError(errno.EEXIST, NEWER)
        else:
            raise OSError(errno.ENOENT, "a hard link to a file that --update has skipped: unpack the archive elsewhere")

    async def _remove_leftovers(self) -> None:
        """Another part, or a run with another list, may still be writing them."""
        if self._options.part is not None:
            return
        is_listed = self._options.selection.is_listed
        for page in self._ledger.postponed("hidden"):
            await self._open_up([entry for entry in page if is_listed(entry.path)])
        for page in self._ledger.postponed("hidden"):
            await self._change(self._target.remove, own := [entry for entry in page if is_listed(entry.path)])
            self._ledger.mark("changed", {entry.parent for entry in own})

    async def _move_symlinks(self) -> None:
        for page in self._ledger.postponed("moving symlink"):
            olds = {new.path: self._ledger.take("old symlink", new.path) or new for new in page}
            await self._source.describe(page)
            await self._target.describe(list(olds.values()))
            await for_each(partial(self._arrivals.check_symlink, olds), page)
            self._note("copied", [new for new in page if new.problem])
            for batch in batches([(new, olds[new.path]) for new in page if not new.problem]):
                await self._copy_batch(batch)

    async def _delete(self) -> None:
        if self._options.deletes and self._has_failed:
            self._report.warn("--delete was not completed, because files have failed: correct or exclude them")
        elif self._options.deletes:
            if self._source.is_partial:
                text = (
                    "an incremental archive lacks the unchanged files, so --delete has stopped: leave that option out"
                )
                raise OSError(errno.EINVAL, text)
            if not self._selected and any(
                map(self._options.selection.takes, chain.from_iterable(self._ledger.unclaimed()))
            ):
                raise OSError(
                    errno.ENOENT, "the patterns leave nothing of the source, so --delete has stopped: check them"
                )
            self._patterns.check_emptied(chain.from_iterable(self._ledger.unclaimed()))
            await self._check_source()
            await self._arrivals.hold_deletions()
            await self._delete_below(b"")

    async def _delete_below(self, path: bytes) -> None:
        """What is not selected stays, with the directories above it."""
        self._patterns.check_deletion(chain.from_iterable(self._ledger.unclaimed(path)))
        for page in self._ledger.unclaimed(path):
            await self._open_up([entry for entry in page if self._options.selection.takes(entry)])
        for page in self._ledger.unclaimed(path):
            going = await self._still_missing([replace(entry, problem="") for entry in page if self._may_go(entry)])
            for kept in {entry.path for entry in page}.difference(entry.path for entry in going):
                self._ledger.mark("kept", ancestors(kept))
            for entry in going:
                self._ledger.forget(entry.path)
            await self._change(self._target.remove, going)
            self._note("deleted", [entry for entry in going if not entry.problem])

    def _may_go(self, entry: Entry) -> bool:
        """What is at or below a name that could not be copied stays: the listing does not say what that has."""
        if not self._options.selection.takes(entry) or self._ledger.is_marked("kept", entry.path):
            return False
        return not any(self._ledger.is_marked("failed", path) for path in (entry.path, *ancestors(entry.path)))

    async def _still_missing(self, entries: list[Entry]) -> list[Entry]:
        """Those that the source lacks now, too. A listing misses a name that is replaced while it lasts, as by an
        editor. Raises OSError if the source is no longer the same directory."""
        if not isinstance(source := self._source, Filesystem) or not entries:
            return entries
        for entry, found in zip(entries, await try_each(lambda one: source.look_up(one.path), entries), strict=True):
            if isinstance(found, Entry):
                entry.problem = APPEARED
            elif not isinstance(found, FileNotFoundError | NotADirectoryError):
                entry.problem = f"not deleted, because the source cannot say whether it has it: {found.strerror}"
        await self._check_source()
        self._note("deleted", [entry for entry in entries if entry.problem])
        return [entry for entry in entries if not entry.problem]

    async def _check_source(self) -> None:
        if (before := self._top) is None:
            return
        if (now := await self._source.describe_top()) is None or (now.ino, now.identity) != (
            before.ino,
            before.identity,
        ):
            text = "the source was unmounted or replaced meanwhile, so --delete has stopped: check it, and run again"
            raise OSError(errno.ESTALE, text)

    async def _open_up(self, entries: Sequence[Entry]) -> None:
        """Let the owner write to those that are read-only directories."""
        closed = [one for one in entries if one.is_dir and not one.mode & stat.S_IWUSR and not one.problem]
        if closed and self._filesystem is not None:
            await self._change(self._filesystem.chmod, [Entry(one.path, one.mode | stat.S_IWUSR) for one in closed])
            self._ledger.mark("changed", [one.path for one in closed])

    async def _change(self, call: Callable[[Entry], Awaitable[None]], entries: Sequence[Entry]) -> None:
        """Apply ``call`` to each entry, unless this is a dry run. Only failures are reported."""
        if not self._options.is_dry:
            await for_each(call, entries)
            self._note("updated", [entry for entry in entries if entry.problem])

    def _note(self, action: Action, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self._report.note(action, entry)
            if entry.problem and entry.problem not in SKIPS:
                self._arrivals.failed(entry)
            if entry.problem not in _HARMLESS:
                self._has_failed = True
            elif entry.problem:  # its hard links have the same
                self._ledger.note(b"problem " + entry.path, entry.problem.encode())
        self._ledger.mark("failed", [entry.path for entry in entries if entry.problem])
        if action != "unchanged":
            self._ledger.mark("changed", {entry.parent for entry in entries if entry.problem != NO_DATA})


def _may_move_symlink(new: Entry, old: Entry) -> bool:
    """A bucket's listing does not say what is a symlink."""
    return (new.is_symlink and (old.is_symlink or not old.is_described)) or (old.is_symlink and not new.is_described)


def _depth(entry: Entry) -> int:
    return entry.path.count(b"/")
