"""The tcp carrier: "tcp:host:port" or "tcp:[::1]:7400"; port 0 is any free port.

With ``transport`` "auto" or "rdma" a connection can switch to verbs (transport/rdma/negotiation.py).

Without certificates both sides use loopback addresses only, because connections over a network must be authenticated.
On loopback the kernel says whose process the peer is (local_peer.py), and both sides refuse foreign users. The dialler
checks, too, because any user can be the first to bind a port.
"""

import errno
import ipaddress
import os
import resource
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from shoalfs.base import certificate
from shoalfs.base.errors import PeerUnreachable, UserError
from shoalfs.base.limits import LISTEN_BACKLOG
from shoalfs.transport.carriers import socket_link
from shoalfs.transport.carriers.local_peer import Stranger, as_peer, user_of_peer
from shoalfs.transport.carriers.local_ports import Path, device_to_bind, local_ports
from shoalfs.transport.carriers.socket_link import TCP_USER_TIMEOUT_MS, SocketLink, connect
from shoalfs.transport.carriers.tls import Contexts, TlsContexts, TlsPaths
from shoalfs.transport.carriers.tls_link import TlsLink
from shoalfs.transport.carriers.tls_session import terms_of
from shoalfs.transport.rdma.negotiation import Accepted, Choice, Dialled, Transport
from shoalfs.transport.wire.link import Link, LinkInfo

TCP_KEEPALIVE_IDLE_S: Final = 10
TCP_KEEPALIVE_INTERVAL_S: Final = 5
TCP_KEEPALIVE_PROBES: Final = 3  # an idle connection to a dead host is closed after 10 + 3 * 5 s

_IP_FREEBIND: Final = 15  # ip(7)
_IP_BIND_ADDRESS_NO_PORT: Final = 24

_Endpoint = tuple[socket.AddressFamily, tuple[str, int] | tuple[str, int, int, int]]


class TcpCarrier:
    scheme: Final = "tcp"

    def __init__(self, tls: TlsPaths | Contexts | None, choice: Choice | None = None) -> None:
        self._tls = TlsContexts(tls) if isinstance(tls, TlsPaths) else tls
        self.has_tls = tls is not None
        self._choice = choice or Choice(Transport.TCP)
        self._served_by: dict[str, int] = {}  # the user whose process answered first, by loopback address

    async def dial(self, place: str, path: Path | None = None) -> Link:
        """Connect to a server.

        With a ``path``, the host in ``place`` is only what the server's certificate must have.
        """
        host, port = host_and_port(place)
        device = "" if path is None else device_to_bind(path.local, local_ports())
        if path is not None:
            place = address_of(path.host, port).removeprefix("tcp:") + (f" from {path.local}" if device else "")
        failure: OSError | None = None
        for family, address in await _resolve(host if path is None else path.ip, port):
            self._check_loopback(place, address[0])
            try:
                sock = socket.socket(family, socket.SOCK_STREAM)
            except OSError as error:  # such as an IPv6 address on a machine without IPv6
                failure = error
                continue
            _leave_descriptors(sock)
            try:
                if path is not None and device:
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, os.fsencode(device))
                    sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
                    sock.bind((path.local, 0))
                await connect(sock, address)
            except OSError as error:
                sock.close()
                failure = error
                continue
            except BaseException:
                sock.close()
                raise
            if self._tls is not None:
                link: Link = NamedLink(_link(sock, f"tcp:{place}"), self._tls.dialler, host)
            else:
                link = _link(sock, f"tcp:{place}", partial(self._meet_server, place))
            return link if self._choice.transport is Transport.TCP else Dialled(link, sock, self._choice)
        raise PeerUnreachable(f"tcp:{place}: {failure.strerror if failure else 'no address'}") from failure

    async def listen(self, place: str, *, may_be_absent: bool = False) -> TcpListener:
        """Listen at an address. With ``may_be_absent`` the machine may get it later, when its port has a link."""
        host, port = host_and_port(place)
        try:
            family, address = (await _resolve(host, port))[0]
        except PeerUnreachable as error:
            raise UserError(f"cannot listen on {error}") from error
        self._check_loopback(place, address[0])
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if may_be_absent:
                sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            sock.bind(address)
            sock.listen(LISTEN_BACKLOG)
        except OSError as error:
            sock.close()
            raise UserError(f"cannot listen on tcp:{place}: {error.strerror}") from error
        sock.setblocking(False)
        return TcpListener(sock, self._tls, self._choice)

    def _meet_server(self, place: str, sock: socket.socket) -> str:
        """Check whose process a server of this machine is.

        Raises PeerUnreachable unless the server's process is of root or of this process's user.

        Root may use the servers of all users, but an address must stay with the user who served it first, or root.
        """
        try:
            uid = user_of_peer(sock)
        except Stranger as error:
            raise PeerUnreachable(f"tcp:{place}: {error}") from error
        if uid is None:
            return ""  # the server has closed; its last message may say why
        own = os.geteuid()
        expected = self._served_by.setdefault(place, uid) if own == 0 else own
        if uid not in (0, expected):
            meant = "root" if expected == 0 else f"root or uid {expected}"
            raise PeerUnreachable(
                f"tcp:{place}: a process of uid {uid} listens there, not one of {meant}: nothing is sent to it"
            )
        return as_peer(uid)

    def _check_loopback(self, place: str, ip: str) -> None:
        if self._tls is None and not ipaddress.ip_address(ip.partition("%")[0]).is_loopback:
            raise UserError(
                f"tcp:{place} is not a loopback address and needs TLS: give the paths of ca, cert and key,"
                " or use 127.0.0.1 or a unix: address"
            )


class TcpListener:
    def __init__(self, sock: socket.socket, tls: Contexts | None, choice: Choice) -> None:
        self._sock = sock
        self._tls = tls
        self._choice = choice
        self._address = _format(sock.getsockname())

    @property
    def address(self) -> str:
        return self._address

    def on_own_device(self) -> TcpListener | None:
        """Return a second listener for this address's own port, if the machine has several ports in the subnet.

        It gets the connections that arrive at that port. Their replies leave there too, whatever the routes say. Raises
        UserError.
        """
        address = self._sock.getsockname()
        if not (device := device_to_bind(address[0], local_ports())):
            return None
        sock = socket.socket(self._sock.family, socket.SOCK_STREAM)
        try:
            self._sock.setsockopt(
                socket.SOL_SOCKET, socket.SO_REUSEPORT, 1
            )  # after its bind, which found the port free
            for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
                sock.setsockopt(socket.SOL_SOCKET, option, 1)
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, os.fsencode(device))
            sock.bind(address)
            sock.listen(LISTEN_BACKLOG)
        except OSError as error:
            sock.close()
            raise UserError(f"cannot listen on {self._address} at {device}: {error.strerror}") from error
        sock.setblocking(False)
        return TcpListener(sock, self._tls, self._choice)

    async def accept(self) -> Link:
        sock, peer = await socket_link.accept(self._sock)
        if self._tls is not None:
            link: Link = NamedLink(_link(sock, _format(peer)), self._tls.acceptor, None)
        else:
            link = _link(sock, _format(peer), _meet_client)
        return Accepted(link, sock, self._choice)

    def close(self) -> None:
        trio.lowlevel.notify_closing(self._sock)
        self._sock.close()


class NamedLink(TlsLink):
    """A TLS link that knows the peer's certificate."""

    _info: LinkInfo | None = None

    @property
    def info(self) -> LinkInfo:
        if self._info is None or self._info.carrier != self._carrier:
            if self._peer is None:  # there was no handshake yet, or it proved nothing
                return LinkInfo("tls", roles=certificate.RIGHTS["client"] if self._is_server else None)
            names, terms = self._peer.names, terms_of(self._peer.der)
            self._info = LinkInfo(
                self._carrier,
                peer=certificate.as_peer(names),
                may_serve=terms.may_serve,
                peer_until=terms.ends,
                roles=certificate.rights_of(names),
            )
        return self._info


def _meet_client(sock: socket.socket) -> str:
    """Check whose process a client of this machine is.

    Raises Stranger unless the client's process is of root or of this server's user, PeerUnreachable if it has closed.
    """
    uid, own = user_of_peer(sock), os.geteuid()
    if uid is None:
        raise PeerUnreachable("closed before it was known whose it is")
    if uid not in (0, own):
        allowed = "root" if own == 0 else f"root and uid {own}"
        raise Stranger(
            f"without a certificate only {allowed} may connect to this server over TCP, not uid {uid}: "
            "use a Unix socket that you may open, or certificates ([tls] in the configuration)"
        )
    return as_peer(uid)


def _link(sock: socket.socket, name: str, meet: Callable[[socket.socket], str] | None = None) -> SocketLink:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, TCP_KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, TCP_KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, TCP_KEEPALIVE_PROBES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_USER_TIMEOUT_MS)
    return SocketLink(sock, name, meet=meet)


def ask_for_signs_of_life(sock: socket.socket) -> None:
    """Have the peer's kernel acknowledge something in each second. The connection breaks no sooner for that."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, TCP_USER_TIMEOUT_MS // 1000)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)


def _leave_descriptors(sock: socket.socket) -> None:
    """The connections of a library must not use up the descriptors of its program, whose soft limit is often 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft // 2 <= sock.fileno() and soft < hard:
        with suppress(OSError, ValueError):  # above fs.nr_open: the limit stays
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(2 * soft, hard), hard))


async def ip_of(host: str) -> str:
    """Resolve a host's name. Raises PeerUnreachable."""
    return (await _resolve(host, 0))[0][1][0]


def is_everywhere(address: str) -> bool:
    """Whether ``address`` means every address of a machine. Servers can listen there, but clients cannot dial it."""
    scheme, _, place = address.partition(":")
    try:
        return scheme == TcpCarrier.scheme and ipaddress.ip_address(host_and_port(place)[0]).is_unspecified
    except ValueError, UserError:  # a name, or no address at all
        return False


def is_elsewhere(address: str) -> bool:
    """Whether it has an IP address that is certainly not of this network namespace. Sends nothing."""
    scheme, _, place = address.partition(":")
    try:
        host = ipaddress.ip_address(host_and_port(place)[0] if scheme == TcpCarrier.scheme else "")
        with socket.socket(socket.AF_INET if host.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as sock:
            sock.bind((str(host), 0))
    except ValueError, UserError:
        return False
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def host_and_port(place: str) -> tuple[str, int]:
    """Split an address without its scheme. Raises UserError."""
    host, colon, port = place.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise UserError(f"tcp:{place}: expected tcp:host:port, or tcp:[address]:port for IPv6")
    return host, int(port)


def _format(address: object) -> str:
    assert isinstance(address, tuple)
    return address_of(*address[:2])


def address_of(host: str, port: int) -> str:
    return f"tcp:[{host}]:{port}" if ":" in host else f"tcp:{host}:{port}"


async def _resolve(host: str, port: int) -> list[_Endpoint]:
    try:
        found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise PeerUnreachable(f"tcp:{host}:{port}: {error.strerror}") from error
    except UnicodeError as error:
        raise PeerUnreachable(f"tcp:{host}:{port}: not a valid host name") from error
    return [(family, address) for family, _, _, _, address in found]  # type: ignore[misc]
