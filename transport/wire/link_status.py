"""What a server reports about the connections that it accepted. Pure: data only.

For each one it reports the peer, the carrier, and why that is not verbs. The accepting side knows both reasons: its
own, and the dialler's from the hello. For `shoal top` it reports what each has asked for.
"""

from typing import Annotated, Final

from msgspec import Meta

from shoalfs.base.limits import ADDRESSES_MAX, NETWORK_PATHS_MAX
from shoalfs.base.method import Message, Method, Nothing

TOKEN_BYTES: Final = 16
ABANDONED_MAX: Final = 256

# Why a path is not used, if more is known than that no packets pass.
DROPS_LARGE: Final = "drops-large-packets"
LOSES_PACKETS: Final = "loses-packets"
SHARES_SUBNET: Final = "shares-subnet"  # with another port of its machine, and has never worked

Host = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.:%-]{0,253}\Z")]
HostList = Annotated[tuple[Host, ...], Meta(max_length=ADDRESSES_MAX)]
_Token = Annotated[bytes, Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]


class GetLinks(Message, frozen=True):
    """Request the list of open connections."""


class LinkStatus(Message, frozen=True):
    """One connection. ``role`` and ``name`` are what the peer calls itself. ``carrier``, ``device``, ``reason`` and
    ``counters`` are those of :class:`~shoalfs.transport.wire.link.LinkInfo` at the server. ``release`` is the peer's
    release of shoalfs; empty if it does not report one."""

    role: str
    name: str
    carrier: str
    device: str
    reason: str
    counters: dict[str, int]
    release: str = ""


class Links(Message, frozen=True):
    """A server's open connections. ``left_out`` is how many more than LINKS_REPORTED_MAX there are.
    ``cipher_bits``: the shortest key that it accepts; 0: it has no TLS, or does not say."""

    links: tuple[LinkStatus, ...]
    left_out: int = 0
    cipher_bits: int = 0


class GetActivity(Message, frozen=True):
    """Request the sums of what a server has done. One without metrics counts only while a connection that has
    asked is open. ``pauses``: it need not count until the next such request."""

    pauses: bool = False


class Traffic(Message, frozen=True):
    """Sums of answered requests. Bytes are those of payloads, as the server sees them, and a peer's mutations."""

    requests: int = 0
    errors: int = 0
    total_s: float = 0.0
    received_bytes: int = 0
    sent_bytes: int = 0


class ServerTime(Traffic, frozen=True):
    """The calls of a server to its disks, and the processor time of its main thread. 0.4.0 leaves the latter 0."""

    main_s: float = 0.0


class Activity(Message, frozen=True):
    """A server's running totals.

    ``run`` differs after a restart. ``clock_s``: monotonic, the server's own. ``total`` includes connections that have
    ended. ``peers``: name and traffic of the open ones, by numbers that a run never reuses.
    """

    run: bytes
    clock_s: float
    cpu_s: float
    memory_bytes: int
    in_flight: int
    total: Traffic
    peers: dict[int, tuple[str, Traffic]]


class PathReport(Message, frozen=True):
    """One path, to the server's address ``host`` from the sender's ``local``, which is empty behind a router.
    ``lacks_link``: the sender's port has none. ``slower``: how many times, than its fastest path; 0: not much.
    ``is_measured``: it has carried data lately."""

    host: Host
    local: Host
    is_down: bool = False
    lacks_link: bool = False
    slower: int = 0
    is_measured: bool = False
    cause: Annotated[str, Meta(max_length=32)] = ""  # of a path that is down


class ReportPaths(Message, frozen=True):
    """A client's report on its paths to a server.

    ``abandoned`` has the tokens of connections that it has closed on a path that is down.
    """

    paths: Annotated[tuple[PathReport, ...], Meta(max_length=NETWORK_PATHS_MAX)]
    abandoned: Annotated[tuple[_Token, ...], Meta(max_length=ABANDONED_MAX)] = ()
    padding: bytes = b""  # fills a packet, to see whether that arrives


class FindHosts(Message, frozen=True):
    """Request all addresses of the connected server that has this one first."""

    first: str


class FoundHosts(Message, frozen=True):
    hosts: HostList


class PortTrouble(Message, frozen=True):
    """A network port that is down or slow.

    ``state`` is "down" or "slow". ``peer``: whose port it is; empty: the server's. ``other_end``: of a path that shows
    it; empty if the port has no link.
    """

    port: str
    state: str
    peer: str = ""
    other_end: str = ""
    slower: int = 0
    cause: str = ""  # as in PathReport


class Ports(Message, frozen=True):
    """The addresses of a server, and the troubles of its ports.

    ``hosts`` is empty if the server has one address. ``refused``: the connections that it has had no room for, unless
    the last of them is minutes ago.
    """

    hosts: HostList
    troubles: tuple[PortTrouble, ...]
    refused: int = 0


_ALL: Final = frozenset({"admin", "chunkserver", "client", "mds"})
REPORT_PATHS: Final = Method(22, "net.report_paths", ReportPaths, Nothing, roles=_ALL)
FIND_HOSTS: Final = Method(23, "net.find_hosts", FindHosts, FoundHosts, roles=_ALL)
PORTS: Final = Method(24, "net.ports", Nothing, Ports, roles=frozenset({"admin"}))
ACTIVITY: Final = Method(21, "net.activity", GetActivity, Activity, roles=frozenset({"admin"}))
DISK_TIME: Final = Method(382, "net.disk_time", Nothing, ServerTime, roles=frozenset({"admin", "client"}))
"""The calls of a server to its disks. As for ACTIVITY, they are counted while a connection that has asked is open."""
LINKS: Final = Method(20, "net.links", GetLinks, Links, roles=frozenset({"admin"}))
