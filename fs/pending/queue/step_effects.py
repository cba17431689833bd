"""What a step does to inodes, as the leader will do it (`mds/ops/namespace/`), and which steps are plain enough. Pure.

Only the leader counts versions, apart from the data version of a file. The parent of a file with several names or none
stays as it is, too: only quotas need it.
"""

import stat
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NAME_BYTES_MAX, PATH_BYTES_MAX, TIME_NS_MAX, TIME_NS_MIN
from shoalfs.fs.meta.new_inodes import new_inode
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import acl_after_chmod

_SET_ID: Final = stat.S_ISUID | stat.S_ISGID
_ID_MAX: Final = (1 << 32) - 2
_FIRST_COOKIE: Final = 3
_XATTR_FILES_MAX: Final = 16_384
_LISTS_BYTES_MAX: Final = 512  # so that the inodes of a whole batch fit into one reply


def is_allowed(who: m.Credentials) -> bool:
    """Whether the leader will find no permission missing: it does not check again what a kernel has checked."""
    return (who.uid == 0 or who.is_checked) and 0 <= who.uid <= _ID_MAX and 0 <= who.gid <= _ID_MAX


def is_name(name: bytes) -> bool:
    return 0 < len(name) <= NAME_BYTES_MAX and name not in (b".", b"..") and b"/" not in name and b"\0" not in name


def is_target(target: bytes) -> bool:
    """Whether this is a valid target of a symlink."""
    return 0 < len(target) <= PATH_BYTES_MAX and b"\0" not in target


def is_small(inode: m.Inode) -> bool:
    return len(inode.acl) + len(inode.default_acl) <= _LISTS_BYTES_MAX


def new_directory(parent: m.Inode, request: m.Mkdir, ino: InodeId, at_ns: int) -> m.Inode:
    """:func:`~shoalfs.fs.pending.queue.file_record.can_be_made` must hold for ``parent``; likewise for a symlink."""
    mode = stat.S_IFDIR | request.mode & (0o777 | stat.S_ISVTX)
    return replace(new_inode(parent, request.who, ino, mode, request.umask, at_ns), nlink=2, next_cookie=_FIRST_COOKIE)


def new_symlink(parent: m.Inode, request: m.Symlink, ino: InodeId, at_ns: int) -> m.Inode:
    return replace(new_inode(parent, request.who, ino, stat.S_IFLNK | 0o777, 0, at_ns), size_bytes=len(request.target))


def with_entries(directory: m.Inode, at_ns: int, more: int, subdirectories: int = 0) -> m.Inode:
    """The directory after its names have changed; it has ``more`` entries than before."""
    size_bytes, nlink = directory.size_bytes + more, directory.nlink + subdirectories
    return replace(directory, size_bytes=size_bytes, nlink=nlink, mtime_ns=at_ns, ctime_ns=at_ns)


def with_file(directory: m.Inode, directory_ns: int) -> m.Inode:
    """The directory with a file that was named at this time, perhaps before its last change."""
    if directory_ns > directory.ctime_ns:
        return with_entries(directory, directory_ns, 1)
    return replace(directory, size_bytes=directory.size_bytes + 1)


def linked(inode: m.Inode, at_ns: int) -> m.Inode:
    return replace(inode, nlink=inode.nlink + 1, ctime_ns=at_ns)


def unlinked(inode: m.Inode, at_ns: int) -> m.Inode:
    return replace(inode, nlink=0 if inode.is_dir else inode.nlink - 1, ctime_ns=at_ns)


def renamed(source: m.Inode, target: m.Inode, moved: m.Inode, replaced: m.Inode | None, at_ns: int) -> list[m.Inode]:
    """The moved inode, the replaced one if any, and the directories. A directory is only moved within its parent, and
    none is replaced."""
    moved = replace(moved, ctime_ns=at_ns, parent=target.ino if moved.nlink == 1 else moved.parent)
    changed = [moved, *(() if replaced is None else (unlinked(replaced, at_ns),))]
    more = int(replaced is None)
    if source.ino == target.ino:
        return [*changed, with_entries(source, at_ns, more - 1)]
    return [*changed, with_entries(source, at_ns, -1), with_entries(target, at_ns, more)]


def with_attributes(inode: m.Inode, request: m.SetAttr, at_ns: int) -> m.Inode | None:
    """Return the inode as a SETATTR leaves it, or None if the request is not that plain.

    It is not if it truncates, concerns capabilities or the set-id bits of a file, or is invalid.
    """
    has_set_id = not inode.is_dir and (inode.mode | (request.mode or 0)) & _SET_ID
    if request.size_bytes is not None or has_set_id or inode.xattr_bytes:
        return None
    fields: dict[str, Any] = {}
    if request.mode is not None:
        fields["mode"] = stat.S_IFMT(inode.mode) | request.mode & 0o7777
        fields["acl"] = acl_after_chmod(inode.acl, request.mode)
    for name, number in (("uid", request.uid), ("gid", request.gid)):
        if number is not None:
            if not 0 <= number <= _ID_MAX:
                return None
            fields[name] = number
    for name, time_ns in (("atime_ns", request.atime_ns), ("mtime_ns", request.mtime_ns)):
        if time_ns is not None:
            if time_ns != m.NOW and not TIME_NS_MIN <= time_ns <= TIME_NS_MAX:
                return None
            fields[name] = at_ns if time_ns == m.NOW else time_ns
    return replace(inode, ctime_ns=at_ns, **fields) if fields else None


def written(inode: m.Inode, request: m.CommitInline, at_ns: int) -> m.Inode:
    """The inode after this commit, whose patches have rising offsets. Its ctime rises: programs rely on that."""
    end_bytes = request.patches[-1].offset_bytes + len(request.patches[-1].data) if request.patches else 0
    size_bytes, used_bytes = (0, 0) if request.replaces else (inode.size_bytes, inode.used_bytes)
    return replace(
        inode,
        size_bytes=max(size_bytes, end_bytes),
        used_bytes=max(used_bytes, end_bytes),
        mtime_ns=request.written_ns,
        ctime_ns=max(at_ns, inode.ctime_ns + 1),
        data_version=inode.data_version + 1,
    )


class _Value(NamedTuple):
    size_bytes: int
    hashed: int


class _File(NamedTuple):
    state: tuple[int, int]  # the ctime and the room that the attributes take: any other change moves the first
    values: Mapping[bytes, _Value]


class KnownXattrs:
    """Remembers the extended attributes that steps have set, for the _XATTR_FILES_MAX files that were changed last.

    The mount caches no values. But a step has to predict its outcome: how much room the attributes take afterwards, and
    whether the value changes at all, because otherwise the ctime stays. That is known for a file without attributes,
    and from then on for as long as nothing but such steps changes the file.
    """

    def __init__(self) -> None:
        self._files = OrderedDict[InodeId, _File]()

    def can_predict(self, inode: m.Inode, request: m.SetXattr) -> bool:
        """Whether the request certainly succeeds, and changes a value."""
        values = self._values(inode)
        is_small = inode.is_file and not inode.is_sealed and request.fits_step(inode)
        return is_small and values is not None and values.get(request.name) != _value(request)

    def set(self, inode: m.Inode, request: m.SetXattr, at_ns: int) -> m.Inode:
        """The file after a request for which :meth:`can_predict` holds."""
        values = {**(self._values(inode) or {}), request.name: _value(request)}
        size_bytes = sum(len(name) + value.size_bytes for name, value in values.items())
        self._files[inode.ino] = _File((at_ns, size_bytes), values)
        self._files.move_to_end(inode.ino)
        if len(self._files) > _XATTR_FILES_MAX:
            self._files.popitem(last=False)
        return replace(inode, xattr_bytes=size_bytes, ctime_ns=at_ns)

    def has_all(self, inode: m.Inode) -> bool:
        """Whether the file has no attributes but those of steps, which no write removes."""
        return self._values(inode) is not None

    def lacks(self, inode: m.Inode, name: bytes) -> bool:
        """Whether the file is known not to have it. The kernel asks for `security.capability` before a write."""
        return not inode.xattr_bytes or name not in (self._values(inode) or (name,))

    def _values(self, inode: m.Inode) -> Mapping[bytes, _Value] | None:
        if not inode.xattr_bytes:
            return {}
        file = self._files.get(inode.ino)
        return file.values if file is not None and file.state == (inode.ctime_ns, inode.xattr_bytes) else None


def _value(request: m.SetXattr) -> _Value:
    return _Value(len(request.value), hash(request.value))
