"""Xattrs: the extended attributes of files, from the cached inode where that is possible."""

import errno
import stat
import struct
from collections.abc import Awaitable, Callable

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.derived_attributes import DerivedAttributes
from shoalfs.fs.vfs.job_quotas import JobQuotas
from shoalfs.fs.vfs.own_snapshots import OwnSnapshots
from shoalfs.fs.vfs.trash_requests import TrashRequests
from shoalfs.host import snapshot_attribute, trash_attribute
from shoalfs.host.mount_attributes import JOB_QUOTA
from shoalfs.mds import messages as m

_NAMESPACES = (b"user.", b"trusted.", b"security.")
_LIST = struct.Struct("<I" + 3 * "HHI")
_LIST_VERSION = 2
_LIST_TAGS = (0x01, 0x04, 0x20)  # ACL_USER_OBJ, ACL_GROUP_OBJ, ACL_OTHER
_AFTER_WRITES = (b"security.capability", m.SEAL_XATTR)  # a later commit would remove it, or be refused
_LAYOUT = b"trusted.shoal."  # attributes that the metadata service derives from the inode


def _may_be_absent(name: bytes) -> bool:
    """Whether an inode without attributes results in ENODATA: the metadata service has other errors for invalid names.
    fs/native/cache/names.c has the same rule."""
    return name.startswith(_NAMESPACES) and not name.startswith(_LAYOUT) and not name.endswith(b".")


def _permissions_of(value: bytes) -> int | None:
    """The permission bits that are equivalent to an access control list with only the three entries that each file has,
    as in posix_acl_equiv_mode of fs/posix_acl.c. The format is that of linux/posix_acl_xattr.h. None: the list is
    another one."""
    if len(value) != _LIST.size:
        return None
    version, *entries = _LIST.unpack(value)
    if version != _LIST_VERSION or tuple(entries[::3]) != _LIST_TAGS or any(bits > 7 for bits in entries[1::3]):
        return None
    owner, group, other = map(int, entries[1::3])
    return owner << 6 | group << 3 | other


class Xattrs:
    """Gets, sets, lists and removes extended attributes.

    ``seen`` is called with each inode in a reply. ``commit_written``: as in OpenFiles. All methods raise ShoalError.
    """

    def __init__(
        self,
        metadata: MetadataCache,
        pending: PendingChanges,
        derived: DerivedAttributes,
        trash: TrashRequests,
        job_quotas: JobQuotas,
        snapshots: OwnSnapshots,
        seen: Callable[[m.Inode], m.Inode],
        commit_written: Callable[[InodeId], Awaitable[None]],
    ) -> None:
        self._commit_written = commit_written
        self._metadata = metadata
        self._pending = pending
        self._derived = derived
        self._trash = trash
        self._job_quotas = job_quotas
        self._snapshots = snapshots
        self._seen = seen

    async def _rights_of(self, ino: InodeId) -> m.Inode:
        return self._metadata.shared.rights_of(ino) or await self._metadata.getattr(ino)

    async def get(self, who: m.Credentials, ino: InodeId, name: bytes) -> bytes:
        """As getxattr(2). The cached inode is enough for attributes that it cannot have, and for access control lists,
        which the kernel requests before it checks permissions."""
        if name in m.ACL_NAMES:
            inode = await self._rights_of(ino)
            self._metadata.offer_acl(ino)
            try:
                return inode.access_lists[name]
            except KeyError:
                self._metadata.offer_bare(ino)
                raise PosixError(errno.ENODATA) from None
        if name.startswith(trash_attribute.PREFIX):
            return await self._trash.answer(who, ino, name)
        if name.startswith(JOB_QUOTA):
            return await self._job_quotas.answer(who, ino, name)
        if name.startswith(snapshot_attribute.PREFIX):
            return await self._snapshots.answer(who, ino, name)
        if name.startswith(b"system.shoal.") and (value := await self._derived.get(who, ino, name)) is not None:
            return value
        if name == m.USAGE_XATTR:
            await self._pending.commit_closed()
        if _may_be_absent(name) and self._pending.lacks_xattr(await self._rights_of(ino), name):
            self._metadata.offer_bare(ino)
            raise PosixError(errno.ENODATA)
        return (await self._metadata.read(m.GETXATTR, m.GetXattr(who, ino, name))).body.value

    async def list(self, who: m.Credentials, ino: InodeId) -> tuple[bytes, ...]:
        """As listxattr(2)."""
        inode = await self._rights_of(ino)
        if not inode.xattr_bytes:
            self._metadata.offer_bare(ino)
            return tuple(inode.access_lists)
        return (await self._metadata.read(m.LISTXATTR, m.ListXattr(who, ino))).body.names

    async def set(self, who: m.Credentials, ino: InodeId, name: bytes, value: bytes, flags: int = 0) -> None:
        """As setxattr(2).

        `cp -a` gives each new file an access control list that only repeats its permissions. That is a chmod, unless
        it removes an inherited list, or may clear the set-group-id bit.
        """
        if name.startswith(trash_attribute.PREFIX):
            self._trash.put(who, ino, name, value)
            return
        if name.startswith(JOB_QUOTA):
            self._job_quotas.put(who, ino, name, value)
            return
        if name.startswith(snapshot_attribute.PREFIX):
            self._snapshots.put(who, ino, name, value)
            return
        permissions = _permissions_of(value) if name == m.ACL_ACCESS and not flags else None
        known = None if permissions is None else self._metadata.known(ino)
        if permissions is not None and known is not None and not (known.acl or known.mode & stat.S_ISGID):
            chmod = m.SetAttr(who, ino, mode=known.mode & (stat.S_ISUID | stat.S_ISVTX) | permissions)
            if self._pending.set_file_attributes(chmod):
                return
            if (changed := await self._pending.set_attributes(chmod)) is not None:
                self._seen(changed)
                return
        # failpoint: commit_before_xattr
        if name in _AFTER_WRITES:
            await self._commit_written(ino)
        request = m.SetXattr(who, ino, name, value, flags)
        changed = await self._pending.set_xattr(request)
        self._seen(changed or (await self._metadata.mutate(m.Op.SETXATTR, request, m.Entry)).inode)

    async def remove(self, who: m.Credentials, ino: InodeId, name: bytes) -> None:
        """As removexattr(2). The owner may remove an access control list that does not exist."""
        known = self._metadata.known(ino) if name in m.ACL_NAMES and self._metadata.has_write_lease(ino) else None
        if known is not None and known.is_dir and known.uid == who.uid and name not in known.access_lists:
            return
        request = m.RemoveXattr(who, ino, name)
        self._seen((await self._metadata.mutate(m.Op.REMOVEXATTR, request, m.Entry)).inode)
