"""Takes a link apart, for code outside of Python that goes on with its connection."""

import socket
import ssl
from typing import NamedTuple

from shoalfs.transport.carriers.socket_link import SocketLink
from shoalfs.transport.carriers.tls import TlsLink
from shoalfs.transport.rdma.negotiation import Dialled
from shoalfs.transport.wire.link import Link


class Bare(NamedTuple):
    """``sock`` does not block, and is closed with its link."""

    sock: socket.socket
    tls: ssl.SSLObject | None


def bare(link: Link) -> Bare | None:
    """What a link that this side has dialled is made of. None: its bytes do not go through a socket. Nothing may be on
    its way in either direction, and from now on the link may only be closed."""
    if isinstance(link, Dialled):
        link = link._path
    tls = None
    if isinstance(link, TlsLink):
        tls, link = link._tls, link._below
    return Bare(link._sock, tls) if isinstance(link, SocketLink) else None
