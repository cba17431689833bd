"""RosterService: serves the roster from this node's store, and makes this node refuse revoked certificates."""

import hashlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.filesystems import Filesystem, Filesystems
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.mds.messages.roster import (
    GET_FILESYSTEMS,
    GET_REVOKED,
    GET_ROSTER,
    REVOCATION_MS,
    FilesystemsReply,
    GetFilesystems,
    Revocation,
    Revoked,
    Roster,
)
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import grants, roster
from shoalfs.mds.store.txn import ReadTxn, Store
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

log: Final = logging.getLogger("shoal.mds.authority")


class RosterService:
    """Answers requests for the roster, and keeps this node's list of revoked certificates current.

    ``leading`` returns when this node may answer as the leader. ``has_filesystems``: the roster has further ones.
    """

    def __init__(self, store: Store, service: Service, leading: Callable[[], Awaitable[None]]) -> None:
        self._store = store
        self._service = service
        self._leading = leading
        self.has_filesystems = False
        self._tables: tuple[object, Filesystems, Filesystems] | None = None  # as of what; for servers; for clients
        service.add(GET_FILESYSTEMS, self._get_filesystems)
        service.add(GET_ROSTER, self._get_roster)
        service.add(GET_REVOKED, self._get_revoked)
        self._enforce()

    async def run(self) -> None:
        """Follow the store until cancelled; followers, too."""
        while True:
            await next_period(REVOCATION_MS / 1000)
            self._enforce()

    def _enforce(self) -> None:
        try:
            with self._store.read() as txn:
                revocations = roster.records_of(txn, Revocation)
                self.has_filesystems = self.has_filesystems or bool(roster.records_of(txn, Filesystem))
        except DamagedRecord as error:
            log.error("cannot read which certificates are revoked, those known so far stay refused: %s", error)
        else:
            self._service.revoke(Roster(0, revocations=revocations).revoked_peers)

    async def _get_roster(self, call: Call, request: Nothing, payload: memoryview) -> Roster:
        await self._leading()
        with self._store.read() as txn:
            return roster.load(txn, int(time.time()))

    async def _get_revoked(self, call: Call, request: Nothing, payload: memoryview) -> Revoked:
        await self._leading()
        with self._store.read() as txn:
            peers = Roster(0, revocations=roster.records_of(txn, Revocation)).revoked_peers
        return Revoked(peers, self.has_filesystems)

    async def _get_filesystems(self, call: Call, request: GetFilesystems, payload: memoryview) -> FilesystemsReply:
        """Every server asks each second, so the roster is read only after the root or a grant has changed."""
        await self._leading()
        with self._store.read() as txn:
            as_of = inodes.load(txn, ROOT_INODE), grants.load_policy(txn).changes
            if self._tables is None or self._tables[0] != as_of:
                whole = _table(txn)
                self._tables = as_of, _versioned(whole), _versioned(Filesystems(b"", whole.records, whole.hosts))
        table = self._tables[2] if call.connection.client_name else self._tables[1]
        return FilesystemsReply(None if table.version == request.version else table)


def _table(txn: ReadTxn) -> Filesystems:
    found = roster.load(txn, 0)
    members = found.members.values()
    clients = frozenset(one.name for one in members if one.role == "client" and found.filesystems)
    unrestricted = frozenset(name for name in clients if grants.restrictions(txn, name) is None)
    return Filesystems(
        records=tuple(sorted(found.filesystems.values(), key=lambda one: one.number)),
        hosts={one.name: one.address for one in members if one.role == "metadata"},
        revoked=found.revoked_peers,
        restricted=clients - unrestricted,
        unrestricted=unrestricted,
    )


def _versioned(table: Filesystems) -> Filesystems:
    digest = hashlib.sha256(msgspec.msgpack.encode(table, order="deterministic")).digest()
    return msgspec.structs.replace(table, version=digest)
