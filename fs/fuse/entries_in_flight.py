"""EntriesInFlight: inodes that replies have named, and that the kernel may not have built yet.

The kernel builds an inode from the reply to a lookup, a create or a listing when the program's thread runs next. Until
then it answers an invalidation with ENOENT, and afterwards it caches the attributes of the reply. So a recall waits for
such an inode, and invalidates it again (:meth:`KernelCache.forget_arriving`).

ENOENT may also mean that the kernel has dropped the inode since. The reply is known to be processed when its thread has
sent another request, sleeps, or has ended. Of a thread in another PID namespace nothing is known, so the wait is short.
"""

import struct
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Set
from itertools import cycle
from pathlib import Path
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.fs.native.interface import Threads

UNSEEN_THREAD_S: Final = 0.1  # a period of the CPU limit of a container
THREADS_MAX: Final = 1024
SENT_ENTRY: Final = struct.Struct("=QdQ")  # of fs/native/core/askers.c: thread, age in seconds, inode


def may_run(thread: int) -> bool:
    """Whether it is runnable, or waits for a lock or for memory."""
    try:
        return Path(f"/proc/{thread}/stat").read_bytes().rpartition(b") ")[2][:1] in (b"R", b"D")
    except (FileNotFoundError, ProcessLookupError):
        return False
    except OSError:
        return True


class EntriesInFlight:
    """The last such reply to each of the last THREADS_MAX threads. The native extension records its own."""

    def __init__(self, threads: Threads, clock: Callable[[], float] = time.monotonic) -> None:
        self._threads = threads
        self._clock = clock
        self._last: OrderedDict[int, tuple[float, int, Collection[InodeId]]] = OrderedDict()
        self._unseen = cycle(range(-THREADS_MAX, 0))  # keys for the threads that all have the number 0

    def sent(self, thread: int, inodes: Collection[InodeId]) -> None:
        """A reply with attributes that the kernel may cache is being sent to the thread (0: unknown)."""
        self._last[key := thread or next(self._unseen)] = self._clock(), self._threads.listen_to(thread), inodes
        self._last.move_to_end(key)
        if len(self._last) > THREADS_MAX:
            self._last.popitem(last=False)

    def among(self, inodes: Set[InodeId], within_s: float) -> set[InodeId]:
        """Replies that are older than ``within_s`` count as processed."""
        native = SENT_ENTRY.iter_unpack(self._threads.entries_sent(within_s))
        replies: list[tuple[int, float, Collection[InodeId]]] = [(who, age_s, (ino,)) for who, age_s, ino in native]
        now_s = self._clock()
        for key, (sent_s, since, named) in reversed(self._last.items()):
            if now_s - sent_s >= within_s:
                break
            if not self._threads.has_asked(thread := max(key, 0), since):
                replies.append((thread, now_s - sent_s, named))
        found: set[InodeId] = set()
        for thread, age_s, named in replies:
            if not inodes.isdisjoint(named) and (may_run(thread) if thread else age_s < UNSEEN_THREAD_S):
                found.update(named)
        return found & inodes
