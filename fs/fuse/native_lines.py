"""NativeLines: dials chunkservers for the threads of the native extension, and hands them the connections.

Such a connection is a *line* (fs/native/remote/line.h). It is dialled and greeted as any other, so certificates, users
and versions are checked in one place. No READ waits for a dial: Python serves it until the line is there. An address
whose line has failed rests, and its chunks are offered at other replicas meanwhile.
"""

import _ssl
import logging
import os
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Final, Never

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.native.read_interface import Lines, LineState
from shoalfs.transport.carriers.bare_link import bare
from shoalfs.transport.wire.link import Link

log = logging.getLogger("shoal.fs.native_lines")

LINES_MAX: Final = 256  # one to a chunkserver, which so has at most two connections of a mount
GET_TIMEOUT_MS: Final = 2_000  # of a GET; threads that wait for one server are missing for all others
IDLE_S: Final = 30.0
REST_S: Final = 5.0  # after a dial has failed, or a line was closed
SLOW_REST_S: Final = 30.0  # after a line was late or garbled: a server whose disk hangs still greets
UNFIT_REST_S: Final = 600.0  # after a connection could not be handed over

_DIALS_AT_ONCE: Final = 8
_LOOK_S: Final = 1.0


@dataclass(slots=True)
class _Line:
    """``tls`` is kept because newer Pythons shut a session down when they drop it."""

    tls: ssl.SSLObject | None
    used_s: float
    replies: int = 0


def key_of(address: str) -> int:
    """64 bits, not all zero. If two addresses have the same, one of them gets no line."""
    return hash(address) % (1 << 63) + 1


class NativeLines:
    """:meth:`run` must be running. ``dial`` returns a greeted link, or raises ShoalError or UserError."""

    def __init__(self, native: Lines, dial: Callable[[str], Awaitable[Link]], counters: Counter[str]) -> None:
        self._native = native
        self._dial = dial
        self._counters = counters
        self._lines_max = 0
        self._lines: dict[str, _Line] = {}
        self._dialling: set[str] = set()
        self._rests_until_s: dict[str, float] = {}
        self._came = trio.Event()
        self._dials = trio.CapacityLimiter(_DIALS_AT_ONCE)
        self._wanted, self._to_dial = trio.open_memory_channel[str](LINES_MAX)

    def want(self, address: str) -> bool:
        """Whether there is a line to this address, or is about to be."""
        if address in self._lines:
            self._look_at(address)
        if address in self._lines or address in self._dialling:
            return True
        is_resting = trio.current_time() < self._rests_until_s.get(address, 0.0)
        if is_resting or len(self._lines) + len(self._dialling) >= self._lines_max:
            return False
        self._dialling.add(address)
        self._wanted.send_nowait(address)
        return True

    async def run(self, share: float) -> Never:
        """Keep at most this share of LINES_MAX lines until cancelled, and then close all."""
        library = getattr(_ssl, "__file__", "")
        if not (library and ssl.OPENSSL_VERSION.startswith("OpenSSL") and self._native.use_tls(os.fsencode(library))):
            log.info("this Python does not export OpenSSL: over TLS large files are read by Python, which is slower")
        self._lines_max = int(LINES_MAX * share)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                while True:
                    nursery.start_soon(self._open, await self._to_dial.receive())
        finally:
            self._lines_max = 0
            for address in [*self._lines]:
                self._recall(address)

    async def _open(self, address: str) -> None:
        try:
            async with self._dials:
                self._hand_over(address, await self._dial(address))
        except (ShoalError, UserError) as error:
            log.debug("no line to %s: %s", address, error)
            self._rest(address, REST_S)
        except Exception as error:
            errno_of("a line", address, error)  # logs it
            self._rest(address, UNFIT_REST_S)
        finally:
            self._dialling.remove(address)

    async def _watch(self) -> Never:
        while True:
            await self._came.wait()
            while self._lines:
                await trio.sleep(_LOOK_S)
                for address in [*self._lines]:
                    self._look_at(address)
            self._came = trio.Event()

    def _hand_over(self, address: str, link: Link) -> None:
        with closing(link):
            parts, key = bare(link), key_of(address)
            finished = b"" if parts is None or parts.tls is None else parts.tls.get_channel_binding("tls-unique")
            if (
                parts
                and finished is not None
                and self._native.add_line(key, parts.sock.fileno(), finished, GET_TIMEOUT_MS)
            ):
                self._lines[address] = _Line(parts.tls, trio.current_time())
                self._counters["native_lines_opened"] += 1
                self._came.set()
            else:
                log.info("%s: the native extension cannot use this connection: Python reads from there", link.name)
                self._rest(address, UNFIT_REST_S)

    def _look_at(self, address: str) -> None:
        """Close its line if that has failed, or is idle."""
        line, now_s = self._lines[address], trio.current_time()
        state, replies = self._native.line_status(key_of(address))
        if replies > line.replies:
            self._counters["native_gets"] += replies - line.replies
            line.replies, line.used_s = replies, now_s
        if state != LineState.OPEN:
            log.info("the line to %s has ended (%s): reading without it", address, LineState(state).name.lower())
            self._counters["native_lines_lost"] += 1
            self._rest(address, REST_S if state == LineState.CLOSED else SLOW_REST_S)
        if state != LineState.OPEN or now_s >= line.used_s + IDLE_S:
            self._recall(address)

    def _recall(self, address: str) -> None:
        self._native.recall_line(key_of(address))
        del self._lines[address]

    def _rest(self, address: str, rest_s: float) -> None:
        now_s = trio.current_time()
        self._rests_until_s = {other: until_s for other, until_s in self._rests_until_s.items() if until_s > now_s}
        self._rests_until_s[address] = now_s + rest_s
