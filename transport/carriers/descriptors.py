"""Passes an open file to another process of this machine, beside a connection of any carrier.

The taker listens on an abstract unix socket with a random name, and sends its ticket over the connection. The giver
connects to that name, sends the descriptor (SCM_RIGHTS of unix(7)), and then answers over the connection. So neither
side ever waits here. On another machine, or in another network namespace, the name does not exist.

Every user can see such names, and take free ones. So the giver checks who listens, and the taker accepts only what
comes with the secret half of its ticket.
"""

import os
import secrets
import socket
from types import TracebackType
from typing import Final

from shoalfs.transport.carriers.unix import user_of_peer

TICKET_BYTES: Final = 32

_NAME_BYTES: Final = 16  # the rest of a ticket is the secret
_CALLERS_MAX: Final = 8


def _address(ticket: bytes) -> str:
    return f"\0shoalfs-descriptor-{ticket[:_NAME_BYTES].hex()}"


def _socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


class Taker:
    """Listens for one descriptor until the end of its ``with`` block. Raises OSError."""

    def __init__(self) -> None:
        self.ticket: Final = secrets.token_bytes(TICKET_BYTES)
        self._listener = _socket()
        try:
            self._listener.bind(_address(self.ticket))
            self._listener.listen(_CALLERS_MAX)
        except OSError:
            self._listener.close()
            raise

    def take(self) -> int | None:
        """The descriptor that was given, which the caller has to close; None if there is none."""
        for _ in range(_CALLERS_MAX):
            try:
                caller, _ = self._listener.accept()
            except BlockingIOError:
                return None
            with caller:
                caller.setblocking(False)
                if self._has_secret(caller):
                    return _received(caller)
        return None

    def _has_secret(self, caller: socket.socket) -> bool:
        """Whether the caller has sent the ticket's secret.

        Only peeks: closing a stranger's file could wait for a filesystem that the stranger controls.
        """
        try:
            return secrets.compare_digest(caller.recv(TICKET_BYTES, socket.MSG_PEEK), self.ticket[_NAME_BYTES:])
        except BlockingIOError, ConnectionError:
            return False

    def __enter__(self) -> Taker:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._listener.close()


def _received(caller: socket.socket) -> int | None:
    # socket.recv_fds ignores its flags, so a program that starts meanwhile would inherit the descriptor.
    _, parts, _, _ = caller.recvmsg(TICKET_BYTES, socket.CMSG_LEN(4), socket.MSG_CMSG_CLOEXEC)
    for level, kind, data in parts:
        if (level, kind, len(data)) == (socket.SOL_SOCKET, socket.SCM_RIGHTS, 4):
            return memoryview(data).cast("i")[0]
    return None  # this process may open no more files


def give(descriptor: int, ticket: bytes) -> bool:
    """Send a duplicate of ``descriptor`` to the taker with this ticket. False: there is none here, or it runs as a user
    other than root and this process's own, which could not open this process's files directly."""
    try:
        with _socket() as sock:
            sock.connect(_address(ticket))
            if user_of_peer(sock) not in (0, os.geteuid()):
                return False
            socket.send_fds(sock, [ticket[_NAME_BYTES:]], [descriptor])
    except OSError:
        return False
    return True
