"""NativeMisses: gives the native extension its connections to readers (fs/native/cache/reader_links.h).

A mount begins with one connection. It gets further ones, to the next readers in turn, while lookups queue up or wait
long. One that is silent is closed: Python then serves its lookups, and asks another reader or the leader.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final, Never

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.native.miss_interface import Miss, ReaderLinks
from shoalfs.mds.client.readers import FORGET_S, TIMEOUT_MS
from shoalfs.transport.carriers.tcp_state import round_trip_s
from shoalfs.transport.rpc.reactor import event_bell

_REVIEW_S: Final = 0.02
_NEAR_S: Final = 0.000_25  # a longer round trip costs a program more than to prefetch a directory and its file
_DIAL_S: Final = 2.0  # the pause between two new connections: a handshake costs as much as hundreds of misses


class NativeMisses:
    """Connects the extension to readers, so that it can look missing names up itself.

    ``on_loaded`` gets the files that misses have loaded, many at a time.
    """

    def __init__(self, native: ReaderLinks, core: Core, on_loaded: Callable[[Sequence[Miss]], None]) -> None:
        self._native = native
        self._core = core
        self._readers = core.session.readers
        self._on_loaded = on_loaded
        self._addresses: dict[int, str] = {}  # the connected readers, by the extension's places
        self._near: set[int] = set()  # the places of those that are near
        self._named: list[str] = []  # the readers' addresses; when they change, the mounts spread over them again
        self._next_dial_s = -math.inf

    async def run(self, root: InodeId) -> Never:
        is_busy = False
        with event_bell() as (fd, news):
            self._native.allow_misses(root, fd)
            try:
                async with trio.open_nursery() as nursery:
                    while True:
                        await news.wait(trio.current_time() + _REVIEW_S if is_busy else math.inf)
                        if loaded := self._native.take_misses():
                            self._on_loaded(loaded)
                        if self._core.metadata.readers.are_readers_old():
                            nursery.start_soon(self._core.metadata.readers.update_readers)
                        is_busy = self._review(nursery) or bool(loaded)
            finally:
                self._native.allow_misses(root, -1)

    def _review(self, nursery: trio.Nursery) -> bool:
        """Close the connections to readers that are silent or outdated, and open new ones.

        Returns whether lookups wait.
        """
        (waits, wants_more), named = self._native.review_readers(), self._readers.addresses
        for place, address in list(self._addresses.items()):
            wait_s = waits[place]
            if is_late := wait_s is not None and wait_s > TIMEOUT_MS / 1000:
                self._readers.failed(address, "it is silent")
            if is_late or wait_s is None or named != self._named:
                self._native.close_reader(place)
                del self._addresses[place]
                self._near.discard(place)
        self._named, self._core.metadata.readers.has_cheap_misses = named, bool(self._near)
        if wants_more and None in waits and trio.current_time() >= self._next_dial_s:
            used = list(self._addresses.values())
            if chosen := min(self._readers.usable(), key=used.count, default=None):
                self._next_dial_s = math.inf
                nursery.start_soon(self._dial, waits.index(None), chosen)
        return any(wait_s != 0 for wait_s in waits if wait_s is not None)

    async def _dial(self, place: int, address: str) -> None:
        pause_s = _DIAL_S
        try:
            with trio.fail_after(TIMEOUT_MS / 1000):
                async with self._readers.dial(address) as bare:
                    if bare is None:  # only Python can move its bytes
                        pause_s = FORGET_S
                    else:
                        self._native.add_reader(place, bare.sock.fileno(), bare.session, bare, bare.channel)
                        self._addresses[place] = address
                        if round_trip_s(bare.sock) <= _NEAR_S:
                            self._near.add(place)
                            self._core.metadata.readers.has_cheap_misses = True
        except (ShoalError, UserError, OSError, trio.TooSlowError) as error:
            self._readers.failed(address, str(error) or "it is silent")
        self._core.files.engine.placement()  # the engine needs the map before the first READ
        self._next_dial_s = trio.current_time() + pause_s
