"""Chooses the carrier for an address by its scheme.

"unix:/path/to.sock", "tcp:127.0.0.1:7400", "tcp:[::1]:7400". Tests add a carrier for "memory:name".
"""

from contextlib import ExitStack, closing

from shoalfs.base.errors import UserError
from shoalfs.transport.carriers.known_hosts import Hosts, KnownHosts
from shoalfs.transport.carriers.local_ports import Path
from shoalfs.transport.carriers.tcp import TcpCarrier, address_of, host_and_port, is_everywhere
from shoalfs.transport.carriers.tls import TlsPaths
from shoalfs.transport.carriers.tls_session import CIPHER_BITS_DEFAULT
from shoalfs.transport.carriers.unix import UnixCarrier
from shoalfs.transport.rdma.negotiation import Choice, Transport
from shoalfs.transport.rdma.port_table import ANY_FABRIC, Fabric
from shoalfs.transport.wire.link import Carrier, Link, Listener


class Carriers:
    """The carriers that a process may use, by their schemes."""

    def __init__(self, *carriers: Carrier) -> None:
        self._by_scheme = {carrier.scheme: carrier for carrier in carriers}
        self.known = KnownHosts()
        self.ports: tuple[str, ...] = ()  # net.ports
        self.cipher_bits = CIPHER_BITS_DEFAULT
        self.has_tls = any(isinstance(one, TcpCarrier) and one.has_tls for one in carriers)

    @classmethod
    def standard(cls, tls: TlsPaths | None = None, transport: str = "tcp", fabric: Fabric = ANY_FABRIC) -> Carriers:
        """The carriers of a real process. ``transport`` is "auto", "rdma" or "tcp". Raises UserError if a TLS file is
        missing or wrong."""
        carriers = cls(UnixCarrier(), TcpCarrier(tls, Choice(Transport(transport), fabric=fabric)))
        carriers.cipher_bits = tls.cipher_bits if tls else CIPHER_BITS_DEFAULT
        return carriers

    async def dial(self, address: str) -> Link:
        """Connect to an address. Raises PeerUnreachable, NotAllowed, or UserError if the address can never work."""
        carrier, place = self._find(address)
        return await carrier.dial(place)

    async def listen(self, address: str) -> Listener:
        """Listen at an address. Raises UserError if it cannot listen there."""
        carrier, place = self._find(address)
        return await carrier.listen(place)

    async def dial_path(self, address: str, path: Path) -> Link:
        """As :meth:`dial`, for a tcp: address."""
        carrier, place = self._find(address)
        assert isinstance(carrier, TcpCarrier), address
        return await carrier.dial(place, path)

    async def listen_all(self, address: str, hosts: Hosts, stack: ExitStack) -> list[Listener]:
        """Listen on ``address``, which stands for the first of ``hosts``, and at its port on the others. ``stack``
        closes the listeners. Raises UserError."""
        carrier, place = self._find(address)
        if not hosts or not isinstance(carrier, TcpCarrier) or is_everywhere(address):
            return [stack.enter_context(closing(await self.listen(address)))]
        found = [stack.enter_context(closing(await carrier.listen(place, may_be_absent=True)))]
        port = host_and_port(found[0].address.removeprefix("tcp:"))[1]
        for host in hosts[1:]:
            place = address_of(host, port).removeprefix("tcp:")
            found.append(stack.enter_context(closing(await carrier.listen(place, may_be_absent=True))))
        return [*found, *(stack.enter_context(closing(bound)) for one in found if (bound := one.on_own_device()))]

    def _find(self, address: str) -> tuple[Carrier, str]:
        scheme, _, place = address.partition(":")
        carrier = self._by_scheme.get(scheme)
        if carrier is None:
            known = ", ".join(f"{known}:" for known in sorted(self._by_scheme))
            raise UserError(f"address {address!r} must begin with one of {known}")
        return carrier, place


def hosts_of(address: str, more: Hosts) -> Hosts:
    """The hosts to list in the hello of the server that is known by ``address``. Raises UserError."""
    if not more or not address.startswith("tcp:"):
        return ()
    if is_everywhere(address):
        raise UserError(f"net.more_addresses: {address} is not an address of this machine: listen on its first one")
    return tuple(dict.fromkeys((host_and_port(address.removeprefix("tcp:"))[0], *more)))
