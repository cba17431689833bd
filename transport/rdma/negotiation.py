"""Decides whether a TCP connection continues over verbs.

A dialler that wants verbs and has a device makes an offer, and the acceptor answers. A probe shows whether the path
works. The dialler's verdict ends the set-up. With ``auto`` any failure on the way leaves the connection on TCP. With
``rdma`` it is an error of the dial.

The TCP connection (with its certificates) stays open below the verbs. The peer that was authenticated on it is the one
that has the keys, and its end is the first sign that the peer died.
"""

import ipaddress
import logging
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from enum import Enum
from typing import Final, Protocol

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PeerUnreachable, ProtocolViolation
from shoalfs.base.method import Message
from shoalfs.transport.rdma.fallback import Rests
from shoalfs.transport.rdma.link import QueuePair, VerbsLink
from shoalfs.transport.rdma.memory import blocks_of_machine
from shoalfs.transport.rdma.messages import (
    MAGIC,
    PREFIX_BYTES,
    Answer,
    Endpoint,
    Offer,
    Verdict,
    decode_setup,
    encode_setup,
    setup_length,
)
from shoalfs.transport.rdma.port_table import ANY_FABRIC, Fabric, NoVerbs
from shoalfs.transport.wire.link import Link, LinkInfo

RDMA_PROBE_MS: Final = 2_000  # a verbs path on which the probe does not arrive in this time is not used

log = logging.getLogger("shoal.transport.rdma")
_NO_DATA: Final = b""


class Transport(Enum):
    """The transport that a process wants between machines."""

    AUTO = "auto"  # verbs where both sides have them and the path works, else TCP
    RDMA = "rdma"  # dial with verbs or not at all
    TCP = "tcp"


class Pair(QueuePair, Protocol):
    """A queue pair that is not connected yet. `transport/rdma/queue_pair.py` has the real one."""

    @property
    def endpoint(self) -> Endpoint: ...

    @property
    def offer(self) -> Offer:
        """The offer that a dialler sends."""
        ...

    def connect(self, peer: Endpoint, offer: Offer | None = None) -> None:
        """Connect to the peer's queue pair. An acceptor passes the dialler's ``offer``. Raises NoVerbs."""
        ...


class Devices(Protocol):
    """The RDMA devices of a machine."""

    def pair(self, local_ip: str, name: str, *, pulls: bool, fabric: Fabric) -> Pair:
        """A queue pair on the port that ``local_ip`` belongs to. Raises NoVerbs."""
        ...


class Choice:
    """Whether this process uses verbs, and which devices. If verbs are wanted and ``devices`` is None, pyverbs is
    loaded here, so that no dial waits for it."""

    def __init__(
        self,
        transport: Transport,
        devices: Devices | None = None,
        clock: Callable[[], float] = trio.current_time,
        *,
        fabric: Fabric = ANY_FABRIC,
    ) -> None:
        self.transport = transport
        self.clock = clock
        self.fabric = fabric
        self.rests = Rests()
        self._verbs = None if transport is Transport.TCP else devices
        self._unavailable = f'transport is "{transport.value}"'
        if transport is not Transport.TCP and devices is None:
            try:
                from shoalfs.transport.rdma import queue_pair

                self._verbs = queue_pair.process_verbs()
            except ImportError as error:
                self._unavailable = f"pyverbs cannot be loaded: {error}"
            except NoVerbs as error:
                self._unavailable = str(error)
            except OSError as error:
                self._unavailable = f"no memory for RDMA: {error.strerror}"
        if transport is Transport.RDMA and self._verbs is not None:
            log.info(
                'transport is "rdma": this process has memory for about %d connections between machines, and more '
                'are refused; with "auto" they go over TCP',
                blocks_of_machine(),
            )

    @property
    def unavailable(self) -> str:
        """Why this process cannot use verbs at all; empty if it can."""
        return self._unavailable if self._verbs is None else ""

    def pair(self, sock: socket.socket, name: str, *, pulls: bool) -> Pair:
        """A queue pair beside this socket. Raises PeerUnreachable, with the reason, if there can be none."""
        if self._verbs is None:
            raise PeerUnreachable(self._unavailable)
        local_ip = sock.getsockname()[0]
        if not pulls and self.transport is Transport.AUTO and _is_loopback(local_ip):
            raise PeerUnreachable("a loopback address")
        try:
            return self._verbs.pair(local_ip, name, pulls=pulls, fabric=self.fabric)
        except NoVerbs as error:
            raise PeerUnreachable(str(error)) from error


class _Switch:
    """A link that decides during its set-up whether it continues over TCP or over verbs."""

    def __init__(self, below: Link, sock: socket.socket, choice: Choice) -> None:
        self._below = below  # the TCP link, which proves who the peer is
        self._path: Link = below
        self._sock = sock
        self._choice = choice
        self.reason = ""  # why it is not verbs

    @property
    def name(self) -> str:
        return self._path.name

    @property
    def info(self) -> LinkInfo:
        if isinstance(self._path, VerbsLink):
            verbs = self._path.info  # all that is proved of the peer is in the link below
            return replace(
                self._below.info,
                carrier=verbs.carrier,
                device=verbs.device,
                reason=verbs.reason,
                counters=verbs.counters,
            )
        return replace(self._path.info, reason=self.reason)

    async def receive_into(self, view: memoryview) -> int:
        return await self._path.receive_into(view)

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        return self._path.send_now(buffers)

    async def drain(self) -> None:
        await self._path.drain()

    def allow_pauses(self, allowed: bool) -> None:
        self._path.allow_pauses(allowed)

    def close(self) -> None:
        self._path.close()

    # --- the messages of the set-up ---
    async def _say(self, message: Message) -> None:
        if not self._below.send_now([encode_setup(message)]):
            await self._below.drain()

    async def _hear[T: Message](self, kind: type[T], have: bytes = _NO_DATA) -> T:
        """Receive a set-up message; ``have`` is read already. Raises PeerUnreachable at the end of the stream,
        ProtocolViolation for anything else."""
        have += await self._read(PREFIX_BYTES - len(have))
        whole = PREFIX_BYTES + setup_length(have[:PREFIX_BYTES]) if len(have) >= PREFIX_BYTES else PREFIX_BYTES + 1
        have += await self._read(whole - len(have))
        if len(have) < whole:
            raise PeerUnreachable(f"{self.name}: closed while verbs were set up")
        if len(have) > whole:
            raise ProtocolViolation("more than was due while verbs were set up")
        return decode_setup(kind, have[PREFIX_BYTES:])

    async def _read(self, size_bytes: int) -> bytes:
        """Read ``size_bytes`` bytes, or fewer at the end of the stream."""
        data = _NO_DATA
        while len(data) < size_bytes and (more := await self._read_some(size_bytes - len(data))):
            data += more
        return data

    async def _read_some(self, size_bytes_max: int) -> bytes:
        view = memoryview(bytearray(size_bytes_max))
        return bytes(view[: await self._path.receive_into(view)])

    def _use(self, link: VerbsLink) -> None:
        self._path = link
        log.info("%s: over verbs", link.name)


class Dialled(_Switch):
    def __init__(self, below: Link, sock: socket.socket, choice: Choice) -> None:
        super().__init__(below, sock, choice)
        self._place = below.name

    @property
    def has_lost_verbs(self) -> bool:
        """Whether it is on TCP, although an earlier connection to its place had verbs."""
        return self._path is self._below and self._place in self._choice.rests.had_verbs

    async def handshake(self) -> None:
        await self._path.handshake()
        if self._choice.transport is Transport.AUTO:
            resting = self._choice.rests.reason(self._place, self._choice.clock())
            if resting:
                self._stay(resting)
                return
        try:
            pair = self._choice.pair(self._sock, self.name, pulls=False)
        except PeerUnreachable as error:
            self._stay(str(error))
            return
        try:
            reason = await self._connect(pair)
        finally:
            if self._path is self._below:
                pair.close()
        if reason:
            self._stay(reason)

    async def receive_into(self, view: memoryview) -> int:
        with self._watched():
            return await super().receive_into(view)

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        with self._watched():
            return super().send_now(buffers)

    async def drain(self) -> None:
        with self._watched():
            await super().drain()

    @contextmanager
    def _watched(self) -> Iterator[None]:
        """Use TCP for this place for a while, if verbs break in the block while the peer is alive."""
        try:
            yield
        except PeerUnreachable as error:
            if isinstance(self._path, VerbsLink) and not _has_hung_up(self._sock):
                self._choice.rests.begin(self._place, f"verbs broke: {error}", self._choice.clock())
            raise

    async def _connect(self, pair: Pair) -> str:
        """Set up verbs. Returns why not; empty if they work."""
        await self._say(pair.offer)
        answer = await self._hear(Answer)
        if answer.endpoint is None:
            return f"the peer declined: {answer.reason}"
        reason = ""
        try:
            pair.connect(answer.endpoint)
            link = VerbsLink(pair, self._below, self._sock.fileno())
            with trio.fail_after(RDMA_PROBE_MS / 1000):
                await link.handshake()
            self._use(link)
            self._choice.rests.note_verbs(self._place)
        except (NoVerbs, PeerUnreachable) as error:
            reason = str(error)
        except trio.TooSlowError:
            reason = f"the verbs path carried nothing within {RDMA_PROBE_MS} ms"
            self._choice.rests.begin(self._place, reason, self._choice.clock())
        await self._say(Verdict(not reason, reason))
        return reason

    def _stay(self, reason: str) -> None:
        if self._choice.transport is Transport.RDMA:
            raise PeerUnreachable(f'{self.name}: transport is "rdma", but: {reason}')
        self.reason = reason
        log.info("%s: over TCP: %s", self.name, reason)


class Accepted(_Switch):
    """The accepting side. The dialler's first bytes show whether it offers verbs, so the first receive decides."""

    def __init__(self, below: Link, sock: socket.socket, choice: Choice) -> None:
        super().__init__(below, sock, choice)
        self._settled = False
        self._first = _NO_DATA  # bytes of the stream, read while checking for an offer

    async def handshake(self) -> None:
        await self._path.handshake()

    async def receive_into(self, view: memoryview) -> int:
        while not self._settled:
            count = await super().receive_into(view[len(self._first) :])
            self._first += bytes(view[len(self._first) :][:count])  # kept here if a later receive is cancelled
            view[: len(self._first)] = self._first
            if count and len(self._first) < min(len(MAGIC), len(view)) and MAGIC.startswith(self._first):
                continue
            self._settled = True
            first, self._first = self._first, _NO_DATA
            if not first.startswith(MAGIC):
                self.reason = self._choice.unavailable or "the dialler did not ask for verbs"
                return len(first)
            await self._answer(first)
        return await super().receive_into(view)

    async def _answer(self, first: bytes) -> None:
        offer = await self._hear(Offer, first)
        try:
            pair = self._prepare(offer)
        except PeerUnreachable as error:
            self.reason = str(error)
            await self._say(Answer(None, self.reason))
            return
        try:
            await self._say(Answer(pair.endpoint))
            verdict = await self._hear(Verdict)
            self.reason = verdict.reason
            if verdict.verbs:
                self._use(VerbsLink(pair, self._below, self._sock.fileno()))
        except NoVerbs as error:
            raise PeerUnreachable(f"{self.name}: {error}") from error
        finally:
            if self._path is self._below:
                pair.close()

    def _prepare(self, offer: Offer) -> Pair:
        if not offer.fits:
            raise PeerUnreachable("another version of the verbs carrier")
        pair = self._choice.pair(self._sock, self.name, pulls=True)
        try:
            pair.connect(offer.endpoint, offer)
        except NoVerbs as error:
            pair.close()
            raise PeerUnreachable(str(error)) from error
        return pair


def _is_loopback(ip: str) -> bool:
    return ipaddress.ip_address(ip.partition("%")[0]).is_loopback


def _has_hung_up(sock: socket.socket) -> bool:
    """Whether the peer has closed this connection or died, which may be known before any task was woken for it."""
    try:
        return sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == _NO_DATA
    except BlockingIOError:
        return False
    except OSError:
        return True
