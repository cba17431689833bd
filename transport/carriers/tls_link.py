"""TLS 1.3 with certificates on both sides, over any link.

A peer is accepted if the cluster's authority has signed its certificate. The dialler also checks that the listener's
certificate has the name or IP address that it dialled. A session (tls_session.py) does no I/O, so the link below moves
the bytes of the handshake and the hello. Native code then goes on with the session (bare_link.py).
"""

from collections.abc import Sequence
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import NotAllowed, PeerUnreachable, ProtocolViolation, ShoalError
from shoalfs.base.limits import KIB
from shoalfs.transport.carriers.tls_session import WRONG_NAME, Context, PeerCertificate
from shoalfs.transport.wire.link import Link, LinkInfo

_RECEIVED_BYTES: Final = 16 * KIB  # the most that one read takes from the link below


class WrongName(NotAllowed):
    """The server's certificate is for another address."""


class TlsLink:
    """TLS over another link. A dialler expects ``server_name`` in the peer's certificate; None: the accepting side."""

    def __init__(self, below: Link, context: Context, server_name: str | None) -> None:
        self._below = below
        self._session = context.session(server_name)
        self._is_server = server_name is None
        self._peer: PeerCertificate | None = None
        # In place of the first bytes a dialler may get the alert that refuses its certificate.
        self._has_received = False
        self._has_ended = False
        self.is_cleartext = False
        self._unused = memoryview(b"")  # received, and not decrypted yet
        self._cipher = memoryview(bytearray(_RECEIVED_BYTES))

    @property
    def name(self) -> str:
        return f"{self._below.name} {self._carrier}"

    @property
    def info(self) -> LinkInfo:
        return LinkInfo(self._carrier)

    @property
    def _carrier(self) -> str:
        return "cleartext" if self.is_cleartext else "tls"

    def leave_tls(self) -> None:
        """Go on over the link below. Both ends do so after the same byte. Raises ProtocolViolation."""
        if self._unused:
            raise ProtocolViolation("bytes behind the hello that ends TLS")
        self.is_cleartext = True

    async def handshake(self) -> None:
        await self._below.handshake()
        while True:
            step = self._session.handshake(self._unused)
            self._unused = self._unused[step.used_bytes :]
            if step.output and not self._below.send_now([step.output]):
                await self._below.drain()
            if step.failure is not None:
                raise self._refused(step.failure, step.verify_code)
            if step.is_done:
                break
            assert not self._unused
            self._unused = self._cipher[: await self._below.receive_into(self._cipher)]
            if not self._unused:
                raise PeerUnreachable(f"{self.name}: closed during the handshake")
        try:
            self._peer = self._session.peer()
        except ValueError as error:
            raise NotAllowed(f"{self.name}: its certificate cannot be read: {error}: issue a new one") from error

    async def receive_into(self, view: memoryview) -> int:
        if self.is_cleartext:
            return await self._below.receive_into(view)
        while not self._has_ended:
            try:
                used, count, self._has_ended = self._session.decrypt(self._unused, view)
            except ConnectionError as error:
                if not self._has_received:
                    raise self._refused(str(error)) from error
                raise PeerUnreachable(f"{self.name}: {error}") from error
            self._unused = self._unused[used:]
            if count or self._has_ended:
                self._has_received = True
                return count
            self._unused = self._cipher[: await self._below.receive_into(self._cipher)]
            self._has_ended = not self._unused
        return 0

    def parts(self) -> tuple[Link, object, bytes]:
        """The link below, the native session, and what is received and not decrypted yet."""
        return self._below, None if self.is_cleartext else self._session.native, bytes(self._unused)

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        if self.is_cleartext:
            return self._below.send_now(buffers)
        return self._below.send_now([self._encrypted(memoryview(one).cast("B")) for one in buffers if len(one)])

    async def drain(self) -> None:
        await self._below.drain()

    def allow_pauses(self, allowed: bool) -> None:
        self._below.allow_pauses(allowed)

    def close(self) -> None:
        self._below.close()
        self._cipher = self._unused = memoryview(b"")  # a connection that native code serves keeps its closed link

    def _encrypted(self, plain: memoryview) -> bytes:
        try:
            return self._session.encrypt(plain)
        except ConnectionError as error:  # after the peer has closed
            raise PeerUnreachable(f"{self.name}: {error}") from error

    def _refused(self, detail: str, verify_code: int = 0) -> ShoalError:
        if verify_code in WRONG_NAME:
            return WrongName(f"{self.name}: {detail}: use a name or address that its certificate has")
        return NotAllowed(f"{self.name}: {detail}: both sides need certificates that the other's tls.ca has signed")
