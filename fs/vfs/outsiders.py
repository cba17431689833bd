"""Outsiders: shows the files of users outside a grant's ranges as their own. Pure.

The leader takes all these users for NOBODY, and stores that as the owner of their files. The kernel compares the owner
with the caller's real id, so it would refuse them their own files. So an outsider is shown as the owner of what the
leader takes for the outsider's. That makes the kernel allow what the leader does, and no more. Only replies to the
kernel are changed: all decisions of the mount and of the leader use the real owner.

The kernel has one owner for each inode. If it refuses a read or a write, it asks for the attributes again, as the
caller. For chmod(2) and the like it does not. So other callers are shown the outsider that has used the inode last.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.fs.native.interface import OUTSIDERS_MAX, Shown
from shoalfs.mds.client.id_mapping import IdMapping
from shoalfs.mds.messages import Inode
from shoalfs.mds.messages.grants import NOBODY

_INODES_MAX: Final = 65_536  # for older inodes, other callers are shown NOBODY


class Outsiders:
    """Chooses the owner that is shown for files stored as NOBODY.

    ``on_seen`` gets the latest users that are outside all grants: when the first inode is shown as an outsider's under
    the present grants, and whenever these users change.
    """

    def __init__(self, ids: IdMapping, on_seen: Callable[[tuple[int, ...]], None]) -> None:
        self._on_seen = on_seen
        self._ids = ids
        self._owners = BoundedDict[InodeId, int](_INODES_MAX)
        self._seen: tuple[int, ...] = ()
        self._seen_under: tuple[int, ...] | None = None  # serials of grants

    def shown(self, inode: Inode, caller_uid: int, *, is_new: bool = False) -> Inode:
        """The inode for a reply to this caller. ``is_new``: the caller has just created it."""
        if inode.uid != NOBODY:
            return inode
        # Where a range has the user NOBODY, the files of outsiders look like those of all users that are not mapped.
        if (is_new or not inode.is_marked) and self._ids.may_own_as_outsider(caller_uid, inode):
            self._remember(inode.ino, caller_uid)
        uid = self._owners.get(inode.ino)
        return replace(inode, uid=uid) if uid is not None and self._ids.may_own_as_outsider(uid, inode) else inode

    def listed(self, entries: list[Shown], caller_uid: int) -> list[Shown]:
        if not self._ids.maps_ids:
            return entries
        return [one if one[1].uid != NOBODY else (one[0], self.shown(one[1], caller_uid), *one[2:]) for one in entries]

    def _remember(self, ino: InodeId, uid: int) -> None:
        self._owners[ino] = uid
        seen = self._seen if self._seen_under == self._ids.serials else ()
        if uid not in seen and self._ids.is_outsider_everywhere(uid):
            seen = (uid, *seen[: OUTSIDERS_MAX - 1])
        if (seen, self._ids.serials) != (self._seen, self._seen_under):
            self._seen, self._seen_under = seen, self._ids.serials
            self._on_seen(seen)
