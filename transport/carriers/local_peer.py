"""Finds out which user's process is at the other end of a TCP connection within this machine.

All users of the machine can reach a loopback address, so a peer without a certificate is judged by its user. The
kernel's table of sockets has the peer's own socket under the same two addresses in reverse order. sock_diag(7) finds it
at once; if the kernel refuses that, this module searches /proc/net/tcp.

Only a socket that a process holds counts. The kernel shows a socket that its owner has closed as root's, in TIME_WAIT
as well as before. While this side is connected, no other socket with the same two addresses gets further than SYN_SENT.
So the answer is valid only if this side is still connected when the answer has come.

User ids are those of this process's user namespace. The root user of another namespace appears as the user that it is
outside of it. A user without a number here appears as the overflow uid, which proves nothing.
"""

import errno
import ipaddress
import os
import socket
import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from shoalfs.base.errors import NotAllowed

# include/net/tcp_states.h
ESTABLISHED: Final = 1
_CONNECTED: Final = frozenset({ESTABLISHED, 4, 5, 8})  # FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT: one side still sends
_NETLINK_SOCK_DIAG: Final = 4  # include/uapi/linux/netlink.h
_SOCK_DIAG_BY_FAMILY: Final = 20  # include/uapi/linux/sock_diag.h
_NLM_F_REQUEST: Final = 1
_NLMSG_ERROR: Final = 2
_MESSAGE: Final = struct.Struct("=IHHII")  # nlmsghdr
_REQUEST: Final = struct.Struct("=BBBxI")  # inet_diag_req_v2 before the id
_PORTS: Final = struct.Struct("!HH")  # inet_diag_sockid: ports, then both addresses, interface, cookie
_NO_COOKIE: Final = struct.pack("=III", 0, 0xFFFF_FFFF, 0xFFFF_FFFF)
_ANSWER: Final = struct.Struct("=xBxx48xIIIII")  # inet_diag_msg: state; after the id the last two are uid and inode
_UIDS: Final = (1 << 32) - 1  # as many as the first user namespace maps

_Ip = ipaddress.IPv4Address | ipaddress.IPv6Address


class Stranger(NotAllowed):
    """The peer's process is of a user who may not connect without a certificate."""


class End(NamedTuple):
    """One end of a connection."""

    ip: _Ip
    port: int

    @classmethod
    def of(cls, name: tuple[str, int] | tuple[str, int, int, int]) -> End:
        """Convert the result of getsockname(2). An IPv4-mapped IPv6 address becomes the IPv4 address."""
        ip = ipaddress.ip_address(name[0].partition("%")[0])
        return cls(getattr(ip, "ipv4_mapped", None) or ip, name[1])


class Entry(NamedTuple):
    """What the kernel says of a socket. ``inode`` is 0 if no process holds it."""

    state: int
    uid: int
    inode: int


def as_peer(uid: int) -> str:
    """The name of a local user in LinkInfo, the same for all carriers."""
    return f"uid {uid}"


def user_of_peer(sock: socket.socket) -> int | None:
    """The user of the process at the other end; None if no process holds its socket any more. Raises Stranger if the
    kernel does not report the user."""
    try:
        here, there = End.of(sock.getsockname()), End.of(sock.getpeername())
    except OSError:
        return None
    try:
        entry: Entry | None = _ask_kernel(there, here)
    except OSError as refusal:
        # Also for ENOENT: either there is no such socket, or this kernel was built without sock_diag.
        entry = _search_tables(there, here, refusal)
    if sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] not in _CONNECTED:
        return None
    if entry is None:
        raise Stranger(
            "no process of this machine has the other end of this connection, or its address was rewritten on the way: "
            "use a unix: socket, or certificates ([tls])"
        )
    if entry.state not in _CONNECTED or not entry.inode:
        return None
    if entry.uid == _overflow_uid() and not _knows_all_users():
        raise Stranger("its user has no number in this process's user namespace: use certificates ([tls])")
    return entry.uid


def _search_tables(owner: End, other: End, refusal: OSError) -> Entry | None:
    """Search /proc/net for the socket that has the address ``owner`` and is connected to ``other``. Raises Stranger if
    those tables cannot be read either."""
    readable = False
    for name in ("tcp", "tcp6"):
        try:
            with open(f"/proc/net/{name}") as table:
                readable = True
                if (found := find_in_table(table, owner, other)) is not None:
                    return found
        except OSError:
            continue  # a kernel without IPv6, or a container that hides them
    if readable:
        return None
    raise Stranger(
        f"the server cannot find out which user opened this connection ({refusal.strerror}): have it listen on a "
        "unix: socket, or use certificates ([tls])"
    ) from refusal


def _ask_kernel(owner: End, other: End) -> Entry:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_SOCK_DIAG) as netlink:
        netlink.setblocking(False)  # the kernel has answered when sendto returns
        netlink.sendto(encode_question(owner, other), (0, 0))
        return decode_answer(netlink.recv(8192))


def encode_question(owner: End, other: End) -> bytes:
    """The netlink request for exactly one socket."""
    family = socket.AF_INET if owner.ip.version == 4 else socket.AF_INET6
    body = (
        _REQUEST.pack(family, socket.IPPROTO_TCP, 0, 0xFFFF_FFFF)
        + _PORTS.pack(owner.port, other.port)
        + owner.ip.packed.ljust(16, b"\0")
        + other.ip.packed.ljust(16, b"\0")
        + _NO_COOKIE
    )
    return _MESSAGE.pack(_MESSAGE.size + len(body), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 1, 0) + body


def decode_answer(answer: bytes) -> Entry:
    """Decode the kernel's answer about a socket.

    Raises OSError with the kernel's error, or EPROTO for an unexpected answer.
    """
    _, kind, *_ = _MESSAGE.unpack_from(answer)
    if kind == _NLMSG_ERROR:
        code = -struct.unpack_from("=i", answer, _MESSAGE.size)[0]
        raise OSError(code, os.strerror(code))
    if kind != _SOCK_DIAG_BY_FAMILY or len(answer) < _MESSAGE.size + _ANSWER.size:
        raise OSError(errno.EPROTO, os.strerror(errno.EPROTO))
    state, _, _, _, uid, inode = _ANSWER.unpack_from(answer, _MESSAGE.size)
    return Entry(state, uid, inode)


def find_in_table(lines: Iterable[str], owner: End, other: End) -> Entry | None:
    """Find the socket in the text of /proc/net/tcp or tcp6 (proc(5))."""
    wanted = {
        f"{_in_table(owner, mapped=mapped)} {_in_table(other, mapped=mapped)}"
        for mapped in {False, owner.ip.version == 4}
    }
    for line in lines:
        fields = line.split()
        if len(fields) > 9 and f"{fields[1]} {fields[2]}" in wanted:
            return Entry(int(fields[3], 16), int(fields[7]), int(fields[9]))
    return None


def _in_table(end: End, *, mapped: bool) -> str:
    """As the kernel prints it: each word of the address is a number in this machine's byte order."""
    packed = (bytes(10) + b"\xff\xff" if mapped else b"") + end.ip.packed
    words = struct.unpack(f"={len(packed) // 4}I", packed)
    return "".join(f"{word:08X}" for word in words) + f":{end.port:04X}"


def _overflow_uid() -> int:
    try:
        with open("/proc/sys/kernel/overflowuid") as file:
            return int(file.read())
    except OSError:
        return 65534  # the default of Linux


def _knows_all_users() -> bool:
    """Whether every user of the machine has a number here. That is so outside of containers with user namespaces."""
    try:
        with open("/proc/self/uid_map") as file:
            return sum(int(line.split()[2]) for line in file) >= _UIDS
    except OSError:
        return False
