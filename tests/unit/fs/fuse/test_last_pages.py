"""A file does not grow while a reader has its old last page, and no other reader delays it."""

import mmap
import struct
from types import SimpleNamespace

import pytest
import trio

from shoalfs.fs.base.thread_state import ENDED, UNKNOWN, ThreadState
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.fuse.last_pages import WAIT_S, LastPages

FILE, THREAD = 5, 77
SLEEPS, RUNNABLE, BLOCKED = (ThreadState(state, 0) for state in "SRD")


@pytest.mark.parametrize(
    ("during_read", "afterwards", "reads", "is_waited_for"),
    [
        (SLEEPS, RUNNABLE, 0, True),
        (SLEEPS, BLOCKED, 0, True),
        (RUNNABLE, RUNNABLE, 0, True),
        (SLEEPS, RUNNABLE, 1, False),  # it computes
        (SLEEPS, BLOCKED, 1, False),  # it writes next, and waits for the inode
        (SLEEPS, ThreadState("R", 2), 0, False),
        (SLEEPS, SLEEPS, 0, False),
        (SLEEPS, ENDED, None, False),
        (RUNNABLE, BLOCKED, 0, False),  # perhaps for the writer's page
        (BLOCKED, RUNNABLE, 0, False),
        (UNKNOWN, RUNNABLE, 0, False),
    ],
)
async def test_who_is_waited_for(autojump_clock, caplog, during_read, afterwards, reads, is_waited_for):
    program = SimpleNamespace(state=during_read, reads=0)

    async def reads_of(thread, states):
        return (program.state, program.reads) if program.state.state in states else None

    pages = LastPages(reads_of)
    if (reader := await pages.reader(THREAD, FILE)) is not None:
        pages.sent(reader)
    program.state, program.reads = afterwards, reads
    await pages.wait(FILE + 1)
    assert trio.current_time() == 0
    for _ in range(2):
        await pages.wait(FILE)
        assert trio.current_time() == WAIT_S * is_waited_for
    assert caplog.text.count(f"inode {FILE}: thread {THREAD} is stalled") == is_waited_for


@pytest.mark.parametrize(("pages", "rest_bytes", "emptied"), [(0, 9, 0), (1, 0, 0), (1, 1, 0), (4, -1, 2)])
def test_a_larger_size_is_stored_from_a_full_page_if_there_is_one(pages, rest_bytes, emptied):
    kernel, sent, size_bytes = KernelCache(), [], pages * mmap.PAGESIZE + rest_bytes
    kernel._notify = lambda code, header, data: sent.append((*struct.unpack("=8xQI4x", header), len(data)))
    kernel.attach(0, int)
    kernel.extend_closed(FILE, size_bytes)
    ((offset_bytes, count, given),) = sent
    assert (offset_bytes // mmap.PAGESIZE, offset_bytes + count, given) == (emptied, size_bytes, count)


async def test_a_read_does_not_wait_for_an_execve(autojump_clock):
    pages = LastPages(lambda thread, states: trio.Event().wait())
    assert await pages.reader(THREAD, FILE) is None
