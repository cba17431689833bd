"""What protects the files of a directory, as any user may learn it: without paths. Pure: data only."""

from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message, Method
from shoalfs.mds.messages import CLIENTS, MirrorStatus, SnapshotProtection


class GetProtection(Message, frozen=True):
    ino: InodeId


class Protection(Message, frozen=True):
    """Times are by the leader's clock. No backup or mirror from before ``created_ns`` has the directory."""

    now_ns: int
    created_ns: int
    is_scratch: bool = False
    is_cache: bool = False
    snapshots: SnapshotProtection = SnapshotProtection()
    trash_ms: int = 0  # for how long the trash keeps what is removed there
    is_trash_cut_short: bool = False  # it has lately purged files early
    backup_ns: int = 0  # the moment of the newest off-site backup of it, or of a directory above; 0: there is none
    is_backup_overdue: bool = False
    mirrors: tuple[MirrorStatus, ...] = ()


GET_PROTECTION: Final = Method(592, "mds.get_protection", GetProtection, Protection, roles=CLIENTS)
