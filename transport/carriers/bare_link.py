"""Takes a link apart, for native code that goes on with its connection: a stream, or the poller."""

import socket
from typing import NamedTuple

from shoalfs.transport.carriers.socket_link import SocketLink
from shoalfs.transport.carriers.tls_link import TlsLink
from shoalfs.transport.rdma.link import VerbsLink
from shoalfs.transport.rdma.negotiation import Accepted, Dialled
from shoalfs.transport.wire.link import Link


class Bare(NamedTuple):
    """The socket and TLS session of a link, for native code.

    ``sock`` does not block, and is closed with its link. ``session`` is None without TLS.

    Keep this object until the stream is closed: a queue pair ends with its ``channel``.
    """

    sock: socket.socket
    session: object  # transport/native/tls_session.h
    channel: object = None  # over RDMA: transport/native/channel.h


def bare(link: Link) -> Bare | None:
    """What a link is made of. None: only Python can move its bytes, or it holds some that it has received.
    Nothing may be left to send. Once a stream has adopted it, the link may only be closed. Raises Overloaded."""
    if isinstance(link, Dialled | Accepted) and isinstance(link._path, VerbsLink):
        channel = link._path.offer_channel()
        return None if channel is None else Bare(link._sock, None, channel)
    parts = socket_parts(link)
    return None if parts is None or parts.cipher else Bare(parts.sock, parts.session)


class SocketParts(NamedTuple):
    """A link's socket, its TLS session, and the bytes that are received and not decrypted yet."""

    sock: socket.socket
    session: object
    cipher: bytes


def socket_parts(link: Link) -> SocketParts | None:
    """Return the parts of a link, or None if its bytes do not go through a socket."""
    if isinstance(link, Dialled | Accepted):
        link = link._path
    below, session, cipher = link.parts() if isinstance(link, TlsLink) else (link, None, b"")
    return SocketParts(below._sock, session, cipher) if isinstance(below, SocketLink) else None


def tls_of(link: Link) -> TlsLink | None:
    """The TLS link that carries its bytes. None: there is none, or only one below verbs."""
    if isinstance(link, Dialled | Accepted):
        link = link._path
    return link if isinstance(link, TlsLink) else None


def tls_ends(link: Link) -> tuple[str, str] | None:
    """The local and the remote IP address of a link whose bytes go through TLS. None: it has none."""
    if tls_of(link) is None or (sock := socket_of(link)) is None or sock.family == socket.AF_UNIX:
        return None
    try:
        return sock.getsockname()[0], sock.getpeername()[0]
    except OSError:
        return None


def socket_of(link: Link) -> socket.socket | None:
    """Return a link's socket, also the one beside verbs; None if it has none."""
    if isinstance(link, Dialled | Accepted):
        return link._sock
    parts = socket_parts(link)
    return None if parts is None else parts.sock
