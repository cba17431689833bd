"""The memory carrier, "memory:name": links between tasks of one process, for tests.

Each direction holds a bounded number of bytes, as a socket's buffer does, so that partial sends and waiting really
happen. Bytes are copied once, when they are sent.

Links take no time, unless they pass an :class:`Interface` that has a rate.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from math import inf
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PeerUnreachable, UserError
from shoalfs.base.limits import KIB, LISTEN_BACKLOG
from shoalfs.transport.wire.link import LinkInfo, stall_limit, unsent_part

_PIPE_BYTES_MAX: Final = 256 * KIB


class _Queue:
    """One direction of an interface: first in, first out."""

    def __init__(self, interface: Interface) -> None:
        self.interface = interface
        self.carried_bytes = 0
        self._free_at = -inf

    def add(self, size_bytes: int) -> float:
        """Returns when these bytes have passed."""
        if self.interface.bytes_per_s == inf:
            return -inf
        self._free_at = max(self._free_at, trio.current_time()) + size_bytes / self.interface.bytes_per_s
        return self._free_at


class Interface:
    """The network interface of a host, with ``bytes_per_s`` in each direction; a test may change that at any time.

    Its connections share it equally: each has up to ``queued_bytes`` in its queue, and a message waits behind those.
    """

    def __init__(self, bytes_per_s: float = inf, queued_bytes: int = 32 * KIB) -> None:
        self.bytes_per_s = bytes_per_s
        self.queued_bytes = queued_bytes
        self.sending, self.receiving = _Queue(self), _Queue(self)


class _Pipe:
    """One direction. Invariant: held_bytes is the size of all parts, at most _PIPE_BYTES_MAX."""

    def __init__(self, sender: Interface, receiver: Interface) -> None:
        self._queues = (sender.sending, receiver.receiving)
        self.parts: deque[memoryview] = deque()
        self.held_bytes = 0
        self.writer_closed = False
        self.reader_closed = False
        self._waiting = trio.lowlevel.ParkingLot()

    async def carry(self, size_bytes: int) -> int:
        """Wait until up to so many of the held bytes have passed both interfaces. Returns how many."""
        size_bytes = min(size_bytes, self.held_bytes)
        if slow := [queue.interface.queued_bytes for queue in self._queues if queue.interface.bytes_per_s < inf]:
            size_bytes = min(size_bytes, *slow)
            await trio.sleep_until(max([queue.add(size_bytes) for queue in self._queues]))
        for queue in self._queues:
            queue.carried_bytes += size_bytes
        return size_bytes

    async def wait_change(self) -> None:
        await self._waiting.park()

    def changed(self) -> None:
        self._waiting.unpark_all()


class MemoryLink:
    def __init__(self, name: str, incoming: _Pipe, outgoing: _Pipe) -> None:
        self._name = name
        self._incoming = incoming
        self._outgoing = outgoing
        self._unsent: list[Buffer] = []

    @property
    def name(self) -> str:
        return self._name

    @property
    def info(self) -> LinkInfo:
        return LinkInfo("memory")

    async def handshake(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_into(self, view: memoryview) -> int:
        pipe = self._incoming
        await trio.lowlevel.checkpoint()
        while not pipe.parts:
            if pipe.writer_closed:
                return 0
            await pipe.wait_change()
        view, count = view[: await pipe.carry(len(view))], 0
        while pipe.parts and count < len(view):
            part = pipe.parts.popleft()
            taken = min(len(part), len(view) - count)
            view[count : count + taken] = part[:taken]
            if taken < len(part):
                pipe.parts.appendleft(part[taken:])
            count += taken
        pipe.held_bytes -= count
        pipe.changed()
        return count

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        assert not self._unsent
        pipe = self._outgoing
        if pipe.reader_closed or pipe.writer_closed:
            raise PeerUnreachable(f"{self._name}: closed")
        sent = 0
        for buffer in buffers:
            part = memoryview(buffer).cast("B")[: _PIPE_BYTES_MAX - pipe.held_bytes]
            if not part:
                break
            pipe.parts.append(memoryview(bytes(part)))
            pipe.held_bytes += len(part)
            sent += len(part)
        pipe.changed()
        self._unsent = unsent_part(buffers, sent)
        return not self._unsent

    async def drain(self) -> None:
        while self._unsent:
            if self._outgoing.held_bytes == _PIPE_BYTES_MAX and not self._outgoing.reader_closed:
                with stall_limit(self):
                    await self._outgoing.wait_change()
            buffers, self._unsent = self._unsent, []
            self.send_now(buffers)

    def allow_pauses(self, allowed: bool) -> None:
        pass

    def close(self) -> None:
        self._outgoing.writer_closed = True
        self._incoming.reader_closed = True
        self._outgoing.changed()
        self._incoming.changed()


class MemoryListener:
    def __init__(self, fabric: MemoryFabric, name: str) -> None:
        self._fabric = fabric
        self._name = name
        self._dialled = 0
        self._send, self._receive = trio.open_memory_channel[MemoryLink](LISTEN_BACKLOG)

    @property
    def address(self) -> str:
        return f"memory:{self._name}"

    async def accept(self) -> MemoryLink:
        return await self._receive.receive()

    def close(self) -> None:
        del self._fabric.listeners[self._name]
        self._send.close()
        while True:
            try:
                waiting = self._receive.receive_nowait()
            except trio.WouldBlock, trio.EndOfChannel:
                break
            waiting.close()
        self._receive.close()

    def connect(self, dialler: Interface) -> MemoryLink:
        self._dialled += 1
        own = self._fabric.interfaces[self._name]
        there, here = _Pipe(dialler, own), _Pipe(own, dialler)
        try:
            self._send.send_nowait(MemoryLink(f"{self.address}#{self._dialled}", there, here))
        except trio.WouldBlock:
            raise PeerUnreachable(f"{self.address}: too many wait to be accepted") from None
        return MemoryLink(self.address, here, there)


class MemoryFabric:
    """The carrier, and the namespace of its listeners. The simulated processes of one test share it.

    ``interfaces`` has that of each place where a process listens. :class:`Host` gives one to a process that dials.
    """

    scheme: Final = "memory"

    def __init__(self) -> None:
        self.listeners: dict[str, MemoryListener] = {}
        self.interfaces: defaultdict[str, Interface] = defaultdict(Interface)

    async def dial(self, place: str, interface: Interface | None = None) -> MemoryLink:
        await trio.lowlevel.checkpoint()
        listener = self.listeners.get(place)
        if listener is None:
            raise PeerUnreachable(f"memory:{place}: nothing listens there")
        return listener.connect(interface or Interface())

    async def listen(self, place: str) -> MemoryListener:
        await trio.lowlevel.checkpoint()
        if place in self.listeners:
            raise UserError(f"cannot listen on memory:{place}: another listens there")
        listener = self.listeners[place] = MemoryListener(self, place)
        return listener


class Host:
    """The carrier of a process whose links all pass one interface."""

    scheme: Final = "memory"

    def __init__(self, fabric: MemoryFabric, interface: Interface) -> None:
        self._fabric = fabric
        self.interface = interface

    async def dial(self, place: str) -> MemoryLink:
        return await self._fabric.dial(place, self.interface)

    async def listen(self, place: str) -> MemoryListener:
        self._fabric.interfaces[place] = self.interface
        return await self._fabric.listen(place)
