"""A byte stream over one queue pair: the link that both sides use once they have agreed on verbs.

Knows no verbs: :class:`QueuePair` is the interface, and `transport/rdma/queue_pair.py` implements it.

Small data travels in messages, bulk data through slots of registered memory. The acceptor, which is the server, moves
the bulk both ways: it READs what the dialler announced, and WRITEs into the dialler's slots before it announces that.
Only this peer can access the dialler's memory, and no peer the acceptor's. Each side copies the bytes once: from the
caller's buffers into a slot, or from a slot into the receiver's buffer.

A slot is used again only after the peer has returned it, or after the queue pair is destroyed.
"""

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from enum import Enum
from typing import Final, NamedTuple, Protocol

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PeerUnreachable, ShoalError
from shoalfs.transport.rdma.flow_control import Flow, next_portion
from shoalfs.transport.rdma.messages import HEADER_BYTES, decode_header, encode_header
from shoalfs.transport.rdma.native_channel import Offered
from shoalfs.transport.wire.link import LinkInfo, stall_limit

RDMA_LINGER_MS: Final = 2_000  # a closed connection waits at most this long until the peer has received everything

log = logging.getLogger("shoal.transport.rdma")
_SIZES_SEEN_MAX: Final = 64  # buffers that are considered for the next message


class What(Enum):
    RECEIVED = "received"  # a message is in receive buffer `number`
    READ = "read"  # bulk slot `number` has been read from the peer


class Event(NamedTuple):
    what: What
    number: int
    size_bytes: int


class QueuePair(Protocol):
    """What a link needs of the device. After an operation has failed, every method raises PeerUnreachable."""

    @property
    def name(self) -> str: ...

    @property
    def device(self) -> str:
        """The name of the device."""
        ...

    @property
    def pulls(self) -> bool:
        """Whether this side moves the bulk data. The acceptor does."""
        ...

    @property
    def may_post(self) -> bool:
        """Whether another message with its WRITE can be posted. Sends that complete make space."""
        ...

    @property
    def sends_done(self) -> bool:
        """Whether everything posted has arrived. Certain only after a message that was posted with ``last``."""
        ...

    @property
    def peer_gone(self) -> bool:
        """Whether the TCP connection beside it has ended, because the peer closed it or died."""
        ...

    def message(self) -> memoryview:
        """The memory for the next message to post."""
        ...

    def bulk_out(self, slot: int) -> memoryview:
        """The memory of a slot to send."""
        ...

    def bulk_in(self, slot: int) -> memoryview:
        """The memory of a received slot."""
        ...

    def received(self, number: int) -> memoryview:
        """The memory of a receive buffer."""
        ...

    def post_message(self, size_bytes: int, slot: int | None, bulk_bytes: int, *, last: bool = False) -> None:
        """Send :meth:`message`. If this side moves the bulk data, write the slot to the peer first."""
        ...

    def post_read(self, slot: int, size_bytes: int) -> None:
        """Begin to fetch the peer's slot."""
        ...

    def post_receive(self, number: int) -> None:
        """Make the receive buffer available for another message."""
        ...

    def poll(self) -> Sequence[Event]:
        """What has completed, without waiting."""
        ...

    async def wait(self) -> None:
        """Wait until :meth:`poll` may have something, or the peer is gone. One task at a time."""
        ...

    def offer_channel(self, flow: tuple[int, int]) -> Offered | None:
        """What a native stream needs to go on from here; None if none can. Raises Overloaded."""
        ...

    def close(self) -> None:
        """Destroy the queue pair. Another one can use its memory afterwards."""
        ...


@dataclass(slots=True)
class _Traffic:
    """What went through the device: messages, and the bytes that were moved through bulk slots."""

    messages_sent: int = 0
    messages_received: int = 0
    bulk_sent_bytes: int = 0
    bulk_received_bytes: int = 0


@dataclass(slots=True)
class _Arrival:
    """A message whose bytes are not all taken. Its inline bytes come first, then its bulk data."""

    number: int  # of the receive buffer
    inline: memoryview
    slot: int | None
    bulk_bytes: int
    bulk: memoryview | None = None  # set when it has arrived
    asked: bool = False  # a READ for it is posted


class VerbsLink:
    def __init__(self, pair: QueuePair) -> None:
        self._pair = pair
        self._flow = Flow()
        self._traffic = _Traffic()
        self._offered: Offered | None = None
        self._native_traffic: Sequence[int] = (0, 0, 0, 0)
        self._arrivals: deque[_Arrival] = deque()
        self._reading: dict[int, _Arrival] = {}  # by slot: those whose READs are under way
        self._ended = False  # the peer has sent its last message
        self._unsent: deque[memoryview] = deque()
        self._watched = False  # a task waits for the device; the others wait for that task
        self._changed = trio.lowlevel.ParkingLot()

    @property
    def name(self) -> str:
        return self._pair.name

    @property
    def info(self) -> LinkInfo:
        both = zip(asdict(self._traffic).items(), self._native_traffic, strict=True)
        return LinkInfo("verbs", self._pair.device, counters={name: own + native for (name, own), native in both})

    @property
    def peer_gone(self) -> bool:
        return self._pair.peer_gone

    async def handshake(self) -> None:
        await trio.lowlevel.checkpoint()

    async def probe(self) -> None:
        """Send a message without bytes, and wait until it has arrived. Raises PeerUnreachable if the path does not
        work."""
        encode_header(self._flow.header(), self._pair.message())
        self._pair.post_message(HEADER_BYTES, None, 0, last=True)
        while not self._pair.sends_done:
            await self._wait()
            self._progress()
            if self._pair.peer_gone:
                raise PeerUnreachable(f"{self.name}: the peer is gone")

    # --- receiving ---------------------------------------------------------------------------------------------------
    async def receive_into(self, view: memoryview) -> int:
        await trio.lowlevel.checkpoint()
        while True:
            self._progress()
            count = self._take(view)
            if count:
                return count
            if self._ended and not self._arrivals:
                return 0
            if self._pair.peer_gone and not self._progress():
                if self._arrivals:  # with bulk data that will never come
                    raise PeerUnreachable(f"{self.name}: the peer is gone")
                return 0
            await self._wait()

    def _take(self, view: memoryview) -> int:
        """Copy received bytes into ``view``, fetch the bulk data that comes next, and return credits and slots."""
        count = 0
        began = False  # the bulk data of a frame has begun: the rest of it may be fetched ahead
        while self._arrivals:
            first = self._arrivals[0]
            count += self._take_inline(first, view[count:])
            if first.inline:
                break
            if first.slot is not None and first.bulk is None:
                # Fetched only after the receiver has taken all bytes before it, and so has judged the head of the
                # frame.
                began = began or count == 0
                break
            if first.bulk is not None:
                began = True
                taken = min(len(first.bulk), len(view) - count)
                view[count : count + taken] = first.bulk[:taken]
                count += taken
                first.bulk = first.bulk[taken:]
                if first.bulk:
                    break
                self._flow.emptied()
            self._arrivals.popleft()
        if began:
            self._ask_for_bulk()
        self._give_back()
        return count

    def _take_inline(self, arrival: _Arrival, view: memoryview) -> int:
        if arrival.number < 0:
            return 0
        taken = min(len(arrival.inline), len(view))
        view[:taken] = arrival.inline[:taken]
        arrival.inline = arrival.inline[taken:]
        if not arrival.inline:
            self._post_again(arrival.number)
            arrival.number = -1
        return taken

    def _ask_for_bulk(self) -> None:
        """READ the bulk data of the first arrival, and of those after it up to the next with inline bytes."""
        for arrival in self._arrivals:
            if arrival.inline or arrival.slot is None:
                break
            if arrival.bulk is None and not arrival.asked:
                arrival.asked = True
                self._reading[arrival.slot] = arrival
                self._pair.post_read(arrival.slot, arrival.bulk_bytes)

    def _post_again(self, number: int) -> None:
        self._pair.post_receive(number)
        self._flow.posted_again()

    def _give_back(self) -> None:
        """Return credits and slots to the peer, if it may be waiting for them."""
        if self._flow.must_give_back and self._flow.may_give_back and self._pair.may_post and not self._ended:
            encode_header(self._flow.header(), self._pair.message())
            self._pair.post_message(HEADER_BYTES, None, 0)

    # --- sending -----------------------------------------------------------------------------------------------------
    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        assert not self._unsent
        self._unsent.extend(memoryview(buffer).cast("B") for buffer in buffers)
        self._progress()
        return self._send()

    async def drain(self) -> None:
        while not self._send():
            with stall_limit(self):
                await self._wait()
            self._progress()

    def allow_pauses(self, allowed: bool) -> None:
        """Nothing is posted without credit, so the device never waits for a peer that does not read."""

    def _send(self) -> bool:
        """Post messages while there is credit. True: nothing is left to send."""
        if self._unsent and self._pair.peer_gone:
            raise PeerUnreachable(f"{self.name}: the peer is gone")
        while self._unsent and self._flow.may_send and self._pair.may_post:
            inline, bulk = next_portion([len(buffer) for buffer in self._first_buffers()])
            if bulk and not self._flow.slot_free:
                return False
            message = self._pair.message()
            slot = self._flow.take_slot() if bulk else None
            encode_header(self._flow.header(inline, bulk), message)
            self._fill(message[HEADER_BYTES : HEADER_BYTES + inline])
            if slot is not None:
                self._fill(self._pair.bulk_out(slot)[:bulk])
            self._pair.post_message(HEADER_BYTES + inline, slot, bulk)
            self._traffic.messages_sent += 1
            self._traffic.bulk_sent_bytes += bulk
        return not self._unsent

    def _first_buffers(self) -> Iterator[memoryview]:
        for index, buffer in enumerate(self._unsent):
            if index == _SIZES_SEEN_MAX:
                break
            yield buffer

    def _fill(self, room: memoryview) -> None:
        """Fill ``room`` with the first unsent bytes."""
        done = 0
        while done < len(room):
            buffer = self._unsent.popleft()
            taken = min(len(buffer), len(room) - done)
            room[done : done + taken] = buffer[:taken]
            done += taken
            if taken < len(buffer):
                self._unsent.appendleft(buffer[taken:])

    # --- the device --------------------------------------------------------------------------------------------------
    def _progress(self) -> bool:
        """Process what has completed. Returns True if there was something. Raises PeerUnreachable,
        ProtocolViolation."""
        events = self._pair.poll()
        for event in events:
            if event.what is What.RECEIVED:
                self._arrived(event.number, event.size_bytes)
            else:
                arrival = self._reading.pop(event.number)
                arrival.bulk = self._pair.bulk_in(event.number)[: arrival.bulk_bytes]
        return bool(events)

    def _arrived(self, number: int, size_bytes: int) -> None:
        message = self._pair.received(number)[:size_bytes]
        header = decode_header(message)
        self._traffic.messages_received += 1
        self._traffic.bulk_received_bytes += header.bulk_bytes
        slot = self._flow.received(header)
        self._ended = self._ended or header.end
        inline = message[HEADER_BYTES:]
        if not inline and slot is None:
            self._post_again(number)
            return
        arrival = _Arrival(number, inline, slot, header.bulk_bytes)
        if not inline:
            self._post_again(number)
            arrival.number = -1
        if slot is not None and not self._pair.pulls:
            arrival.bulk = self._pair.bulk_in(slot)[: header.bulk_bytes]  # written before it was announced
        self._arrivals.append(arrival)

    async def _wait(self) -> None:
        """Wait until something may have changed. One task waits for the device, the others for that task."""
        if self._watched:
            await self._changed.park()
            return
        self._watched = True
        try:
            await self._pair.wait()
        finally:
            self._watched = False
            self._changed.unpark_all()

    # --- the end -----------------------------------------------------------------------------------------------------
    def offer_channel(self) -> object | None:
        """A channel that a native stream may adopt, before this link is used again. Raises Overloaded."""
        has_used_slots = self._traffic.bulk_sent_bytes or self._traffic.bulk_received_bytes
        if not (self._arrivals or self._unsent or self._ended or has_used_slots):
            self._offered = self._pair.offer_channel(self._flow.credits)
        return None if self._offered is None else self._offered.channel

    def close(self) -> None:
        """Close the link. What was handed over is still delivered: the queue pair stays for RDMA_LINGER_MS at most."""
        offered, self._offered = self._offered, None
        if offered is not None and offered.is_adopted:
            self._native_traffic = offered.traffic
            offered.leave()
            return
        self._unsent.clear()
        try:
            self._progress()
            # Without credit the peer learns it from the end of the TCP connection.
            if self._flow.may_give_back and self._pair.may_post and not self._pair.peer_gone:
                encode_header(self._flow.header(end=True), self._pair.message())
                self._pair.post_message(HEADER_BYTES, None, 0, last=True)
        except ShoalError as error:
            log.debug("%s: closing: %s", self.name, error)
            self._pair.close()
            return
        trio.lowlevel.spawn_system_task(self._linger)

    async def _linger(self) -> None:
        try:
            with trio.move_on_after(RDMA_LINGER_MS / 1000):
                while not self._pair.peer_gone and not (self._pair.sends_done and self._flow.all_fetched):
                    await self._pair.wait()
                    self._drop_arrivals()
        except ShoalError as error:
            log.debug("%s: closing: %s", self.name, error)
        finally:
            self._pair.close()

    def _drop_arrivals(self) -> None:
        """Discard what arrives after the close. Its headers still count, because they may return slots."""
        self._progress()
        for arrival in self._arrivals:
            if arrival.number >= 0:
                self._post_again(arrival.number)
        self._arrivals.clear()
