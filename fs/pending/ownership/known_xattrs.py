"""KnownXattrs: what this mount's steps have made of the extended attributes of files. Pure.

The mount caches no values. But a step has to predict its outcome: how much room the attributes take afterwards, and
whether the value changes at all, because otherwise the ctime stays. That is known for a file without attributes, and
from then on for as long as nothing but such steps changes the file.
"""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.mds import messages as m

_FILES_MAX: Final = 16_384


class _Value(NamedTuple):
    size_bytes: int
    hashed: int


class _File(NamedTuple):
    state: tuple[int, int]  # the ctime and the room that the attributes take: any other change moves the first
    values: Mapping[bytes, _Value]


_Files = OrderedDict[InodeId, _File]


class KnownXattrs:
    """Remembers the extended attributes that steps have set, for the _FILES_MAX files that were changed last."""

    def __init__(self) -> None:
        self._files = _Files()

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
        if len(self._files) > _FILES_MAX:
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
