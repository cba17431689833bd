"""Records: a table in memory that outlives the process of a mount, because its holder keeps the descriptor.

It is an LMDB in a memfd, so a commit is atomic whenever the process is killed. Nothing is synced: without the machine
there is no mount to resume. One process at a time uses it, and in that only the main thread.

A transaction of LMDB takes as long as a whole unlink, and most rows are removed within 50 ms. So a commit is only
appended to the journal (`fs/handover/journal.py`). When that is full, a **checkpoint** applies it in one transaction,
with the native extension's files as one row, and then empties it. Applying it twice does no harm.

:meth:`Table.put` and :meth:`Table.remove` take effect with the next :meth:`Records.commit`, from any caller. The main
rule: what a reply promises is committed before the reply.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import repeat
from typing import Any, Final

import lmdb
import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.fs.handover.journal import FileEntry, Journal, entries_in

FORMAT: Final = 7
"""Of all that a successor inherits. Code with a lower one cannot take over."""
OLDEST_FORMAT: Final = 5  # that of OLDEST_RELEASE; it has no journal


_MAP_BYTES: Final = 1 << 30  # address space; a million open files take a third of it
_FILES: Final = b"native files"  # the extension's entries at the last checkpoint
_ENDED: Final = b"native files ended"  # the files whose entries a commit ends
_encode = msgspec.msgpack.Encoder().encode
_decode_changes = msgspec.msgpack.Decoder(dict[bytes, bytes | None]).decode
_decode_inodes = msgspec.msgpack.Decoder(list[InodeId]).decode


class Records:
    """Keys and values that a successor can read, changed in atomic commits.

    ``fd``: the memfd, which is empty for the first process. ``committed`` is called after each :meth:`commit` that had
    changes. ``left``: the extension's entries from a predecessor, by file and version, until they are ended.
    ``native_entries`` returns those of this process, as the journal has them.
    """

    def __init__(self, fd: int, committed: Callable[[], None] = lambda: None) -> None:
        self._environment = lmdb.open(
            f"/proc/self/fd/{fd}", map_size=_MAP_BYTES, subdir=False, lock=False, sync=False, metasync=False
        )
        self.changes: Final[dict[bytes, bytes | None]] = {}  # for the next commit; None removes a row
        self._is_together = False
        self._committed = committed
        self.journal = Journal(fd, _MAP_BYTES)
        self.native_entries: Callable[[], bytes] = bytes
        self._ended: list[InodeId] = []  # by the next commit
        self._logged: dict[bytes, bytes | None] = {}
        self.left = self._replay()

    def _replay(self) -> dict[tuple[InodeId, int], FileEntry]:
        with self._environment.begin() as txn:
            files, ends = txn.get(_FILES, b""), [txn.get(_ENDED)]
        left = {}
        for entry in (*entries_in(files), *self.journal):
            if isinstance(entry, FileEntry):
                left[entry.ino, entry.version] = entry
            else:
                self._logged.update(changes := _decode_changes(entry))
                ends.append(changes.get(_ENDED))
        ended = {ino for inos in ends if inos for ino in _decode_inodes(inos)}
        return {key: entry for key, entry in left.items() if entry.ino not in ended}

    def end_files(self, inos: Iterable[InodeId]) -> None:
        """With the next commit, the extension's entries of these files no longer count."""
        self._ended += inos
        self.changes[_ENDED] = _encode(self._ended)

    @contextmanager
    def together(self) -> Iterator[None]:
        """All changes of the block, which must not wait or reply, take effect with the first commit after it."""
        before, self._is_together = self._is_together, True
        try:
            yield
        finally:
            self._is_together = before

    def commit(self) -> None:
        if not self.changes or self._is_together:
            return
        self.write(self.changes)
        self.changes.clear()
        if self._ended:
            ended, self._ended = set(self._ended), []
            self.left = {key: entry for key, entry in self.left.items() if entry.ino not in ended}
        self._committed()

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Commit only these changes."""
        if not changes:
            return
        data = _encode(changes)
        if not self.journal.append(data):
            self._checkpoint()
            if not self.journal.append(data):
                self._apply(changes)
                return
        self._logged.update(changes)

    def make_room(self) -> None:
        """Empty the journal, if the extension may find it full."""
        if self.journal.is_half_full:
            self._checkpoint()

    def _checkpoint(self) -> None:
        # failpoint: checkpoint_native_files
        files = b"".join([*map(FileEntry.packed, self.left.values()), self.native_entries()])
        self._apply(self._logged | {_FILES: files, _ENDED: None})
        self.journal.clear()
        self._logged.clear()

    def _apply(self, changes: Mapping[bytes, bytes | None]) -> None:
        with self._environment.begin(write=True) as txn:
            for key, value in changes.items():
                if value is None:
                    txn.delete(key)
                else:
                    txn.put(key, value)

    def under(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The committed rows whose keys begin so, without the prefix."""
        if self._logged:
            self._checkpoint()
        with self._environment.begin() as txn:
            cursor = txn.cursor()
            for key, value in cursor if cursor.set_range(prefix) else ():
                if not key.startswith(prefix):
                    return
                yield key[len(prefix) :], value

    def close(self) -> None:
        self._environment.close()
        self.journal.close()


class Table[K, V]:
    """The rows of one kind. ``key_type`` and ``value_type`` are K and V, for decoding."""

    def __init__(self, records: Records, name: str, key_type: Any, value_type: Any) -> None:
        self.commit = records.commit
        self._records = records
        self._changes = records.changes
        self._prefix = f"{name}/".encode()
        self._key = msgspec.msgpack.Decoder(key_type).decode
        self._value = msgspec.msgpack.Decoder(value_type).decode

    def put(self, key: K, value: V) -> None:
        self._changes[self._prefix + _encode(key)] = _encode(value)

    def put_each(self, keys: Iterable[K], value: V) -> None:
        self._changes.update(zip(map(self._prefix.__add__, map(_encode, keys)), repeat(_encode(value))))

    def remove_each(self, keys: Iterable[K]) -> None:
        self._changes.update(zip(map(self._prefix.__add__, map(_encode, keys)), repeat(None)))

    def put_now(self, rows: Mapping[K, V], without: Iterable[K] = ()) -> None:
        """Commit these rows, the removal of those ``without``, and nothing else: the caller may be in the middle of
        changes that belong together."""
        changes = {self._prefix + _encode(key): _encode(value) for key, value in rows.items()}
        self._records.write(changes | {self._prefix + _encode(key): None for key in without})

    def remove(self, key: K) -> None:
        self._changes[self._prefix + _encode(key)] = None

    def read(self) -> dict[K, V]:
        """All committed rows."""
        return {self._key(key): self._value(value) for key, value in self._records.under(self._prefix)}
