"""UserReports: tells each user what concerns them on this mount: its waits, their limits, and what they have lost.

It answers attributes of `host/mount_attributes.py`; only the limits need the cluster. Root and the mount's owner get
the losses of all users. Everybody gets only those below the directory that they ask: a container sees one directory of
a mount that others use too, and may have a root of its own. Other users get no name that they could not list.
"""

import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import msgspec

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.base.loss_list import Loss, Place
from shoalfs.fs.vfs import uncommitted
from shoalfs.fs.vfs.parts import Parts
from shoalfs.host.mount_attributes import ACKNOWLEDGE, LIMITS, LOSSES, WAITS, LossPage, LostChange, OwnLimit
from shoalfs.mds.messages import Credentials

log = logging.getLogger("shoal.fs.losses")

_LOSSES_AFTER: Final = re.compile(re.escape(LOSSES) + rb"\.([0-9]{1,18})")
_ACKNOWLEDGE_UP_TO: Final = re.compile(re.escape(ACKNOWLEDGE) + rb"\.([0-9]{1,18})")
_PAGE_BYTES: Final = 40_000  # an attribute has 64 KiB, for these, one more change, and the names of fences
_FENCED_MAX: Final = 100
_ELSEWHERE: Final = b"?"


class UserReports:
    """Answers the attributes ``system.shoal.*`` with a user's waits, limits and losses. ``top`` is the mount's root."""

    def __init__(self, parts: Parts, top: InodeId, limits_of: Callable[[int], Awaitable[list[OwnLimit]]]) -> None:
        core = parts.core
        self._parts = parts
        self._limits_of = limits_of
        self._session = core.session
        self._fence = core.files.fence
        self._losses = core.files.losses
        self._top = top

    async def get(self, who: Credentials, ino: InodeId, name: bytes) -> bytes | None:
        """Return the value of a report's attribute, or None if the name is not one of them. Raises ShoalError."""
        if not name.startswith(b"system.shoal."):
            return None
        uid = who.uid
        if name == WAITS:
            held = uncommitted.count(self._parts.core, self._parts.pending)
            return msgspec.json.encode(msgspec.structs.replace(held, waits=self._session.outages.described()))
        if name == LIMITS:
            return msgspec.json.encode(await self._limits_of(uid))
        if name == ACKNOWLEDGE:
            return msgspec.json.encode((self._lift(uid, ino), self._fence.names()))
        if found := _ACKNOWLEDGE_UP_TO.fullmatch(name):
            return msgspec.json.encode(self._acknowledge(uid, ino, int(found[1])))
        if found := _LOSSES_AFTER.fullmatch(name):
            return msgspec.msgpack.encode(self._page(who, ino, int(found[1])))
        return None

    def _visible(self, uid: int, directory: InodeId) -> Iterator[Loss]:
        is_admin = _is_admin(uid)
        for loss in self._losses:
            is_below = directory == self._top or any(directory in place.inos for place in loss.places)
            if is_below and (is_admin or loss.uid == uid):
                yield loss

    def _left_out(self, uid: int, directory: InodeId) -> dict[int, int]:
        """Return how many losses of each user did not fit into the list, as far as the caller may know.

        Their directories are not known, so they count for the whole mount.
        """
        counts = self._losses.left_out if directory == self._top else {}
        return {user: count for user, count in counts.items() if user == uid or _is_admin(uid)}

    def _is_searching(self, uid: int) -> bool:
        return any(not loss.is_named for loss in self._visible(uid, self._top))

    def _page(self, who: Credentials, directory: InodeId, after: int) -> LossPage:
        uid = who.uid
        visible, changes, room_bytes = list(self._visible(uid, directory)), [], _PAGE_BYTES
        later = [loss for loss in visible if loss.number > after]
        for loss in later:
            changes.append(change := self._shown(loss, who, directory))
            if (room_bytes := room_bytes - len(msgspec.msgpack.encode(change))) < 0:
                break
        left_out = sum(self._left_out(uid, directory).values())
        own = self._fence.names(None if _is_admin(uid) else uid)
        return LossPage(
            tuple(changes),
            has_more=len(changes) < len(later),
            count=len(visible) + left_out,
            is_searching=self._is_searching(uid),
            fenced=own[:_FENCED_MAX],
            last=self._losses.last,
        )

    def _shown(self, loss: Loss, who: Credentials, directory: InodeId) -> LostChange:
        def path(place: Place) -> bytes:
            if not _is_admin(who.uid):
                if loss.is_linked:
                    return b"#%d" % place.inos[-1]
                was_below, place = directory in place.inos, place.seen_by(who, directory)
                if was_below and directory not in place.inos:
                    return place.as_far_as_known()
            if (below := place.below(directory)) or directory != self._top:
                return below or _ELSEWHERE
            if place.inos[0] == ROOT_INODE:  # it has left the subdirectory that is mounted
                place = Place(place.inos[-1:], place.names[len(place.inos) - 1 :])
            return place.as_far_as_known()

        user = None if loss.uid == ANY_USER else loss.uid
        return LostChange(loss.number, user, loss.call, loss.at_ns, tuple(map(path, loss.places)))

    def _acknowledge(self, uid: int, directory: InodeId, last: int) -> bool:
        """Acknowledge the caller's losses up to number ``last``, and return whether that was done.

        It does nothing if the caller has yet to see a later loss.
        """
        if any(loss.number > last for loss in self._visible(uid, self._top)):
            return False
        # One whose path is still being searched stays, or the log would never name it.
        seen = [loss for loss in self._visible(uid, directory) if loss.is_named]
        self._losses.remove(seen, self._left_out(uid, directory))
        if seen:
            log.warning("user %d has acknowledged %d lost changes", uid, len(seen))
        self._lift(uid, directory)
        if directory == self._top and _is_admin(uid):
            self._session.lost_locks.acknowledge()
        self._session.renew_soon()
        return True

    def _lift(self, uid: int, directory: InodeId) -> tuple[str, ...]:
        """Lift the caller's fences, and return their names.

        A loss does not name its job, so one that the caller cannot see from this directory may be the reason for any of
        them.
        """
        sees_all = list(self._visible(uid, directory)) == list(self._visible(uid, self._top))
        return self._fence.acknowledge(uid) if sees_all else ()


def _is_admin(uid: int) -> bool:
    return uid in (0, os.geteuid())
