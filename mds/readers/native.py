"""NativeReaders: has native threads answer as `mds/readers/service.py` does, on all cores (module.c).

The threads read one state of the store, which Python has pinned and published. They ask for a newer one only when a
request names a later entry, so readers cost the writer nothing while they read what has not changed.

Connections of restricted clients are left to Python, which refuses their requests. When a client becomes restricted,
its connections are closed at once.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final, Never, Protocol, cast

import trio

from shoalfs.base.errors import DamagedRecord, StorageFailed
from shoalfs.mds.messages.readers import READER_FETCH, READER_LIST, READER_LOOKUP, READER_LOOKUP_MANY
from shoalfs.mds.model.access import grants
from shoalfs.mds.store import lmdb_meta
from shoalfs.mds.store.lmdb_store import Image, LmdbStore
from shoalfs.mds.store.map_advice import MapAdvice
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.native import loading
from shoalfs.transport.native.serving import ServerHandle, Serving, Started
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.read_threads import ReadThreads
from shoalfs.transport.rpc.service import Service

log: Final = logging.getLogger("shoal.mds.readers")

METHODS: Final = (READER_LOOKUP, READER_LIST, READER_FETCH, READER_LOOKUP_MANY)
STATES_MAX: Final = 8  # pinned at a time: the newest, and those in which a thread waits for the disk
WAIT_MS: Final = 50  # of a request for its entry: a round trip from the leader, and a sync

_PAUSE_S: Final = 0.002  # between two states, each of which costs a commit of LMDB
_REFRESH_S: Final = 1.0  # an old state keeps pages from being used again


class Extension(Serving, Protocol):
    def start(self, data_fd: int, map_bytes: int, wait_ms: int, /) -> Started:
        """Map the store's file for the native threads. Raises OSError."""

    def wanted_fd(self, server: ServerHandle, /) -> int:
        """An eventfd: a request cannot be served. One that waits signals it again after each of the next two calls."""

    def publish(self, server: ServerHandle, slot: int, index: int, page_bytes: int, pages: int, root: int, /) -> None:
        """Answer from this state, which must stay pinned while its slot is used."""

    def serve_for(self, server: ServerHandle, time_ms: int, /) -> None:
        """Decline all requests after this time."""

    def used_slots(self, server: ServerHandle, /) -> int:
        """A bit for each. Only :meth:`publish` sets one."""


@cache
def extension() -> Extension:
    """Load the native extension. Raises UserError."""
    return cast("Extension", loading.load("shoalfs.mds.readers._store_reads", Extension))


class NativeReaders(ReadThreads):
    """Runs the native threads that answer reads from the store.

    ``applied`` returns the store's last entry, and ``contact_s`` for how much longer this node may answer.
    """

    def __init__(
        self, store: LmdbStore, service: Service, applied: Callable[[], int], contact_s: Callable[[], float]
    ) -> None:
        """Prepare the native threads. Raises OSError. :meth:`run` must follow."""
        self._native = extension()
        with open(store.data_path, "rb", buffering=0) as file:
            started = self._native.start(file.fileno(), store.map_bytes, WAIT_MS)
        super().__init__(self._native, started, service, METHODS)
        self._store = store
        self._applied = applied
        self._contact_s = contact_s
        self._pinned: dict[int, Image] = {}  # by slot
        self._used = trio.Event()
        self._index = -1  # of the newest
        self._failure = ""  # of the last attempt to pin one

    def adopt(self, connection: Connection) -> bool:
        if not connection.peer.reads_only or not self._may_read(connection.client_name):
            return False
        self._used.set()
        return super().adopt(connection)

    def apply_grants(self) -> None:
        """Call it in the step in which they have changed."""
        may_read = cache(self._may_read)
        for connection, _ in self._adopted.values():
            if not may_read(connection.client_name):
                connection.close("the client is restricted now")

    def _may_read(self, name: str) -> bool:
        with self._store.read() as txn, suppress(DamagedRecord):  # Python reports it to the client
            return not name or grants.restrictions(txn, name) is None
        return False

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve reads, and follow the store, until cancelled. Close the store only afterwards. Raises StorageFailed."""
        wanted_fd = self._native.wanted_fd(self._server)
        try:
            async with trio.open_nursery() as nursery:
                self._service.adopter = self
                nursery.start_soon(self._advise_maps)
                task_status.started()
                await self._used.wait()
                nursery.start_soon(self.keep_collecting)
                nursery.start_soon(self._follow_store, wanted_fd)
        finally:
            self._service.adopter = None
            trio.lowlevel.notify_closing(wanted_fd)
            self.stop()  # a thread that outlasts this can send nothing any more
            for image in self._pinned.values():
                image.release()

    async def _advise_maps(self) -> None:
        """Adjust the kernel's readahead for the maps of the store, until the store has grown large."""
        advice = MapAdvice(self._store.data_path)
        advice.follow(self._store.room().used_bytes)
        while advice.is_small:
            await next_period(_REFRESH_S)
            advice.follow(self._store.room().used_bytes)

    async def _follow_store(self, wanted_fd: int) -> Never:
        while True:
            with trio.move_on_after(_REFRESH_S):
                await trio.lowlevel.wait_readable(wanted_fd)
                os.eventfd_read(wanted_fd)
            self.refresh()
            await trio.sleep(_PAUSE_S)

    def refresh(self) -> None:
        """Publish the present state. Raises StorageFailed."""
        self._used.set()
        used = self._native.used_slots(self._server)
        free = [slot for slot in range(STATES_MAX) if not used >> slot & 1]
        for slot in self._pinned.keys() & free:
            self._pinned.pop(slot).release()
        if free and self._applied() > self._index:
            self._publish(free[0])
        self._native.serve_for(self._server, int(1000 * self._contact_s()))

    def _publish(self, slot: int) -> None:
        self._store.commit()
        try:
            image = self._pinned[slot] = self._store.image()
        except (StorageFailed, DamagedRecord) as error:  # out of descriptors, for example
            if str(error) != self._failure:
                log.warning("reads of entries after %d are declined: %s", self._index, error)
            self._failure = str(error)
            return
        meta = lmdb_meta.newest(image.meta_pages, image.size_bytes)
        self._index, self._failure = image.applied.index, ""
        self._native.publish(self._server, slot, self._index, meta.page_bytes, meta.last_page + 1, meta.root)
