"""A directory's layout as extended attributes: how files created in it are stored. Pure.

``trusted.shoal.inline_bytes`` (how large a file may grow inside its inode) and ``trusted.shoal.chunk_bytes`` (its
chunk size) are fields of the inode record, which root reads and sets as decimal numbers. ``trusted.shoal.pool`` is
the name of the pool that takes the chunks. They apply to what is created in the directory from then on, including
directories. A file has a pool, too, which takes what is written to it from then on. They are not listed, so that
copying a tree with its attributes does not copy layouts.
"""

import errno
from collections.abc import Sequence
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import BLOCK_BYTES, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, INLINE_BYTES_MAX
from shoalfs.mds.messages import OBJECT_STORE, Inode, Pool

PREFIX: Final = b"trusted.shoal."
_POOL: Final = PREFIX + b"pool"
_FIELDS: Final = {PREFIX + b"inline_bytes": "inline_bytes_max", PREFIX + b"chunk_bytes": "chunk_bytes"}


def is_layout(name: bytes) -> bool:
    """Whether this is a layout attribute; the whole prefix is reserved for them."""
    return name.startswith(PREFIX)


def read(inode: Inode, name: bytes, pools: Sequence[Pool]) -> bytes:
    """The value of the attribute. Raises ENODATA if the inode has no such attribute."""
    if name == _POOL and (inode.is_dir or inode.is_file):
        if (found := next((pool.name for pool in pools if pool.id == inode.pool), None)) is None:
            raise PosixError(errno.ENODATA, "its pool was removed after the snapshot")
        return found.encode()
    if not inode.is_dir or name not in _FIELDS:
        raise PosixError(errno.ENODATA)
    return b"%d" % getattr(inode, _FIELDS[name])


def change(inode: Inode, name: bytes, value: bytes, pools: Sequence[Pool]) -> dict[str, object]:
    """The inode's fields that change when the attribute is set. Raises EOPNOTSUPP unless it is a layout attribute that
    the inode may have, EINVAL for a value out of range or an unknown pool, EBUSY for a pool that is being removed."""
    if not (inode.is_dir and name in _FIELDS) and not ((inode.is_dir or inode.is_file) and name == _POOL):
        raise PosixError(errno.EOPNOTSUPP)
    if name == _POOL:
        chosen = [pool for pool in pools if pool.name.encode() == value]
        if not chosen:
            raise PosixError(errno.EINVAL)
        if chosen[0].closing_epoch:
            raise PosixError(errno.EBUSY, f"pool {chosen[0].name} is being removed")
        if chosen[0].media == OBJECT_STORE:
            raise PosixError(errno.EINVAL, f"pool {chosen[0].name} is an object store: no file begins there")
        return {"pool": chosen[0].id}
    number = int(value) if value.isdigit() and len(value) <= len(str(CHUNK_BYTES_MAX)) else -1
    if name.endswith(b"inline_bytes"):
        fits = 0 <= number <= INLINE_BYTES_MAX
    else:
        fits = CHUNK_BYTES_MIN <= number <= CHUNK_BYTES_MAX and number % BLOCK_BYTES == 0
    if not fits:
        raise PosixError(errno.EINVAL)
    return {_FIELDS[name]: number}
