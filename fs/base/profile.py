"""Where the time of a mount goes, as the mount records it for `shoal profile`.

The command reads an extended attribute of the mount's root, whose name it makes up: ATTRIBUTE, then hex digits. The
first read begins a profile; each read returns a :class:`Profile` of the time since, as JSON. With LAST behind the name
it includes the files; with END it ends the profile, as does LEASE_S without a read. So the mount needs no socket, and a
command that is killed leaves nothing behind. Every read can be repeated: programs do that to learn a value's size.
"""

import heapq
from collections import defaultdict
from typing import Final

import msgspec

ATTRIBUTE: Final = b"system.shoal.profile."
LAST: Final = b".last"
END: Final = b".end"
LEASE_S: Final = 10.0
FILES_SHOWN_MAX: Final = 10
FILES_KEPT: Final = 4_096  # the slowest; up to as many others are candidates


class Spent(msgspec.Struct):
    """Time that was spent on requests of one kind. Requests overlap, so it may be more than the time that passed."""

    requests: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0

    def add(self, took_s: float) -> None:
        self.requests += 1
        self.total_s += took_s
        self.longest_s = max(self.longest_s, took_s)


class SlowFile(msgspec.Struct, frozen=True):
    """``path``: from the mount's root; None if the mount knows no name of it."""

    ino: int
    path: bytes | None
    spent: Spent


class Profile(msgspec.Struct, frozen=True):
    """``passed_s``: since the profile began. ``user_s`` and ``system_s``: processor time of the mount's process.
    ``requests``: those of the kernel, by kind; ``unanswered``: how many more are in progress; ``native``: how many the
    native extension has answered. ``called``: requests to servers and their seconds, by method. ``files``: only in the
    last answer."""

    passed_s: float
    user_s: float
    system_s: float
    requests: dict[str, Spent]
    unanswered: int
    native: int
    called: dict[str, tuple[int, float]]
    files: list[SlowFile]


class Recording:
    """The kernel's requests, by kind and by inode. Of a scan over millions of files only the slowest are kept: a file
    that is dropped begins at zero when it is used again."""

    def __init__(self) -> None:
        self.requests = defaultdict[str, Spent](Spent)
        self._files = defaultdict[int, Spent](Spent)

    def add(self, kind: str, ino: int, took_s: float) -> None:
        """``ino`` 0: the request is for no file."""
        self.requests[kind].add(took_s)
        if ino:
            self._files[ino].add(took_s)
            if len(self._files) >= 2 * FILES_KEPT:
                self._files = defaultdict(Spent, self.slowest(FILES_KEPT))

    def slowest(self, count: int) -> dict[int, Spent]:
        """By inode, the slowest first."""
        return dict(heapq.nlargest(count, self._files.items(), key=lambda item: item[1].total_s))
