"""Readers: sends the requests of `mds/messages/readers.py` to the metadata node that should answer first."""

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import Declined, PosixError, ShoalError, UserError
from shoalfs.base.method import Method
from shoalfs.transport.carriers.bare_link import Bare
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.connection import Reply

log: Final = logging.getLogger("shoal.mds.client.readers")

TIMEOUT_MS: Final = 1_000  # without progress
ATTEMPTS: Final = 2
FORGET_S: Final = 10.0  # after which a reader that was slow, or has failed, gets a new chance

_FAST_S: Final = 0.002  # quicker answers count as equal, so that clients stay spread over the readers
_NEW_SHARE: Final = 0.25


@dataclass(slots=True)
class _Reader:
    delay_s: float = 0.0  # a moving average
    known_until: float = 0.0
    has_failed: bool = False
    in_flight: int = 0

    def wait_s(self, now: float) -> float:
        return max(self.delay_s if now < self.known_until else 0.0, _FAST_S) * (1 + self.in_flight)


class Readers:
    """Chooses among the readers by their delays.

    ``leader`` returns the address at which this client reaches the leader.
    """

    def __init__(self, network: Network, leader: Callable[[], str]) -> None:
        self._network = network
        self._leader = leader
        self._readers: dict[str, _Reader] = {}

    @property
    def addresses(self) -> list[str]:
        return list(self._readers)

    def use(self, named: Sequence[str], turn: int) -> None:
        """Use the readers that the leader has named.

        Among equals, clients with different ``turn`` prefer different ones.
        """
        turned = (named[(at + turn) % len(named)] or self._leader() for at in range(len(named)))
        self._readers = {address: self._readers.get(address) or _Reader() for address in turned}

    def usable(self) -> list[str]:
        """Return the readers that have not just failed, the quickest first."""
        now, readers = trio.current_time(), self._readers
        usable = [address for address, one in readers.items() if not (one.has_failed and now < one.known_until)]
        return sorted(usable, key=lambda address: readers[address].wait_s(now))

    def failed(self, address: str, why: str) -> None:
        if (reader := self._readers.get(address)) is not None:
            if not reader.has_failed:
                log.info("other metadata nodes answer the reads for %s: %s", address, why)
            reader.has_failed, reader.known_until = True, trio.current_time() + FORGET_S

    def dial(self, address: str) -> AbstractAsyncContextManager[Bare | None]:
        """As :meth:`Network.dial_for_reads`."""
        return self._network.dial_for_reads(address)

    async def call[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> Reply[A] | None:
        """Send a read to the best readers in turn.

        Returns None if the leader has to be asked, which reports any error.
        """
        for address, reader in [(address, self._readers[address]) for address in self.usable()[:ATTEMPTS]]:
            began = trio.current_time()
            reader.in_flight += 1
            try:
                reply = await self._network.for_reads.call(address, method, request, timeout_ms=TIMEOUT_MS)
            except PosixError:
                return None
            except Declined:
                reader.delay_s, reader.has_failed = min(2 * max(reader.delay_s, _FAST_S), TIMEOUT_MS / 1000), False
            except (ShoalError, UserError) as error:
                self.failed(address, str(error))
            else:
                share = _NEW_SHARE if began < reader.known_until else 1.0
                reader.delay_s += (trio.current_time() - began - reader.delay_s) * share
                reader.has_failed = False
                return reply
            finally:
                reader.in_flight -= 1
                reader.known_until = trio.current_time() + FORGET_S
        return None
