"""Reads the change log, through a mount or a client. Both answer the same extended attribute of a directory."""

import errno
import os
import re
import time
from collections import deque
from collections.abc import Iterator
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from shoalfs.client.paths import Path
from shoalfs.client.sync_client import Client
from shoalfs.host.mount_attributes import CHANGES
from shoalfs.mds.messages.change_log import NEWEST, OLDEST, POSITION_MAX, ChangePage, ListedChange, Phase

CURSOR: Final = re.compile(r"([0-9a-f]{8})-([0-7][0-9a-f]{15})")  # the cluster, and a position
_POLL_S: Final = 0.5
_page: Final = msgspec.msgpack.Decoder(ChangePage).decode


class ChangesLostError(OSError):
    """The log does not have all changes since that cursor or time."""


class Change(NamedTuple):
    """``kind``: create, write, rename, exchange, remove or permissions. Paths begin with the directory as it was given.
    A rename or exchange has a ``new_path``, too; a path that is elsewhere, or that the user may not list, is None.
    ``mode`` and ``size_bytes``: after the change. ``uid``: who made it. ``machine``: empty for the cluster itself."""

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


class Changes(Iterator[Change]):
    """``cursor`` is behind all that was returned, and behind the changes in other directories that were passed. After
    the end, or after an error, the iteration may be continued."""

    def __init__(self, directory: Path, since: str | datetime | None, follow: bool, client: Client | None) -> None:
        self._directory = os.fsdecode(directory)
        self._follow = follow
        self._get = os.getxattr if client is None else client.get_xattr
        self._cluster, self._reached = _start(since)
        self._left: deque[ListedChange] = deque()
        self._is_at_end = False
        self._fetch()

    @property
    def cursor(self) -> str:
        return self._cursor(self._left[0].position - 1 if self._left else self._reached)

    def __next__(self) -> Change:
        while not self._left:
            if self._is_at_end:
                self._is_at_end = False
                if not self._follow:
                    raise StopIteration
                time.sleep(_POLL_S)
            self._fetch()
        one = self._left.popleft()
        cursor, paths = self._cursor(one.position), (self._path(one.path), self._path(one.new_path))
        kind = one.kind.name.lower()
        return Change(cursor, one.position, kind, *paths, one.ino, one.mode, one.size_bytes, one.uid, one.machine)

    def _cursor(self, position: int) -> str:
        return f"{self._cluster}-{position:016x}"

    def _path(self, below: bytes | None) -> str | None:
        if below is None:
            return None
        return os.path.join(self._directory, os.fsdecode(below)) if below else self._directory

    def _fetch(self) -> None:
        try:
            page = _page(self._get(self._directory, f"{CHANGES.decode()}.{self._reached}"))
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
            text = "no change log here: name a directory in shoalfs 0.7.0 or later, outside of snapshots"
            raise OSError(errno.EOPNOTSUPP, text, self._directory) from error
        if page.phase is Phase.OFF:
            text = "the change log is off: ask an operator to run `shoal change-log on`"
            raise OSError(errno.EOPNOTSUPP, text, self._directory)
        if page.phase is Phase.INDEXING:
            raise OSError(errno.EAGAIN, "the change log is still indexing names: try again later", self._directory)
        cluster = page.cluster_id[:4].hex()
        if self._cluster not in ("", cluster):
            raise ChangesLostError(errno.ESTALE, "the cursor is of another cluster: check the path", self._directory)
        if OLDEST < self._reached < page.kept_after:
            begin = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(page.kept_after // 10**9 + 1))
            text = f"the change log reaches back only to {begin}: begin there, and walk the tree for what came before"
            raise ChangesLostError(errno.ESTALE, text, self._directory)
        self._cluster, self._reached, self._is_at_end = cluster, page.reached, page.eof
        self._left.extend(page.changes)


def _start(since: str | datetime | None) -> tuple[str, int]:
    if since is None or since == "now":
        return "", OLDEST if since is None else NEWEST
    if isinstance(since, datetime):
        return "", min(max(round(since.timestamp() * 1e6) * 1_000 - 1, 1), POSITION_MAX)
    if (found := CURSOR.fullmatch(since)) is None:
        raise ValueError(f"since={since!r:.80}: expected a cursor, a datetime or 'now'")
    return found[1], max(int(found[2], 16), 1)


def changes(
    directory: Path, since: str | datetime | None = None, *, follow: bool = False, client: Client | None = None
) -> Changes:
    """The changes at and below a directory in a mount, or of ``client``, in the order of their commits. ``since``: a
    cursor, a time or "now"; None: all that are kept. ``follow``: wait for more instead of ending. Raises OSError, also
    during the iteration: ChangesLostError if some are no longer kept."""
    return Changes(directory, since, follow, client)
