"""The way to the profile of a mount that has no path: the one below a mounted data set is detached.

A connection is one profile, of the whole mount but without names of files. Each message gets a Profile as its answer.
"""

import logging
import socket
import struct
from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.errors import Overloaded
from shoalfs.fs.base.profile import LEASE_S, socket_name
from shoalfs.fs.fuse.profiler import Profiler

log: Final = logging.getLogger("shoal.fs.profile_socket")

_RETRY_S: Final = 5.0
_PAUSE_S: Final = 0.02  # the pause after each connection and answer: any user may ask, but not keep the mount busy


async def serve(profiler: Profiler, point: str) -> None:
    """Answer requests for the profile on a socket, until cancelled.

    The previous mount at this point may still have the name.
    """
    async with trio.open_nursery() as nursery:
        while True:
            try:
                with trio.socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                    await listener.bind(socket_name(point))
                    listener.listen(16)
                    while True:
                        nursery.start_soon(_answer, profiler, (await listener.accept())[0])
                        await trio.sleep(_PAUSE_S)
            except OSError as error:
                log.debug("cannot listen for `shoal profile`, trying again: %s", error)
                await trio.sleep(_RETRY_S)


async def _answer(profiler: Profiler, link: trio.socket.SocketType) -> None:
    """Send a report for each byte received. An error only ends the connection, which the command reports."""
    with link, suppress(OSError, Overloaded), trio.move_on_after(LEASE_S) as lease:
        _, uid, _ = struct.unpack("iII", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        with profiler.totals_for(uid) as report:
            while await link.recv(1):
                lease.relative_deadline = LEASE_S
                await link.send(await report())
                await trio.sleep(_PAUSE_S)
