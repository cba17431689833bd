"""The file of the index: one for each cluster, in the user's cache directory, written by one process at a time."""

import fcntl
import logging
import os
import sqlite3
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Final

import msgspec
import trio

from shoalfs.tiers.index import Index

log = logging.getLogger("shoal.tiers")

_LAYOUT: Final = 1  # of the tables; a release with other tables uses another file
_TEMPORARY: Final = ""  # for SQLite: a file without a name


def usual_path(environ: Mapping[str, str], cluster_id: bytes) -> Path:
    """As the XDG base directory specification says."""
    base = environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(base, "shoalfs", f"tiers-{_LAYOUT}-{cluster_id.hex()}.sqlite")


@asynccontextmanager
async def open_index(path: Path) -> AsyncIterator[Index]:
    """The index in this file. While another process has it: a temporary copy. If the file cannot be used: a temporary,
    empty one, with a warning."""
    with ExitStack() as stack:
        try:
            index = await trio.to_thread.run_sync(_open, stack, path)
        except (OSError, sqlite3.Error, msgspec.DecodeError) as error:
            log.warning("%s: %s: all files are listed at each start: remove it, or set XDG_CACHE_HOME", path, error)
            index = Index(_connect(stack, _TEMPORARY))
        yield index


def _open(stack: ExitStack, path: Path) -> Index:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)  # it has the names of all users' files
    stack.callback(os.close, descriptor)
    database = _connect(stack, str(path))
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        copy = _connect(stack, _TEMPORARY)
        database.backup(copy)
        return Index(copy)
    # A loss of power takes the last transactions away, and the cursor of the change feed with them.
    database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA cache_size = -65536")
    return Index(database)


def _connect(stack: ExitStack, path: str) -> sqlite3.Connection:
    return stack.enter_context(closing(sqlite3.connect(path, check_same_thread=False)))
