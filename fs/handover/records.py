"""Records: a table in memory that outlives the process of a mount, because its holder keeps the descriptor.

It is an LMDB in a memfd, so a commit is atomic whenever the process is killed. Nothing is synced: without the machine
there is no mount to resume. One process at a time uses it, and in that only the main thread.

A transaction of LMDB takes as long as a whole unlink, and most rows are removed within 50 ms. So a commit is only
appended to a **log** behind the database, and counts once the log's length includes it. A full log is applied in one
transaction, and then emptied. Applying it twice does no harm.

:meth:`Table.put` and :meth:`Table.remove` take effect with the next :meth:`Records.commit`, from any caller. The main
rule: what a reply promises is committed before the reply.
"""

import mmap
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import lmdb
import msgspec

FORMAT: Final = 6
"""Of all that a successor inherits. Code with a lower one cannot take over."""
OLDEST_FORMAT: Final = 5  # that of OLDEST_RELEASE; it has no log


_MAP_BYTES: Final = 1 << 30  # address space; a million open files take a third of it
LOG_BYTES: Final = 2 << 20
_WORD_BYTES: Final = 8  # the log begins with its length, and so does each commit in it
_encode = msgspec.msgpack.Encoder().encode
_decode_changes = msgspec.msgpack.Decoder(dict[bytes, bytes | None]).decode


class Records:
    """Keys and values that a successor can read, changed in atomic commits.

    ``fd``: the memfd, which is empty for the first process. ``committed`` is called after each :meth:`commit` that had
    changes.
    """

    def __init__(self, fd: int, committed: Callable[[], None] = lambda: None) -> None:
        self._environment = lmdb.open(
            f"/proc/self/fd/{fd}", map_size=_MAP_BYTES, subdir=False, lock=False, sync=False, metasync=False
        )
        self.changes: Final[dict[bytes, bytes | None]] = {}  # for the next commit; None removes a row
        self._is_together = False
        self._committed = committed
        os.ftruncate(fd, _MAP_BYTES + _WORD_BYTES + LOG_BYTES)
        self._memory = mmap.mmap(fd, _WORD_BYTES + LOG_BYTES, offset=_MAP_BYTES)
        self._length = memoryview(self._memory)[:_WORD_BYTES].cast("Q")  # its one item changes in one store
        self._log = memoryview(self._memory)[_WORD_BYTES:]
        self._logged: dict[bytes, bytes | None] = {}
        at = 0
        while at < self._length[0]:
            start = at + _WORD_BYTES
            at = start + int.from_bytes(self._log[at:start])
            self._logged.update(_decode_changes(self._log[start:at]))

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
        self._committed()

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Commit only these changes."""
        if not changes:
            return
        data = _encode(changes)
        size_bytes = _WORD_BYTES + len(data)
        if self._length[0] + size_bytes > LOG_BYTES:
            self._empty_log()
        if size_bytes > LOG_BYTES:
            self._apply(changes)
            return
        at = self._length[0]
        self._log[at : at + _WORD_BYTES] = len(data).to_bytes(_WORD_BYTES)
        self._log[at + _WORD_BYTES : at + size_bytes] = data
        self._length[0] = at + size_bytes
        self._logged.update(changes)

    def _empty_log(self) -> None:
        if self._logged:
            self._apply(self._logged)
            self._length[0] = 0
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
        self._empty_log()
        with self._environment.begin() as txn:
            cursor = txn.cursor()
            for key, value in cursor if cursor.set_range(prefix) else ():
                if not key.startswith(prefix):
                    return
                yield key[len(prefix) :], value

    def close(self) -> None:
        self._environment.close()
        self._length.release()
        self._log.release()
        self._memory.close()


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
