"""Reads and changes the roster (mds/messages/roster.py), as an operator."""

import errno
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError, ShoalError, leaves
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.session import MdsClient, SessionStart, caches_nothing, open_session
from shoalfs.mds.messages.roster import GET_ROSTER, KINDS, ROSTER_PREFIX, Machine, Record, Revocation, Roster
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

RETRY_MS: Final = 10_000


class RosterClient:
    """Reads and changes the roster. Each change is atomic. All methods raise ShoalError."""

    def __init__(self, session: MdsClient) -> None:
        self.session = session

    async def read(self) -> Roster:
        return (await self.session.read(GET_ROSTER, Nothing())).body

    async def put(self, ident: str, record: Record, *, is_new: bool = False) -> bool:
        """Store a record in the roster. Returns False, without a change, if it ``is_new`` and the id is taken."""
        flags = m.XattrFlags.CREATE if is_new else 0
        name, value = _name(type(record), ident), msgspec.msgpack.encode(record)
        try:
            await self.session.mutate(
                m.Op.SETXATTR, m.SetXattr(m.ROOT_CREDENTIALS, ROOT_INODE, name, value, flags), m.Entry
            )
        except PosixError as error:
            if error.errno == errno.ENOSPC:
                raise PosixError(
                    errno.ENOSPC,
                    "the roster has no room: revoke unused tokens, or see with `shoal status` whether the metadata "
                    "store is full",
                ) from error
            if error.errno != errno.EEXIST:
                raise
            return False
        return True

    async def remove(self, kind: type[Record], ident: str) -> None:
        """Remove a record, if it is there."""
        request = m.RemoveXattr(m.ROOT_CREDENTIALS, ROOT_INODE, _name(kind, ident))
        try:
            await self.session.mutate(m.Op.REMOVEXATTR, request, m.Entry)
        except PosixError as error:
            if error.errno != errno.ENODATA:
                raise

    async def tidy(self) -> Roster:
        """Remove obsolete records, to make room. Returns the roster as it was before."""
        roster = await self.read()
        for kind, ident in roster.obsolete():
            await self.remove(kind, ident)
        return roster

    async def revoke(self, machine: Machine) -> None:
        await self.put(machine.key_id, Revocation(machine.name))


@asynccontextmanager
async def open_roster(
    carriers: Carriers, nodes: Sequence[str], cluster_id: bytes, name: str
) -> AsyncIterator[RosterClient]:
    """Open a session, and yield a client of the roster. Operators see it as ``name``. Raises ShoalError."""
    hello = Hello(cluster_id=cluster_id, role=m.ADMIN, name=name)
    with single_error():
        async with (
            open_network(carriers, hello, caches_nothing()) as network,
            open_session(network, nodes, name, start=SessionStart(RETRY_MS), retry_ms=RETRY_MS) as session,
        ):
            yield RosterClient(session)


async def read_roster(carriers: Carriers, nodes: Sequence[str], cluster_id: bytes, name: str) -> Roster:
    """Fetch the roster without a session, so that nothing is written to the log. Raises ShoalError."""
    with single_error():
        async with open_network(carriers, Hello(cluster_id=cluster_id, role=m.ADMIN, name=name)) as network:
            return (await LeaderFinder(network, nodes, RETRY_MS).call(GET_ROSTER, Nothing())).body


@contextmanager
def single_error() -> Iterator[None]:
    """Raise the error of a block with nurseries as it is, and not in their exception groups. Tasks that lose one
    connection fail together: of ShoalErrors, the first stands for all."""
    try:
        yield
    except ExceptionGroup as group:
        first, *others = leaves(group)
        if others and not all(isinstance(error, ShoalError) for error in (first, *others)):
            raise
        raise first from first.__cause__


def _name(kind: type[Record], ident: str) -> bytes:
    return ROSTER_PREFIX + KINDS[kind] + ident.encode()
