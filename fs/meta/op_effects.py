"""The effects of this mount's own mutations on cached names and inodes. Pure."""

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, Final

from msgspec import Struct, field

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.fs.meta.lease_table import UNKNOWN, Name, Unknown
from shoalfs.mds import messages as m

CHANGES_ATTRIBUTES: Final[Any] = m.requests_with(m.Effect.ATTRIBUTES)  # each has an `ino`


class Effects(Struct):
    """What one mutation has done to names and inodes.

    ``names`` maps each name to its new inode, to None if the name is gone, or to UNKNOWN if the reply does not say.
    ``stale`` inodes changed in a way that the reply does not say. ``updated`` has inodes as they are now.
    """

    names: dict[Name, InodeId | Unknown | None] = field(default_factory=dict)
    stale: set[InodeId] = field(default_factory=set)
    updated: tuple[m.Inode, ...] = ()


def doubtful(request: Message) -> tuple[set[Name], set[InodeId]]:
    """The names and inodes whose state is unknown after a mutation that failed, or that got no reply."""
    names = set(m.names_of(request))
    inodes = set(map(itemgetter(0), names))
    ino = getattr(request, "ino", None)
    if ino is not None:
        inodes.add(ino)
    return names, inodes


def effects(request: Message, reply: Any) -> Effects:
    """The effects of a mutation that succeeded."""
    if isinstance(request, m.Rename):
        return _renamed(request, reply)
    if isinstance(request, m.PutFile):
        updated = (reply.moved,) if reply.other is None else (reply.moved, reply.other)
        return Effects({(request.parent, request.name): request.ino}, {request.parent}, updated)
    inode = getattr(reply, "inode", None)
    if inode is None:
        return Effects()
    found = Effects(updated=(inode,))
    for name in m.names_of(request):
        found.names[name] = None if isinstance(request, m.Unlink | m.Rmdir) else inode.ino
        if not isinstance(request, m.Create) or reply.created:
            found.stale.add(name[0])
    return found


def added_entries(request: Message, reply: Any) -> Sequence[tuple[InodeId, int]]:
    """Return each directory of a successful mutation, with the change in its number of entries."""
    if isinstance(request, m.Rename):
        is_same = reply.other is not None and reply.other.ino == reply.moved.ino
        stays = is_same or request.flags & (m.RenameFlags.EXCHANGE | m.RenameFlags.WHITEOUT)
        return (request.new_parent, reply.other is None), (request.parent, 0 if stays else -1)
    if isinstance(request, m.Unlink | m.Rmdir):
        return ((request.parent, -1),)
    is_new = getattr(reply, "created", True) and getattr(reply, "other", None) is None
    return [(directory, is_new) for directory, _ in names_of(request)]


def _renamed(request: m.Rename, reply: m.Renamed) -> Effects:
    old, new = names_of(request)
    updated = (reply.moved,) if reply.other is None else (reply.moved, reply.other)
    if reply.other is not None and reply.other.ino == reply.moved.ino:
        return Effects(updated=updated)  # two names of one inode: both stay
    left: InodeId | Unknown | None = None
    if request.flags & m.RenameFlags.EXCHANGE and reply.other is not None:
        left = reply.other.ino
    elif request.flags & m.RenameFlags.WHITEOUT:
        left = UNKNOWN
    return Effects({old: left, new: reply.moved.ino}, {old[0], new[0]}, updated)


def names_of(request: Message) -> Sequence[Name]:
    """The names that a request looks up or changes."""
    if isinstance(request, m.Lookup):
        return ((request.parent, request.name),)
    return request.items if isinstance(request, m.LookupMany) else m.names_of(request)
