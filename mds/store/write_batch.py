"""The transaction in which a batch of log entries is applied: it reads and writes each row once. Pure.

Commands of one batch change the same few rows: a directory that gets thousands of files, the counters, the session.
Each sees what those before it have done, decoded and in memory; the store below gets the last version.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final, Protocol

from msgspec import Struct

from shoalfs.base.ids import TargetId
from shoalfs.mds.messages import Pool
from shoalfs.mds.store.keys import KEPT_TABLES
from shoalfs.mds.store.txn import Txn

ROWS_MAX: Final = 65_536  # kept in memory at a time, about 30 MB; then they are written and dropped
_PROGRESS_READS: Final = 32  # each may wait for a disk
_PROGRESS_WRITES: Final = 256
# So few cost less one by one, in memory, than in a call to the transaction below.
_FEW_KEYS: Final = 4
_FEW_ROWS: Final = 20
_MAP_TABLES: Final = frozenset(b"GPT")


class KnownMap(Struct):
    """What commits have read of the cluster map. The chunks of one batch lie in different groups and on different
    targets, so it is handed from batch to batch. Any write to the map empties it."""

    groups: dict[int, tuple[tuple[TargetId, ...], Pool]] = {}  # their members and pools
    epochs: dict[TargetId, int] = {}


class Watcher(Protocol):
    def before_write(self, txn: Txn, key: bytes, new: Any, encode: Callable[[Any], bytes] | None) -> None:
        """Take note that a row of KEPT_TABLES is about to change.

        ``new``: the record that ``encode`` encodes; else its bytes, or None if the row is deleted.
        """


class WriteBatch:
    """A Txn on top of another one. Call :meth:`save` before that one is committed.

    Invariants: a record in ``decoded`` is the present value of its key, whatever ``_rows`` has. A key in ``_unsaved``
    is in ``decoded`` or in ``_rows``. ``derived`` is for callers that change unsaved records in place, and is emptied
    when these are saved. Both are by table, the first byte of the keys: a range needs only its own table saved.
    """

    def __init__(
        self, below: Txn, on_progress: Callable[[], None] = lambda: None, known_map: KnownMap | None = None
    ) -> None:
        self._map = known_map or KnownMap()
        self._on_progress = on_progress
        self.below = below
        self._rows: dict[bytes, bytes | None] = {}
        self.decoded = {} if below.decoded is None else below.decoded  # that one drops them if it is undone
        # With the function that encodes a decoded record.
        self._unsaved: defaultdict[int, dict[bytes, Callable[[Any], bytes] | None]] = defaultdict(dict)
        self.derived: defaultdict[int, dict[Any, Any]] = defaultdict(dict)
        self._reads = 0
        self.writes = 0  # to check that refused operations wrote nothing
        self.watcher: Watcher | None = None

    def known_map(self) -> KnownMap:
        """Valid until the next write to the map."""
        if not _MAP_TABLES.isdisjoint(self._unsaved):
            self._save(*_MAP_TABLES)
        return self._map

    def get(self, key: bytes) -> bytes | None:
        if key in self.decoded and (encode := self._unsaved[key[0]].get(key)) is not None:
            return encode(self.decoded[key])
        if key in self._rows:
            return self._rows[key]
        found = self._rows[key] = self.below.get(key)
        self._reads += 1
        if not self._reads % _PROGRESS_READS:
            self._on_progress()
        return found

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        if first and first[:1] == end[:1]:
            self._save(first[0])
        else:
            self.save()
        return self.below.range(first, end, reverse=reverse)

    def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        if len(keys) <= _FEW_KEYS:
            return list(map(self.get, keys))
        return list(chain.from_iterable(map(self.below.get_many, self._to_read(keys))))

    def has_any(self, keys: Sequence[bytes]) -> bool:
        if len(keys) == 1:
            return self.get(keys[0]) is not None
        if len(keys) <= _FEW_KEYS:
            return list(map(self.get, keys)).count(None) < len(keys)
        return any(map(self.below.has_any, self._to_read(keys)))

    def _to_read(self, keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
        """Yield keys of one table in parts, once the transaction below has their present rows."""
        if (unsaved := self._unsaved.get(keys[0][0])) and not unsaved.keys().isdisjoint(keys):
            self._save(keys[0][0])
        for at in range(0, len(keys), _PROGRESS_READS):
            if at:
                self._on_progress()
            yield keys[at : at + _PROGRESS_READS]

    def put(self, key: bytes, value: bytes) -> None:
        if self.watcher is not None and key[0] in KEPT_TABLES:
            self.watcher.before_write(self, key, value, None)
        self.writes += 1
        self.decoded.pop(key, None)
        self._rows[key] = value
        self._unsaved[key[0]][key] = None

    def put_record(self, key: bytes, record: Any, encode: Callable[[Any], bytes]) -> None:
        if self.watcher is not None and key[0] in KEPT_TABLES:
            self.watcher.before_write(self, key, record, encode)
        self.writes += 1
        self.decoded[key] = record
        self._unsaved[key[0]][key] = encode

    def put_in_place(self, keys: Sequence[bytes], encode: Callable[[Any], bytes]) -> None:
        """The caller changes these decoded records, of one table that snapshots do not keep, until they are saved."""
        self.writes += len(keys)
        self._unsaved[keys[0][0]].update(dict.fromkeys(keys, encode))

    def delete(self, key: bytes) -> bool:
        if self.watcher is not None and key[0] in KEPT_TABLES:
            self.watcher.before_write(self, key, None, None)
        self.writes += 1
        found = key in self.decoded or self.get(key) is not None
        self.decoded.pop(key, None)
        self._rows[key] = None
        self._unsaved[key[0]][key] = None
        return found

    def write_many(self, rows: Mapping[bytes, bytes | None]) -> None:
        self._before_writing(rows)
        self._rows.update(rows)
        for key in rows:
            self.decoded.pop(key, None)
            self._unsaved[key[0]][key] = None

    def write_through(self, rows: Mapping[bytes, bytes | None]) -> None:
        """As :meth:`write_many`, for rows of files and chunks, which the batch is unlikely to need again. If they are
        many, they go to the transaction below at once, without bytecode for each."""
        if len(rows) <= _FEW_ROWS:
            self.write_many(rows)
            return
        self._before_writing(rows)
        for known in (self._rows, self.decoded):
            for key in known.keys() & rows.keys():
                del known[key]
                self._unsaved[key[0]].pop(key, None)
        self._write_in_parts(rows)

    def _before_writing(self, rows: Mapping[bytes, bytes | None]) -> None:
        if self.watcher is not None:
            for key, value in rows.items():
                if key[0] in KEPT_TABLES:
                    self.watcher.before_write(self, key, value, None)
        self.writes += len(rows)

    def between_commands(self) -> None:
        """Keep the memory bounded. Only here, because no command iterates over rows now."""
        if len(self._rows) + len(self.decoded) > ROWS_MAX:
            self.flush()

    def flush(self) -> None:
        """Write all changes, and drop everything from memory."""
        self.save()
        self._rows.clear()
        self.decoded.clear()

    def save(self) -> None:
        """Write all changes to the transaction below."""
        self._save(*self._unsaved)

    def _save(self, *tables: int) -> None:
        rows, decoded, values, saved = self._rows, self.decoded, {}, {}
        for table in tables:
            if table in _MAP_TABLES and self._unsaved.get(table):
                self._map.groups, self._map.epochs = {}, {}
            for key, encode in self._unsaved.pop(table, {}).items():
                if encode is None:
                    values[key] = rows[key]
                else:
                    saved[key] = record = decoded[key]
                    values[key] = encode(record)
            self.derived.pop(table, None)
        if values:
            rows.update(values)
            (self.below.write_many if len(values) <= _PROGRESS_WRITES else self._write_in_parts)(values)
            decoded.update(saved)  # the transaction below has seen only their bytes

    def _write_in_parts(self, values: Mapping[bytes, bytes | None]) -> None:
        pairs = iter(values.items())
        while part := dict(islice(pairs, _PROGRESS_WRITES)):
            self.below.write_many(part)
            self._on_progress()
