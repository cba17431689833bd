"""Reach: which grant of a name covers an inode, in one view of the store. Pure.

The grant of the nearest realm around the inode decides. An inode never leaves its realm while it has a name, so what
holds when a request is admitted still holds when it is applied.
"""

import errno
from contextlib import suppress
from typing import Final

from msgspec import Raw, msgpack
from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import NOBODY, Grant, Grants
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import permission
from shoalfs.mds.model.access import ids, realm
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_UNMAPPED: Final = m.Credentials(NOBODY, NOBODY)


class RestrictedClient:
    """The grants of one name, indexed. ``maps_ids``: any of them does; ``renumbers``: any has ranges of ids."""

    def __init__(self, name: str, held: Grants) -> None:
        self.name = name
        self.by_root = {grant.root: grant for grant in held.grants}
        self.maps_ids = any(grant.maps_ids for grant in held.grants)
        self.renumbers = any(grant.uids or grant.gids for grant in held.grants)
        self.terms = tuple(Raw(msgpack.encode(replace(grant, path=b""))) for grant in held.grants)  # for its mounts
        self.serials = tuple(grant.serial for grant in held.grants)


class Reach:
    """Finds the grant that covers an inode.

    ``used``: the serials of the grants that have covered an inode so far. ``applied``: the serials of the grants that
    the session applies, if it does (`mds/client/id_mapping.py`).

    A session ``predicts`` what the leader decides if those are the present grants. Only then does it get the leases
    under which it makes changes that depend on the caller.
    """

    def __init__(self, txn: ReadTxn, restricted: RestrictedClient, applied: tuple[int, ...] | None = None) -> None:
        self.applies_grants = applied is not None
        self.predicts = applied == restricted.serials
        self._checks_opens = self.predicts or applied is None
        self.txn = txn
        self.restricted = restricted
        self.used: set[int] = set()
        self._of_realms: dict[InodeId, Grant | None] = {}

    def find(self, ino: InodeId) -> m.Inode | None:
        return records.INODE.load(self.txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None

    def covering(self, inode: m.Inode | None) -> Grant | None:
        if inode is None:
            return None
        if inode.realm not in self._of_realms:
            by_root = self.restricted.by_root
            grant = next((by_root[root] for root in realm.enclosing(self.txn, inode.realm) if root in by_root), None)
            self._of_realms[inode.realm] = grant
            if grant is not None:
                self.used.add(grant.serial)
        return self._of_realms[inode.realm]

    def require(self, ino: InodeId, *, writes: bool = False, needs: int = 0) -> Grant:
        """The grant that covers the inode. Raises ESTALE, EACCES, and EROFS if the caller ``writes``.

        ``needs``: permissions on a file for which the request names no user. If the grant maps ids, a user that it
        maps must have them.
        """
        inode = inodes.load(self.txn, ino)
        grant = self.covering(inode)
        if grant is None:
            raise self.refusal()
        if writes and grant.read_only:
            raise PosixError(errno.EROFS, f"the grant of {self.restricted.name} is read-only")
        if needs and grant.maps_ids and inode.is_file and not ids.some_user_may(grant, inode, needs):
            raise PosixError(errno.EACCES)
        return grant

    def may_write(self, ino: InodeId, *, or_rename: bool = False) -> bool:
        """Whether some user of the machine may change the inode or, with ``or_rename``, its name."""
        with suppress(PosixError):
            inode = inodes.load(self.txn, ino)
            if (grant := self.covering(inode)) is None or grant.read_only:
                return False
            if not grant.maps_ids or ids.some_user_may(grant, inode, permission.WRITE):
                return True
            return or_rename and inode.parent != ino and self.may_write(inode.parent)
        return False

    @property
    def may_step(self) -> bool:
        """Whether the session gets write leases and claims for changes of names and attributes."""
        return self.predicts or not self.restricted.maps_ids

    def may_lease(self, inode: m.Inode) -> bool:
        """A client opens a leased file without asking, and its kernel would let root open any. So where ids are mapped,
        a session that does not predict gets only files that all users may read, and only if it asks before it opens one
        to write."""
        if not inode.is_file or (grant := self.covering(inode)) is None or not grant.maps_ids:
            return True
        if permission.permits(_UNMAPPED, inode, permission.READ):
            return self._checks_opens
        return self.predicts and ids.some_user_may(grant, inode, permission.READ) and ids.has_plain_list(grant, inode)

    def is_unborn(self, session: SessionId, ino: InodeId) -> bool:
        """Whether only this session can create the inode, and has not yet. It will be in a directory that the name may
        write to. Any other number without an inode is refused, because it may have one by the time a command
        applies."""
        if not 0 < session <= keys.U64_MAX or self.find(ino) is not None:
            return False
        row = records.SESSION.load(self.txn, keys.session(session))
        return row is not None and any(first <= ino < end for first, end in row.inodes)

    def refusal(self) -> PosixError:
        return PosixError(errno.EACCES, f"no grant of {self.restricted.name} covers it: see `shoal client list`")
