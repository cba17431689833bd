"""Reads the change log, through a mount or a client. Both answer the same extended attributes of a directory."""

import errno
import logging
import os
import re
import time
from abc import abstractmethod
from collections import deque
from collections.abc import Iterator
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from shoalfs.client.paths import Path
from shoalfs.client.sync_client import Client
from shoalfs.host.mount_attributes import ARRIVALS, CHANGES
from shoalfs.mds.messages.change_log import (
    NEWEST,
    OLDEST,
    ArrivalPage,
    ChangePage,
    Kind,
    ListedChange,
    Mark,
    Phase,
)

log: Final = logging.getLogger("shoal.client")

# The cluster and a position; that of an arrival also has the other fields of its Mark.
_CURSOR: Final = re.compile(r"([0-9a-f]{8})-([0-7][0-9a-f]{15})(?:-([0-9]{1,18}-[0-2](?:-[0-9]{1,18}){3}))?")
_LIKE_CURSOR: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{7}")  # a date with its time is shorter
_POLL_S: Final = 0.5
_CLOCKS_DIFFER_S: Final = 60


class ChangesLostError(OSError):
    """The log does not have all changes since that cursor or time."""


class Change(NamedTuple):
    """One entry of the change log.

    ``kind``: create, write, rename, exchange, remove or permissions. Paths begin with the directory as it was given. A
    rename or exchange has a ``new_path``, too; a path that is elsewhere, or that the user may not list, is None.
    ``mode`` and ``size_bytes``: after the change. ``uid``: who made it. ``machine``: empty for the cluster itself.
    """

    cursor: str
    time_ns: int
    kind: str
    path: str | None
    new_path: str | None
    ino: int
    mode: int
    size_bytes: int
    uid: int
    machine: str


class Arrival(NamedTuple):
    """A file as it was when it was listed. Its path begins with the directory as it was given."""

    cursor: str
    path: str
    ino: int
    size_bytes: int
    mtime_ns: int


class _Reader[T: (Change, Arrival)](Iterator[T]):
    """Iterates over the changes below a directory.

    ``cursor`` is behind all that was returned, and behind the changes in other directories that were passed. After the
    end, or after an error, the iteration may be continued. ``is_missing``: at the last look the path did not exist.
    """

    def __init__(self, directory: Path, since: str | datetime | None, follow: bool, client: Client | None) -> None:
        self._directory = os.fsdecode(directory)
        self._follow = follow
        self._get = os.getxattr if client is None else client.get_xattr
        self._cluster, self._reached = self._start(since)
        self._left: deque[tuple[Mark, T]] = deque()  # each with the mark before it
        self._is_at_end = self.is_missing = False
        if self._cluster and self._reached.after > time.time_ns() + _CLOCKS_DIFFER_S * 10**9:
            self._refuse_future()
        self._fetch()

    @property
    def cursor(self) -> str:
        return self._cursor(self._left[0][0] if self._left else self._reached)

    def __next__(self) -> T:
        while not self._left:
            if self._is_at_end:
                self._is_at_end = False
                if not self._follow:
                    raise StopIteration
                time.sleep(_POLL_S)
            self._fetch()
        return self._left.popleft()[1]

    def _start(self, since: str | datetime | None) -> tuple[str, Mark]:
        """The cluster of a cursor, and where the first page begins."""
        if isinstance(since, datetime):
            if since.timestamp() > time.time() + _CLOCKS_DIFFER_S:
                raise ValueError(f"since={since.isoformat()}: that is in the future: check the date and the time zone")
            return "", Mark(max(round(since.timestamp() * 1e6) * 1_000 - 1, 1))
        if since is None or _stripped(since) == "now":
            return "", Mark(OLDEST if since is None else NEWEST)
        try:
            return read_cursor(since)
        except ValueError as error:
            raise ValueError(f"since={since!r:.80}: {error}") from None

    @abstractmethod
    def _fetch(self) -> None:
        """Add the next page to what is left."""

    def _cursor(self, mark: Mark) -> str:
        rest: tuple[int, ...] = msgspec.structs.astuple(mark)[1:] if mark.top else ()
        return "-".join([self._cluster, f"{mark.after:016x}", *map(str, rest)])

    def _page[P: (ChangePage, ArrivalPage)](self, directory: str, attribute: str, kind: type[P]) -> P:
        try:
            page = msgspec.msgpack.decode(self._get(directory, attribute), type=kind)
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
            text = "no change log here: it needs a mount of shoalfs, and no snapshot"
            raise OSError(errno.EOPNOTSUPP, text, self._directory) from error
        if page.phase is Phase.OFF:
            text = "the change log is off: ask an operator to run `shoal change-log on`"
            raise OSError(errno.EOPNOTSUPP, text, self._directory)
        if page.phase is Phase.INDEXING:
            raise OSError(errno.EAGAIN, "the change log is still indexing names: try again later", self._directory)
        if self._cluster not in ("", cluster := page.cluster_id[:4].hex()):
            raise ChangesLostError(errno.ESTALE, "the cursor is of another cluster: check the path", self._directory)
        self._cluster = cluster
        return page

    def _nearest_page(self, after: int) -> tuple[str, bytes, ChangePage]:
        """The changes of the nearest directory that exists, with that directory, and the rest of the path, which ends
        with a slash unless it is empty."""
        directory, below, attribute = self._directory, b"", f"{CHANGES.decode()}.{after}"
        self.is_missing = False
        while True:
            try:
                return directory, below, self._page(directory or ".", attribute, ChangePage)
            except (FileNotFoundError, NotADirectoryError) as error:
                self.is_missing |= bool(below) or error.errno == errno.ENOENT
                directory, name = os.path.split(directory.rstrip("/"))
                if name in ("", ".", ".."):
                    raise
                below = os.fsencode(name) + b"/" + below

    def _refuse_future(self) -> None:
        """A position is also a time. The log decides, because this machine's clock may be behind."""
        if self._reached.after > self._nearest_page(NEWEST)[2].reached:
            text = "the cursor is in the future, so it was changed or a clock is wrong: begin with a time, or without"
            raise ChangesLostError(errno.ESTALE, text, self._directory)

    def _check_kept(self, position: int, kept_after: int, remedy: str) -> None:
        if OLDEST < position < kept_after:
            begin = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(kept_after // 10**9 + 1))
            text = f"the change log reaches back only to {begin}: {remedy}"
            raise ChangesLostError(errno.ESTALE, text, self._directory)


class Changes(_Reader[Change]):
    """The changes of a file, or of a path that is gone, are picked from those of the nearest directory above it."""

    def __init__(self, directory: Path, since: str | datetime | None, follow: bool, client: Client | None) -> None:
        super().__init__(directory, since, follow, client)
        while self.is_missing and not self._left and not follow:
            if self._is_at_end:
                text = "no such file or directory, and no change of it in that time: check the path"
                raise OSError(errno.ENOENT, text, self._directory)
            self._fetch()

    def _fetch(self) -> None:
        directory, below, page = self._nearest_page(self._reached.after)
        self._check_kept(self._reached.after, page.kept_after, "begin there, and walk the tree for what came before")

        def path(end: bytes | None) -> str | None:
            return None if end is None else os.path.join(directory, os.fsdecode(end)) if end else directory or "."

        for one in page.changes:
            if not below or _concerns(one, below):
                cursor, kind = self._cursor(Mark(one.position)), one.kind.name.lower()
                rest = path(one.path), path(one.new_path), one.ino, one.mode, one.size_bytes, one.uid, one.machine
                self._left.append((Mark(one.position - 1), Change(cursor, one.position, kind, *rest)))
        self._reached, self._is_at_end = Mark(page.reached), page.eof


def _concerns(change: ListedChange, below: bytes) -> bool:
    """Whether it is at or below that path, or moves a directory on the way there."""
    paths = [path + b"/" for path in (change.path, change.new_path) if path]
    moves = change.kind in (Kind.RENAME, Kind.EXCHANGE)
    return any(path.startswith(below) or (moves and below.startswith(path)) for path in paths)


class Arrivals(_Reader[Arrival]):
    """A follower waits for a directory that does not exist. All files in it are new when it comes."""

    def _start(self, since: str | datetime | None) -> tuple[str, Mark]:
        cluster, mark = super()._start(since)
        if not cluster or mark.top:
            return cluster, mark
        if mark.after > 1:  # what is cut off may have said that a tree is half listed
            log.warning("the cursor %s is cut off, or is not one of arrivals: listing all files", _stripped(str(since)))
        return cluster, Mark(OLDEST)

    def _fetch(self) -> None:
        attribute = ".".join([ARRIVALS.decode(), *map(str, msgspec.structs.astuple(self._reached))])
        try:
            page = self._page(self._directory, attribute, ArrivalPage)
        except FileNotFoundError:
            if not self._follow:
                raise
            self._nearest_page(NEWEST)  # nothing would come if the mount is gone, or the log is off
            self._reached, self._is_at_end = self._reached if self._reached.top else Mark(OLDEST), True
            return
        self.is_missing = False
        self._check_kept(page.began.after, page.kept_after, "begin without a cursor or a time, which lists all files")
        before = page.began
        for one in page.files:
            path = os.path.join(self._directory, os.fsdecode(one.path))
            self._left.append((before, Arrival(self._cursor(one.mark), path, one.ino, one.size_bytes, one.mtime_ns)))
            before = one.mark
        self._reached, self._is_at_end = page.reached, page.eof


def _stripped(text: str) -> str:
    """Return a cursor without the white space and the byte order mark that a file adds."""
    return text.removeprefix("\ufeff").strip()


def is_like_cursor(text: str) -> bool:
    """Whether it is meant as a cursor, and not as a time."""
    return _LIKE_CURSOR.search(text) is not None


def read_cursor(text: str) -> tuple[str, Mark]:
    """Return the cluster and the place that a cursor names. Raises ValueError."""
    if (found := _CURSOR.fullmatch(_stripped(text))) is None:
        if is_like_cursor(text):
            raise ValueError("this cursor is cut off, or has other text around it: give it as it was printed")
        raise ValueError("expected a cursor, a datetime or 'now'")
    rest = map(int, found[3].split("-")) if found[3] else ()
    return found[1], msgspec.convert([max(int(found[2], 16), 1), *rest], Mark)


def changes(
    directory: Path, since: str | datetime | None = None, *, follow: bool = False, client: Client | None = None
) -> Changes:
    """Iterate over the changes at and below a path, in the order of their commits.

    The path is in a mount, or one of ``client``, and need not exist any more. ``since`` is a cursor, a time or "now";
    None gives all changes that are kept. With ``follow`` the iteration waits for more instead of ending, and for a path
    that does not exist yet. A change appears at its commit, which may be a moment after its call has returned.

    An operator must have run `shoal change-log on`. Raises OSError, also during the iteration: ChangesLostError if some
    changes are no longer kept.

    >>> log = shoalfs.changes("/mnt/shoal", since="now", follow=True)
    >>> os.mkdir("/mnt/shoal/new")
    >>> change = next(log)
    >>> change.kind, change.path
    ('create', '/mnt/shoal/new')
    """
    return Changes(directory, since, follow, client)


def arrivals(
    directory: Path, since: str | datetime | None = None, *, follow: bool = False, client: Client | None = None
) -> Arrivals:
    """Iterate over the regular files that were written below a directory, have moved there, or have become readable.

    Each comes at least once, when its writers have closed it, and again if it changes or moves. If ``since`` is None,
    the iteration begins with all files that are there. The other arguments and the errors are those of :func:`changes`.

    >>> files = shoalfs.arrivals("/mnt/shoal", follow=True)
    >>> with open("/mnt/shoal/batch-1", "w") as file:
    ...     print("samples", file=file)
    >>> next(files).path
    '/mnt/shoal/batch-1'

    Save ``files.cursor``, and pass it as ``since`` to continue from there.
    """
    return Arrivals(directory, since, follow, client)
