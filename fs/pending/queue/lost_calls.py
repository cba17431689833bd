"""Says which calls of programs the entries of the queue stand for, for the list of losses."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_list import Call, Change, Place
from shoalfs.fs.pending.queue.change_queue import request_in
from shoalfs.fs.pending.queue.file_record import Entry, FileRecord
from shoalfs.mds import messages as m

_CALLS: Final[Mapping[type, Call]] = {
    m.Create: Call.CREATE,
    m.Mkdir: Call.MKDIR,
    m.Symlink: Call.CREATE,
    m.Link: Call.LINK,
    m.Unlink: Call.REMOVE,
    m.Rmdir: Call.REMOVE,
    m.Rename: Call.RENAME,
    m.SetAttr: Call.ATTRIBUTES,
    m.SetXattr: Call.ATTRIBUTES,
}


def changes_of(entries: Iterable[Entry], users_of: Callable[[Entry], Collection[int]]) -> Iterator[Change]:
    """Yield the call that each entry stands for, with its users and paths.

    ``entries`` are in the order of their calls. The leader will never know the inodes that they made, so a path through
    such an inode is completed here, as it was at the time of its call.
    """
    made = dict[InodeId, Place]()

    def whole(place: Place) -> Place:
        return place.within(made[place.inos[0]]) if place.inos[0] in made else place

    for entry in entries:
        request = _request_of(entry)
        call = _CALLS.get(type(request), Call.WRITE)
        named = [Place((directory,), (name,)) for directory, name in m.names_of(request)] if request else []
        places = tuple(map(whole, named or [Place((entry.ino,))]))
        if call in (Call.CREATE, Call.MKDIR) or (call is Call.RENAME and entry.ino in made):
            made[entry.ino] = places[-1]
        yield Change(users_of(entry), call, places)


def _request_of(entry: Entry) -> Any:
    """Return the request that an entry stands for, or None for the close of an older file."""
    if isinstance(entry, FileRecord):
        return entry.request if entry.is_pending else None
    assert entry.step is not None
    return request_in(entry.step)
