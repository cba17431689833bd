"""The durable store: LMDB, written without syncing, and made safe against power loss by a pinned checkpoint.

LMDB does not sync, because one sync per batch would double its cost, and the replicated log is synced anyway. So a
commit only reaches the page cache, which survives a crash of the process, but not of the machine; the log is kept from
the last checkpoint on. LMDB alone cannot recover from that: after a power cut its file is a mixture of old and new
pages. A *pinned checkpoint* preserves one state of the file:

1. ``checkpoint()``, between two write transactions: open a read transaction at the last committed state T and keep it
   open, so that LMDB never reuses a page of T. Copy the two meta pages, which lead to T.
2. ``Checkpoint.write()``, in a thread, while the service goes on writing: create an empty ``checkpoint.new``, and sync
   the data file. Now all pages of T are on disk; later writes go to other pages, except for the meta pages.
3. Write the saved meta pages, the boot id and the applied index of T to ``checkpoint.new`` and sync it.
4. Rename it to ``checkpoint`` and sync the directory.
5. Release the previous checkpoint's pin.

After a crash before step 4 is on disk, the previous checkpoint counts, whose pages are still pinned; after that, the
new one. After a restart of the machine (the boot id differs), opening the store writes the saved meta pages back. That
makes the file exactly T again, and the log is replayed from T's applied index. If only the process died (same boot id),
the file is complete and is used as it is, unless a sync had begun and not ended: that is treated as a power loss.

A running node does not even commit each transaction (`mds/store/recent_rows.py`). After a crash of the process, the log
is replayed from the last commit.

**A failed sync is final.** The next one would succeed and prove nothing. So this object makes no further checkpoint,
not even when it closes: the last one counts, and the log is kept from there. `mds/store/store_files.py` says what a
later start in the same boot may trust.

A data file without ``checkpoint`` was never written to, because opening ends with a checkpoint; it is created again.
Any other files that do not fit together are refused with StorageFailed.

Known limits: a disk that is removed and put back within one boot looks like a clean restart. Readers in other processes
must not keep a transaction open for long, because it pins pages as a checkpoint does.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, compress, islice, repeat, starmap, takewhile
from typing import Any, Final, cast

import lmdb
import msgspec

from shoalfs.base import store_space
from shoalfs.base.errors import DamagedRecord, StorageFailed
from shoalfs.base.limits import STORE_BYTES_MAX_DEFAULT, XATTR_VALUE_BYTES_MAX
from shoalfs.mds.messages import StoreRoom
from shoalfs.mds.store import capacity, keys, lmdb_meta, long_values, records, store_files
from shoalfs.mds.store.long_values import PIECE_BYTES
from shoalfs.mds.store.read_around import read_around
from shoalfs.mds.store.recent_rows import PresentRows, RecentView, Rows
from shoalfs.mds.store.row_checksum import SEAL_BYTES, seal, seal_all, unseal, unseal_all
from shoalfs.mds.store.store_files import DATA_FILE, SavedMeta, SyncFailed
from shoalfs.mds.store.txn import BulkTxn, LayeredTxn, Txn
from shoalfs.mds.store.undo_log import RecordingTxn, UndoLog
from shoalfs.process import system

__all__ = ["DATA_FILE", "Checkpoint", "Image", "LmdbStore", "LmdbTxn", "LmdbView", "open_beside"]

_AS_STORED: Final = 0  # as map size: use that of the file
READERS_MAX: Final = 126  # transactions open at one time, over all processes
_KEY_BYTES_MAX: Final = 509  # of LMDB's 511, two are for the further pieces of a long value
_SHORT_BYTES_MAX: Final = PIECE_BYTES - SEAL_BYTES
_VALUE_BYTES_MAX: Final = XATTR_VALUE_BYTES_MAX + SEAL_BYTES + 1024

_Recent = tuple[int, Rows]
"""The number of a commit of LMDB, and the rows written since. Any later commit has them. Never changed in place."""
_NONE_RECENT: Final[_Recent] = (-1, {})


class LmdbTxn:
    """A Txn over an LMDB transaction. For one thread, within its ``with`` block."""

    decoded: Final = None

    def __init__(self, txn: lmdb.Transaction[bytes] | RecordingTxn, env: lmdb.Environment | None = None) -> None:
        self._txn = txn
        self._env = env

    def get(self, key: bytes) -> bytes | None:
        try:
            stored = self._txn.get(key)
            if stored is not None and len(stored) == PIECE_BYTES:
                stored = long_values.whole(self._txn, key, stored)
        except lmdb.Error as error:
            raise _failed("read from", error) from error
        return None if stored is None else unseal(key, stored)

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        end = min(end, long_values.PIECES)
        txn = self._txn
        try:
            with txn.cursor() as cursor:
                if not reverse:
                    if not cursor.set_range(first):
                        return
                    for key, stored in cursor.iternext():
                        if key >= end:
                            if cursor.next() and cursor.key() < end:
                                self._verify(key, stored)
                            return
                        is_long = len(stored) == PIECE_BYTES
                        yield key, unseal(key, long_values.whole(txn, key, stored) if is_long else stored)
                elif cursor.prev() if cursor.set_range(end) else cursor.last():
                    for key, stored in cursor.iterprev():
                        if key < first:
                            if cursor.prev() and cursor.key() >= first:
                                self._verify(key, stored)
                            return
                        is_long = len(stored) == PIECE_BYTES
                        yield key, unseal(key, long_values.whole(txn, key, stored) if is_long else stored)
        except lmdb.Error as error:
            raise _failed("read from", error) from error

    def _verify(self, key: bytes, stored: bytes) -> None:
        """Verify a row that seems to end a range, although the next one is inside: one of the two keys is damaged."""
        unseal(key, long_values.whole(self._txn, key, stored))

    def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        try:
            with self._txn.cursor() as cursor:  # it finds a neighbour of the last key without a search from the root
                stored = list(map(cursor.get, keys, repeat(b"")))
        except lmdb.Error as error:
            raise _failed("read from", error) from error
        return unseal_all(keys, stored) or list(map(self._get_intact, keys))  # long values take this way, too

    def has_any(self, keys: Sequence[bytes]) -> bool:
        try:
            with self._txn.cursor() as cursor:
                # New numbers mostly lie together, where no row is yet: then one search answers for all.
                if not keys or not cursor.set_range(min(keys)) or cursor.key() > max(keys):
                    return False
                return any(map(cursor.set_key, keys))
        except lmdb.Error as error:
            raise _failed("read from", error) from error

    def _get_intact(self, key: bytes) -> bytes | None:
        try:
            return self.get(key)
        except DamagedRecord:
            return None

    def page(self, first: bytes, end: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        is_inside = min(end, long_values.PIECES).__gt__
        try:
            with self._txn.cursor() as cursor:
                if not cursor.set_range(first):
                    return [], []
                found = list(takewhile(is_inside, islice(cursor.iternext(values=False), count)))
                if len(found) < count and (last := cursor.item())[0] and cursor.next() and is_inside(cursor.key()):
                    self._verify(*last)
                cursor.set_range(first)
                stored = list(islice(cursor.iternext(keys=False), len(found)))
        except lmdb.Error as error:
            raise _failed("read from", error) from error
        return found, unseal_all(found, stored) or [value for _, value in islice(self.range(first, end), len(found))]

    def read_ahead(self, keys: Sequence[bytes]) -> None:
        if self._env is not None:
            with suppress(lmdb.Error), self._env.begin(buffers=True) as txn:  # the read itself reports errors
                read_around(txn.get, keys)

    def put(self, key: bytes, value: bytes) -> None:
        assert 0 < len(key) <= _KEY_BYTES_MAX, key
        assert key < long_values.PIECES, key
        assert len(value) <= _VALUE_BYTES_MAX, (key, len(value))
        try:
            long_values.put(self._txn, key, seal(key, value))
        except lmdb.Error as error:
            raise _failed("write to", error) from error

    def put_record(self, key: bytes, record: Any, encode: Callable[[Any], bytes]) -> None:
        self.put(key, encode(record))

    def delete(self, key: bytes) -> bool:
        try:
            return long_values.delete(self._txn, key)
        except lmdb.Error as error:
            raise _failed("write to", error) from error

    def write_many(self, rows: Mapping[bytes, bytes | None]) -> None:
        txn, kept, deleted = self._txn, cast("Mapping[bytes, bytes]", rows), []
        if None in rows.values():
            kept = {key: value for key, value in rows.items() if value is not None}
            deleted = [key for key, value in rows.items() if value is None]
        assert max(map(len, rows), default=0) <= _KEY_BYTES_MAX
        assert max(rows, default=b"") < long_values.PIECES
        try:
            if (longest := max(map(len, kept.values()), default=0)) > _SHORT_BYTES_MAX:
                assert longest <= _VALUE_BYTES_MAX, longest
                long = {key: value for key, value in kept.items() if len(value) > _SHORT_BYTES_MAX}
                kept = {key: value for key, value in kept.items() if key not in long}
                for key, value in seal_all(long):
                    long_values.put(txn, key, value)
            with txn.cursor() as cursor:  # it finds a neighbour of the last key without a search from the root
                writer = txn if isinstance(txn, RecordingTxn) else cursor
                before = [*starmap(writer.replace, seal_all(kept)), *map(writer.pop, deleted)]
            for key, first in zip(compress(chain(kept, deleted), before), filter(None, before), strict=True):
                if len(first) == PIECE_BYTES:
                    long_values.forget(txn, key, first)
        except lmdb.Error as error:
            raise _failed("write to", error) from error


class LmdbView:
    """A read transaction. A class and not a generator, for speed: this is a fifth of the cost of a lookup."""

    __slots__ = ("_env", "_recent", "_txn")

    def __init__(self, env: lmdb.Environment, recent: _Recent = _NONE_RECENT) -> None:
        self._env = env
        self._recent = recent

    def __enter__(self) -> BulkTxn:
        try:
            self._txn = self._env.begin(buffers=False)
        except lmdb.Error as error:
            raise _failed("read from", error) from error
        committed, (number, rows) = LmdbTxn(self._txn, self._env), self._recent
        return RecentView(committed, rows) if rows and number == self._txn.id() else committed

    def __exit__(self, *_: object) -> None:
        self._txn.abort()


class Checkpoint:
    """A checkpoint that is not durable yet. Created by :meth:`LmdbStore.checkpoint`."""

    def __init__(self, store: LmdbStore, pin: lmdb.Transaction[bytes], saved: SavedMeta) -> None:
        self._store = store
        self.pin = pin
        self.saved = saved

    def write(self) -> None:
        """Make the checkpoint durable: the slow part. Call it once, in any thread. Raises StorageFailed."""
        self._store.write_checkpoint(self)


@dataclass(frozen=True, slots=True)
class Image:
    """The bytes of a data file with one state of the store, which is pinned as a checkpoint is. Pages that are free in
    that state may hold anything. Created by :meth:`LmdbStore.image`."""

    path: str
    pin: lmdb.Transaction[bytes]
    meta_pages: bytes
    size_bytes: int
    applied: records.Applied

    def read(self, offset: int, count: int) -> bytes:
        """Fewer bytes at the end. For any thread; valid if not released meanwhile. Raises StorageFailed."""
        count = min(count, self.size_bytes - offset)
        head = self.meta_pages[offset : offset + count]
        try:
            with open(os.path.join(self.path, DATA_FILE), "rb", buffering=0) as file:
                return head + os.pread(file.fileno(), count - len(head), offset + len(head))
        except OSError as error:
            raise _failed("read from", error) from error

    def release(self) -> None:
        self.pin.abort()


class WatchedTxn(LayeredTxn):
    """A transaction that calls ``written`` with each key that is put or deleted."""

    def __init__(self, below: Txn, written: Callable[[bytes], None]) -> None:
        self._below = below
        self._written = written
        self.decoded = below.decoded
        self.get = below.get
        self.range = below.range
        self.get_many = below.get_many
        self.has_any = below.has_any

    def write_many(self, rows: Mapping[bytes, bytes | None]) -> None:
        for key in rows:
            self._written(key)
        self._below.write_many(rows)


class _Writing(msgspec.Struct):
    store: LmdbStore

    def __enter__(self) -> Txn:
        return self.store.begin_write()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self.store.end_write(error)


class LmdbStore:
    """The rows of one metadata node, for one process at a time, with one thread that writes.

    That thread reads from ``now`` without any transaction: nothing changes between two of its own steps. Others, and
    readers that wait in between, need :meth:`read`.

    Invariant: whenever a write transaction runs, ``_pin`` pins the pages of the state in the file ``checkpoint``.
    """

    def __init__(self, path: str, env: lmdb.Environment, directory: int, boot_id: str, bytes_max: int) -> None:
        self._path = path
        self._env = env
        self.data_path = os.path.join(path, DATA_FILE)
        self.map_bytes = env.info()["map_size"]  # the file never grows beyond this while it is open
        self._directory = directory  # descriptor, holds the lock on the directory
        self._boot_id = boot_id
        self._bytes_max = bytes_max
        self._disk = store_files.disk_room(path)
        self.disk_sharers = 1  # the stores of several filesystems on one disk get equal parts of it
        self._used_bytes = _used_bytes(env)
        self._pin: lmdb.Transaction[bytes] | None = None
        self._durable = 0
        self._checkpointing = False
        self._checkpoint_file_bytes = 0  # when the last checkpoint began
        self._writing = False
        self._large: ExitStack | None = None  # has the transaction of LMDB, once the present write needs one
        view = env.begin()
        self._recent: _Recent = view.id(), {}
        self._present = PresentRows(LmdbTxn(view, env), self._begin_large)
        self.now: Final[BulkTxn] = self._present
        self.commits_later = False  # True: small transactions stay in memory, and the owner calls :meth:`commit`
        self._sync_failure = ""  # why no further checkpoint is made
        self.on_write: Callable[[bytes], None] | None = None  # is called with each key that is put or deleted
        self.undo_logs: Final[list[UndoLog]] = []  # each gets all commits of LMDB while it is here

    @classmethod
    def open(cls, path: str, *, boot_id: str | None = None, bytes_max: int = STORE_BYTES_MAX_DEFAULT) -> LmdbStore:
        """Open or create the store in the directory ``path``, in the state of its last commit or checkpoint.

        Raises UserError if the directory cannot be used or another process has it open, StorageFailed if its files are
        damaged. ``boot_id`` is the machine's own, except in tests. ``bytes_max``: see :meth:`room`.
        """
        return cls._open(path, boot_id or system.boot_id(), store_files.prepare, bytes_max)

    @classmethod
    def adopt(cls, path: str) -> LmdbStore:
        """Make a store of the bytes of an :class:`Image` in ``path``: durable, with a checkpoint. Raises as
        :meth:`open`."""
        return cls._open(path, system.boot_id(), lambda path, _fd, _boot: store_files.check_copy(path))

    @classmethod
    def _open(
        cls,
        path: str,
        boot: str,
        prepare: Callable[[str, int, str], None],
        bytes_max: int = STORE_BYTES_MAX_DEFAULT,
    ) -> LmdbStore:
        directory = store_files.lock_directory(path)
        try:
            prepare(path, directory, boot)
            env = _open_environment(path, bytes_max)
        except BaseException:
            os.close(directory)
            raise
        store = cls(path, env, directory, boot, bytes_max)
        try:
            store.checkpoint().write()
        except BaseException:
            env.close()
            os.close(directory)
            raise
        return store

    def read(self) -> LmdbView:
        """A consistent view of the present state, for the length of the ``with`` block. For any thread."""
        return LmdbView(self._env, self._recent)

    def write(self) -> AbstractContextManager[Txn]:
        """A write transaction: it takes effect at the end of the block, unless the block raises.

        Raises StorageFailed when the disk is full or failing; then it has no effect.
        """
        return _Writing(self)

    def begin_write(self) -> Txn:
        """Begin the transaction of :meth:`write`."""
        assert not self._writing, "one writer at a time"
        assert self._pin is not None, "no write before the first checkpoint"
        txn: Txn = self._present if self.commits_later else self._begin_large()
        self._writing = True
        return txn if self.on_write is None else WatchedTxn(txn, self.on_write)

    def end_write(self, error: BaseException | None) -> None:
        """End the transaction of :meth:`write`."""
        large, self._large, self._writing = self._large, None, False
        number, rows = self._recent
        if large is None and error is None:
            self._recent = number, self._present.rows
            return
        try:
            if large is not None and error is not None:
                large.__exit__(type(error), error, error.__traceback__)
            elif large is not None:
                large.close()
                rows = {}
        finally:
            self._show(rows)

    def _begin_large(self) -> LmdbTxn:
        large = ExitStack()
        txn, self._large = large.enter_context(self._committing()), large
        return txn

    def _show(self, rows: Rows) -> None:
        """The present state is the last commit of LMDB, with these rows."""
        try:
            view = self._env.begin()  # it ends with its last reference, which a range in progress may have
        except lmdb.Error as error:
            raise _failed("read from", error) from error
        self._recent = view.id(), rows
        self._present.reset(LmdbTxn(view, self._env), rows)

    def commit(self) -> None:
        """Write the recent rows to LMDB, where other processes see them. Raises StorageFailed: then they stay."""
        assert not self._writing, "a commit lies between write transactions"
        if rows := self._recent[1]:
            with self._committing() as txn:
                txn.write_many(rows)
        self._show({})  # also without any, so that what was read does not pile up

    @contextmanager
    def _committing(self) -> Iterator[LmdbTxn]:
        try:
            with self._env.begin(write=True) as txn:
                recording = RecordingTxn(txn) if self.undo_logs else None
                yield LmdbTxn(recording or txn)
                for undo_log in self.undo_logs:
                    assert recording is not None, "an undo log begins between write transactions"
                    undo_log.append(recording.before)
            self._used_bytes = _used_bytes(self._env)
        except lmdb.Error as error:
            # LMDB reports a short write, which is how a full disk shows, as an I/O error. So say how much is free.
            raise StorageFailed(f"{_failed('write to', error)}: {self._free()}") from error

    def checkpoint(self) -> Checkpoint:
        """Begin a checkpoint of the present state; quick. One at a time, not inside a write transaction.

        Its ``write`` makes it durable. Until then, and if ``write`` fails, the previous one counts. Raises
        StorageFailed as :meth:`commit`, and after a sync that failed.
        """
        assert not self._checkpointing, "one checkpoint at a time"
        if self._sync_failure:
            raise StorageFailed(f"an earlier sync of the metadata store failed: {self._sync_failure}")
        self.commit()
        self._checkpointing = True
        self._checkpoint_file_bytes = self.size_bytes()
        pin = self._env.begin()
        meta_pages = store_files.read_meta_pages(self._path)
        assert lmdb_meta.newest(meta_pages, store_files.file_bytes(self._path)).txn == pin.id(), "meta pages moved on"
        applied = records.APPLIED.load(LmdbTxn(pin), keys.APPLIED)
        saved = SavedMeta(self._boot_id, applied.index if applied else 0, meta_pages)
        return Checkpoint(self, pin, saved)

    def write_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Steps 2 to 5 of the module's description."""
        try:
            store_files.begin_checkpoint(self._path)
            store_files.write_out(self._path)
            try:
                self._env.sync(True)
            except lmdb.Error as error:
                raise SyncFailed(str(error)) from error
            store_files.end_checkpoint(self._path, self._directory, checkpoint.saved)
        except (SyncFailed, OSError) as error:
            if isinstance(error, SyncFailed):
                self._sync_failure = str(error)
            checkpoint.pin.abort()
            raise StorageFailed(f"{_failed('sync', error)}: {self._free()}") from error
        else:
            previous, self._pin = self._pin, checkpoint.pin
            self._durable = checkpoint.saved.applied
            if previous is not None:
                previous.abort()
        finally:
            self._checkpointing = False

    def durable_applied(self) -> int:
        """The applied index that the store would have after a power loss now."""
        return self._durable

    def size_bytes(self) -> int:
        """Size of the data file; it grows between checkpoints and never shrinks."""
        return store_files.file_bytes(self._path)

    def room(self) -> StoreRoom:
        """How full the store is, as of the last commit, and its disk, as of the last :meth:`look_at_disk`."""
        return capacity.room(self._used_bytes, self._bytes_max, *self._disk)

    def files_left(self, inodes: int) -> int:
        """See :func:`shoalfs.base.store_space.files_left`."""
        left_bytes = store_space.bytes_left(self._bytes_max, *self._disk, self._used_bytes, self.size_bytes())
        return store_space.files_left(self._used_bytes, left_bytes, inodes)

    def is_filled(self) -> bool:
        """Whether the store is full, and removing rows helps."""
        room = self.room()
        return capacity.is_filled(room.used_bytes, room.bytes_max)

    def look_at_disk(self) -> None:
        """Measure the space on the disk. For any thread, because a disk that hangs delays it."""
        free_bytes, disk_bytes = store_files.disk_room(self._path)
        if self.disk_sharers > 1:
            disk_bytes //= self.disk_sharers
            free_bytes = max(0, min(free_bytes, disk_bytes - self.size_bytes()))
        self._disk = free_bytes, disk_bytes

    def has_grown_much(self) -> bool:
        """Whether the file needs another checkpoint, because the last one keeps the old versions of all pages that have
        changed since."""
        grown_bytes = self.size_bytes() - self._checkpoint_file_bytes
        return grown_bytes * 4 > capacity.slack_bytes(self._bytes_max)

    def forget_dead_readers(self) -> None:
        """Free the pages of killed readers, which would stay in use forever."""
        self._env.reader_check()

    def lacks_disk(self) -> bool:
        """Whether its disk is nearly full, as of the last :meth:`look_at_disk`."""
        return capacity.lacks_disk(*self._disk)

    def is_cramped(self, pinned_at_bytes: int) -> bool:
        """Whether a reader must end that began when the file had this size: no page is used again meanwhile, and the
        file has grown to near its largest size, or that of its disk."""
        size_bytes = self.size_bytes()
        is_near_end = size_bytes > self._env.info()["map_size"] - capacity.slack_bytes(self._bytes_max) // 2
        return size_bytes > pinned_at_bytes and (is_near_end or self.lacks_disk())

    def backlog_bytes_max(self, backlog_bytes: int) -> int:
        """See :func:`shoalfs.mds.store.capacity.backlog_bytes_max`."""
        return capacity.backlog_bytes_max(self.room(), backlog_bytes)

    def image(self) -> Image:
        """Pin the present state; quick. Not inside a write transaction. Raises StorageFailed and
        DamagedRecord."""
        self.commit()
        try:
            meta_pages = store_files.read_meta_pages(self._path)
            meta = lmdb_meta.newest(meta_pages, self.size_bytes())
            with self.read() as txn:
                applied = records.APPLIED.require(txn, keys.APPLIED)
            pin = self._env.begin()
        except (lmdb.Error, OSError) as error:
            raise _failed("read from", error) from error
        assert meta.txn == pin.id(), "meta pages moved on"
        return Image(self._path, pin, meta_pages, (meta.last_page + 1) * meta.page_bytes, applied)

    def _free(self) -> str:
        return f"{self._path} has {store_files.disk_room(self._path)[0]} bytes free"

    def close(self) -> None:
        """Make a last checkpoint, unless a sync has failed, and unlock the directory. No transaction may be open."""
        try:
            if not self._sync_failure:
                self.checkpoint().write()
            if self._pin is not None:
                self._pin.abort()
        finally:
            self._env.close()
            os.close(self._directory)


def open_beside(path: str) -> lmdb.Environment:
    """The store in ``path``, to be read while another process changes it. The pages of a transaction stay in use until
    it ends, or until :meth:`LmdbStore.forget_dead_readers` finds that this process has died. Raises StorageFailed."""
    try:
        return lmdb.open(
            path, map_size=_AS_STORED, readonly=True, create=False, max_readers=READERS_MAX, readahead=False
        )
    except lmdb.Error as error:
        raise _failed("open", error) from error


# --- opening ------------------------------------------------------------------------------------------------


def _open_environment(path: str, bytes_max: int) -> lmdb.Environment:
    data = os.path.join(path, DATA_FILE)
    file_bytes = os.stat(data).st_size if os.path.exists(data) else 0
    try:
        env = lmdb.open(
            path,
            map_size=capacity.map_bytes(bytes_max, file_bytes),
            sync=False,
            metasync=False,
            readahead=False,  # see map_advice.py
            max_readers=READERS_MAX,
            max_spare_txns=1,
            mode=0o600,
            lib_version=0,  # the format of the file, whatever LMDB_DEFAULT_LIB_VERSION says for new ones
        )
        env.reader_check()  # a killed reader would pin its pages forever
        return env
    except lmdb.Error as error:
        raise _failed("open", error) from error


def _used_bytes(env: lmdb.Environment) -> int:
    tree = env.stat()
    return (tree["branch_pages"] + tree["leaf_pages"] + tree["overflow_pages"]) * tree["psize"]


def _failed(verb: str, error: Exception) -> StorageFailed:
    if isinstance(error, lmdb.MapFullError):
        return StorageFailed("the metadata store has reached its largest size: raise mds.store_bytes_max")
    return StorageFailed(f"cannot {verb} the metadata store: {error}")
