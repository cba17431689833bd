"""The cluster map in memory, kept up to date from the rows that are written. Pure.

With thousands of targets, it takes a tenth of a second to read the whole map, and after the loss of a disk the map
changes several times a second. So everything that is written to the store passes through here, and only the written
rows are read again, or sent to clients that know an earlier epoch. Followers note them, too, for when they lead.
The few other rows that each renewal, heartbeat or request of a client needs are kept in the same way.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from itertools import takewhile
from operator import itemgetter
from typing import Any, Final

import msgspec

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import PgId, TargetId
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import GetMap, MapUpdate
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import LayeredTxn, ReadTxn, Store, Txn
from shoalfs.mds.store.write_batch import WriteBatch

_TARGET, _GROUP = b"TG"
_OF_MAP: Final = frozenset(b"TGP")
_OF_SETTINGS: Final = frozenset({keys.FORMAT, keys.GRANT_POLICY, keys.MAP_EPOCH, keys.MEMBERS, keys.UPKEEP})
_table_of: Final = itemgetter(0)
_NOTED_TABLES: Final = _OF_MAP.union(map(_table_of, _OF_SETTINGS))
_UPDATES_KEPT_MAX: Final = 8


def index_in(txn: ReadTxn) -> MapIndex:
    """The map as an operation sees it, with all that the transaction has written.

    From memory, if the state machine's store is a MapCache.
    """
    if isinstance(txn, WriteBatch) and isinstance(txn.below, _Noting):
        txn.save()
        return txn.below.cache.index(txn)
    return MapIndex(map_store.load_map(txn))


class MapCache:
    """A store, for the state machine. All writes to the map and to the settings must pass through here."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._unread: set[bytes] = set()  # written since the index was last updated
        self._index: MapIndex | None = None
        self._settings: dict[Callable[[ReadTxn], Any], Any] = {}
        self._updates = BoundedDict[int, msgspec.Raw](_UPDATES_KEPT_MAX)  # from some epochs to that of the index
        self._changed_in: dict[bytes, int] = {}  # the epoch in which each row was written last, the oldest first
        with store.read() as txn:
            self._complete_from = map_store.load_epoch(txn)  # since then all changes are noted, and no row was removed
        self.on_grants: Callable[[], None] | None = None  # is called after a transaction that has changed any

    def read(self) -> AbstractContextManager[ReadTxn]:
        return self._store.read()

    def durable_applied(self) -> int:
        return self._store.durable_applied()

    def write(self) -> AbstractContextManager[Txn]:
        """The store's write transaction."""
        return _Noting(self._store.write(), self, self._unread)

    def undone(self) -> None:
        """A transaction has failed, and the index may contain its changes."""
        self._index = None

    def written(self, noting: _Noting) -> None:
        """A transaction has changed the map or settings."""
        with self.read() as txn:
            epoch = map_store.load_epoch(txn) if noting.written else 0
        if noting.settings:
            self._settings.clear()
        for key in noting.written:
            self._changed_in.pop(key, None)
            self._changed_in[key] = epoch
        if noting.has_removed:
            self._changed_in.clear()
            self._complete_from = epoch
        if self.on_grants is not None and keys.GRANT_POLICY in noting.settings:
            self.on_grants()

    def setting[T](self, txn: ReadTxn, load: Callable[[ReadTxn], T]) -> T:
        """What ``load`` returns, which reads no rows but those of _OF_SETTINGS. Not within a write transaction."""
        if load not in self._settings:
            self._settings[load] = load(txn)
        found: T = self._settings[load]
        return found

    def known_setting[T](self, load: Callable[[ReadTxn], T]) -> T | None:
        """As :meth:`setting`, if that is in memory."""
        return self._settings.get(load)

    def index(self, txn: ReadTxn) -> MapIndex:
        """The present map, including changes of the transaction that is open."""
        if self._index is None:
            self._index = MapIndex(map_store.load_map(txn))
            self._updates.clear()
        elif self._unread:
            # First, because a transaction that keeps rows in memory writes them when a range is read.
            pools = dict.fromkeys(self._index.pools) | {pool.id: pool for pool in map_store.load_pools(txn)}
            written = sorted(self._unread)
            targets = {TargetId(n): records.TARGET.load(txn, key) for n, key in _numbered(written, _TARGET)}
            groups = {PgId(n): records.GROUP.load(txn, key) for n, key in _numbered(written, _GROUP)}
            self._index = self._index.changed(map_store.load_epoch(txn), pools, targets, groups)
            self._updates.clear()
        self._unread.clear()
        return self._index

    def update(self, txn: ReadTxn, request: GetMap) -> MapUpdate | msgspec.Raw:
        """The reply to GET_MAP."""
        index, known = self.index(txn), request.known_epoch
        if not request.wants_groups:
            pools = tuple(index.pools.values())
            return MapUpdate(index.cluster_id, index.epoch, pools, tuple(index.targets.values()), ())
        changes = self.changes(txn, known)
        return index.encoded_map if changes is None else changes

    def changes(self, txn: ReadTxn, known: int) -> msgspec.Raw | None:
        """The MapUpdate for a client that has the epoch ``known``. None: it needs the whole map."""
        index = self.index(txn)
        if not known or not self._complete_from <= known <= index.epoch:
            return None
        # Mounts ask in turns, so those that ask at the same time know the same few epochs.
        if known not in self._updates:
            self._updates[known] = msgspec.Raw(msgspec.msgpack.encode(self._changes(index, known)))
        return self._updates[known]

    def _changes(self, index: MapIndex, known: int) -> MapUpdate:
        changed = sorted(takewhile(lambda key: self._changed_in[key] > known, reversed(self._changed_in)))
        targets = tuple(index.targets[TargetId(n)] for n, _ in _numbered(changed, _TARGET))
        groups = tuple(index.groups[PgId(n)] for n, _ in _numbered(changed, _GROUP))
        return MapUpdate(index.cluster_id, index.epoch, tuple(index.pools.values()), targets, groups, known)


def _numbered(written: Iterable[bytes], kind: int) -> Iterator[tuple[int, bytes]]:
    return ((keys.first_field(key), key) for key in written if key[0] == kind)


class _Noting(LayeredTxn):
    """A transaction that records which rows of the map are written."""

    def __init__(self, writing: AbstractContextManager[Txn], cache: MapCache, unread: set[bytes]) -> None:
        self._writing = writing
        self._unread = unread
        self.cache = cache
        self.written: set[bytes] = set()
        self.has_removed = False
        self.settings: tuple[bytes, ...] = ()  # the keys of those that were written

    def __enter__(self) -> Txn:
        below = self._writing.__enter__()
        self.get, self.range, self.decoded, self._write_many = below.get, below.range, below.decoded, below.write_many
        self.get_many, self.has_any = below.get_many, below.has_any
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: Any) -> None:
        is_done = False
        try:
            self._writing.__exit__(kind, *error)
            is_done = kind is None
        finally:
            if not is_done:
                self.cache.undone()
        if is_done and (self.written or self.settings):
            self.cache.written(self)

    def write_many(self, rows: Mapping[bytes, bytes | None]) -> None:
        for key in () if _NOTED_TABLES.isdisjoint(map(_table_of, rows)) else rows:
            if key[0] in _OF_MAP:
                self._unread.add(key)
                self.written.add(key)
                self.has_removed |= rows[key] is None
            elif key in _OF_SETTINGS:
                self.settings += (key,)
                if key == keys.MAP_EPOCH:
                    self._unread.add(key)
        self._write_many(rows)
