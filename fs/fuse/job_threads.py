"""JobThreads: which requests come from the job that `shoal profile -- COMMAND` has started."""

import re
from typing import Final

from shoalfs.fs.base.profile import THREADS_KEPT, Origin

_DEPTH_MAX: Final = 64


class JobThreads:
    """The descendants of the process with this ``thread``. Unless the user ``is_owner`` of the mount, only those that
    run as that user. A thread that has ended, or is outside of the mount's container, counts if it is the user's."""

    def __init__(self, uid: int, thread: int, is_owner: bool) -> None:
        self._uid = uid
        self._is_owner = is_owner
        self._command = _status_field(thread, b"Tgid")
        self._known: dict[int, bool | None] = {}

    def has_sent(self, origin: Origin) -> bool:
        if origin.uid != self._uid and not self._is_owner:
            return False
        if origin.thread not in self._known:
            if len(self._known) >= THREADS_KEPT:
                self._known.clear()
            self._known[origin.thread] = self._descends(origin.thread)
        descends = self._known[origin.thread]
        return origin.uid in (self._uid, Origin().uid) if descends is None else descends

    def _descends(self, thread: int) -> bool | None:
        for _ in range(_DEPTH_MAX):
            parent = _status_field(thread, b"PPid")
            if parent is None:
                return None
            if parent in (0, self._command):
                return bool(parent)
            thread = parent
        return None


def _status_field(thread: int, name: bytes) -> int | None:
    """None if there is no such thread. Not from ``stat``, which waits for an execve(2) that may wait for this mount."""
    try:
        with open(f"/proc/{thread}/status", "rb") as file:
            found = re.search(rb"^%s:\s*(\d+)" % name, file.read(), re.MULTILINE)
    except OSError:
        return None
    return int(found[1]) if found else None
