"""Cleartext: decides which connections for chunks leave TLS after their hellos (docs/internals/transport.md).

Each end decides by itself, from the networks that the leader has named to it and the two addresses of its own socket.
The dialler asks in its hello and the acceptor agrees in its own, both inside TLS.
"""

from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from shoalfs.base.ip_networks import Networks, share_one

if TYPE_CHECKING:
    from collections.abc import Callable

    from shoalfs.transport.rpc.connection import Connection


class Cleartext:
    """Allows nothing until it has ``networks``. ``is_restricted``: whether the client of this name needs permits.
    ``on_change`` must end the connections that native code has taken from a dialler."""

    def __init__(self) -> None:
        self.networks: Networks = ()
        self.is_restricted: Callable[[str], bool] = lambda name: False
        self.on_change: Callable[[], None] = lambda: None
        self._decided: WeakKeyDictionary[Connection, bool] = WeakKeyDictionary()

    def allows(self, connection: Connection) -> bool:
        """Return whether this end would send chunks in the clear between the addresses of this connection."""
        if not self.networks or connection.ends is None or not share_one(self.networks, *connection.ends):
            return False
        return not (connection.client_name and self.is_restricted(connection.client_name))

    def watch(self, connection: Connection, was_allowed: bool) -> None:
        """Close the connection as soon as this end would decide otherwise. Its dialler then makes a new one."""
        self._decided[connection] = was_allowed
        self._check(connection)

    def follow(self, networks: Networks) -> None:
        """Take the leader's networks. Nothing more is sent in the clear outside of them when this returns."""
        if networks != self.networks:
            self.networks = networks
            self.review()
            self.on_change()

    def review(self) -> None:
        """Decide again for all connections. Call it when ``is_restricted`` has changed."""
        for connection in [*self._decided]:
            self._check(connection)

    def _check(self, connection: Connection) -> None:
        if connection.ended is None and self.allows(connection) != self._decided[connection]:
            connection.close("the rules for cleartext have changed")
