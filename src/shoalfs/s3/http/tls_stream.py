"""TLS over a socket, in large portions.

trio's SSLStream decrypts one record of 16 KiB at a time, for each of which a buffer of the wanted size is made. For
bodies of many MiB that costs several times what hashing them does.
"""

import ssl
from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import KIB

_RECORD_BYTES: Final = 16 * KIB
_PORTION_BYTES: Final = 256 * KIB


class TlsStream(trio.abc.HalfCloseableStream):
    """The server's side of a connection, for one task."""

    def __init__(self, socket: trio.SocketStream, context: ssl.SSLContext) -> None:
        self._socket = socket
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=True)
        self._is_ended = False  # the client sends nothing more

    async def handshake(self) -> None:
        """Carry out the TLS handshake.

        Raises BrokenResourceError if the client speaks no TLS, or refuses the certificate.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                if not await self._fill(_RECORD_BYTES):
                    raise trio.BrokenResourceError("closed during the handshake") from None
            except ssl.SSLError as error:
                await self._flush()  # the alert gives the client the reason
                raise trio.BrokenResourceError(str(error)) from error
            else:
                return await self._flush()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        limit_bytes = max_bytes or _PORTION_BYTES
        while not (received := self._decrypt(limit_bytes)) and not self._is_ended:
            if self._out.pending:
                await self._flush()
            self._is_ended = not await self._fill(limit_bytes)
        return received

    def _decrypt(self, limit_bytes: int) -> bytes:
        """What has come; empty if that is nothing."""
        pieces, size_bytes = [], 0
        try:
            while size_bytes < limit_bytes:
                piece = self._tls.read(min(_RECORD_BYTES, limit_bytes - size_bytes))
                if not piece:  # the client has sent close_notify
                    self._is_ended = True
                    break
                pieces.append(piece)
                size_bytes += len(piece)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError, ssl.SSLEOFError:
            self._is_ended = True
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(str(error)) from error
        return b"".join(pieces)

    async def _fill(self, limit_bytes: int) -> bool:
        """Receive what is to be decrypted. False at the end of the connection."""
        received = await self._socket.receive_some(limit_bytes)
        self._in.write(received)
        return bool(received)

    async def send_all(self, data: Buffer) -> None:
        view = memoryview(data)
        for at in range(0, len(view), _PORTION_BYTES):
            try:
                self._tls.write(view[at : at + _PORTION_BYTES])
            except ssl.SSLError as error:  # after the client has closed
                raise trio.BrokenResourceError(str(error)) from error
            await self._flush()

    async def _flush(self) -> None:
        await self._socket.send_all(self._out.read())

    async def wait_send_all_might_not_block(self) -> None:
        await self._socket.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        with suppress(ssl.SSLError):  # it wants to read the client's answer, which is not waited for
            self._tls.unwrap()
        await self._flush()
        await self._socket.send_eof()

    async def aclose(self) -> None:
        await self._socket.aclose()
