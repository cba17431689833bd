"""LastPages: the threads that may still copy from the last page of a file, although that page was dropped.

read(2) first takes a page, then checks the size, and then copies (filemap_read() in Linux's mm/filemap.c). If the page
is dropped and the file grows in between, the program gets the zeros behind the former end.

Readahead fills nearly all pages, and a thread that has waited for it looks for the page again. But a write(2) to a part
of an uncached page leaves an empty one, as does a notification of a larger size. The next reader fills that itself,
keeps it, and sleeps once more if another thread locks it at once (filemap_read_folio()). So does the reader of a folio
whose readahead has failed, which may have many pages.

The rule: a last page counts as dropped only when the call that has filled it has returned. That call needs no other
page, so a WRITE may wait for it. It sleeps interruptibly during its READ, unlike one that waits for readahead.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import ThreadState

log = logging.getLogger("shoal.fs.last_pages")

THREADS_MAX: Final = 1_024  # with more threads, the one with the oldest READ is forgotten
WAIT_S: Final = 1.0  # the longest wait for a thread that has no processor

_COPY_TICKS: Final = 2  # ticks of 10 ms, rounded: for calls that Linux does not count, such as splice(2)
_POLL_S: Final = 0.001


class Reader(NamedTuple):
    """A thread, as it was during its READ."""

    thread: int
    ino: InodeId
    seen: ThreadState
    reads: int


class LastPages:
    """Tracks the threads that were sent a page that is not full.

    ``reads_of`` is as :func:`~shoalfs.fs.base.thread_state.reads_of`.
    """

    def __init__(self, reads_of: Callable[[int, str], Awaitable[tuple[ThreadState, int] | None]]) -> None:
        self._reads_of = reads_of
        self._readers = BoundedDict[int, Reader](THREADS_MAX)

    async def reader(self, thread: int, ino: InodeId) -> Reader | None:
        """Call this before the bytes are read. None: the thread waits for readahead, or is hidden from this process."""
        with trio.move_on_after(WAIT_S):  # the thread may have begun a readahead, and be in execve(2) by now
            if thread and (found := await self._reads_of(thread, "RS")) is not None:
                return Reader(thread, ino, *found)
        return None

    def sent(self, reader: Reader) -> None:
        """The reader gets a page that is not full in this step."""
        self._readers[reader.thread] = reader

    async def wait(self, ino: InodeId) -> None:
        """Wait until the threads that have got the last page so far have copied from it.

        One that is late is only reported: no read can be failed after its reply, and it must not stop the writers.
        """
        deadline_s = trio.current_time() + WAIT_S
        for reader in [one for one in self._readers.values() if one.ino == ino]:
            with trio.move_on_at(deadline_s) as limit:
                while await self._may_copy(reader):  # noqa: ASYNC110 - no event says that a thread has run
                    await trio.sleep(_POLL_S)
            if limit.cancelled_caught:
                log.warning(
                    "inode %d: thread %d is stalled in a read, and may get zeros at the end: check its CPU limit",
                    ino,
                    reader.thread,
                )
            if self._readers.get(reader.thread) is reader:
                del self._readers[reader.thread]

    async def _may_copy(self, reader: Reader) -> bool:
        """Whether the thread may still have to copy from the page.

        The reply has made the thread runnable. One that was not seen to sleep for it may wait for any page now.
        """
        if (found := await self._reads_of(reader.thread, "RD" if reader.seen.state == "S" else "R")) is None:
            return False
        now, reads = found
        return now.cpu_ticks < reader.seen.cpu_ticks + _COPY_TICKS and reads == reader.reads
