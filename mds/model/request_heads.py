"""The beginnings of the requests that link chunks. Pure.

The leader looks at each several times before and after it is applied. Most of its bytes are receipts, which only
applying needs. A request whose beginning decodes may still be refused as invalid.
"""

from msgspec import Raw

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds.messages import Extent


class CommitHead(Message, frozen=True, gc=False):
    """The first fields of a CommitExtents."""

    ino: InodeId
    extents: tuple[Extent, ...]
    receipts: Raw
    append: bool = False


class CreateHead(Message, frozen=True, gc=False):
    """The first fields of a Create."""

    who: Raw
    parent: InodeId
    name: bytes
    mode: int
    exclusive: bool
    umask: int = 0
    ino: int = 0
    data: memoryview | None = None
    extents: tuple[Raw, ...] = ()
