"""The functions of the extension that encrypts and decrypts for a TlsLink (tls_records.c)."""

from functools import cache
from typing import Protocol, cast

from shoalfs.base.buffers import Buffer
from shoalfs.transport.native import loading


class Records(Protocol):
    def take(self, binding: bytes, is_server: bool, /) -> object | None:
        """The session with this channel binding, whose SSLObject must not read or write any more. None: this Python has
        an OpenSSL of its own."""

    def decrypt(self, session: object, cipher: Buffer, plain: memoryview, /) -> tuple[int, int, bool]:
        """Decrypt until ``plain`` is full or ``cipher`` is used up. Returns the bytes used, the bytes filled, and
        whether the peer has ended the session. Raises ConnectionError."""

    def encrypt(self, session: object, plain: Buffer, /) -> bytes:
        """Raises ConnectionError."""


@cache
def records() -> Records | None:
    """None if it cannot be loaded. It finds only those sessions that are created after the first call."""
    return cast("Records | None", loading.load("shoalfs.transport.carriers._tls_records", Records)[0])
