"""What is told to the kernel waits for pages; what answers the kernel does not wait for that."""

import os
import select
import struct

import pytest
import trio
import trio.testing

from shoalfs.base.limits import MIB
from shoalfs.chunkserver.client.chunk_client import hash_chunk
from shoalfs.fs.fuse.kernel_cache import KernelCache

MANY = 100  # more than there are threads
SOON_S = 10.0


@pytest.fixture
def full_pipe():
    """In the place of /dev/fuse: who writes waits, as for a page that is locked, until something is read."""
    reading, writing = os.pipe()
    yield reading, writing
    os.close(reading)
    os.close(writing)


def fill(writing: int) -> None:
    os.set_blocking(writing, False)
    try:
        while True:
            os.write(writing, bytes(4096))
    except BlockingIOError:
        os.set_blocking(writing, True)


async def empty(reading: int) -> list[int]:
    """Read until nothing comes any more; returns the inodes that were named."""
    os.set_blocking(reading, False)
    found = b""
    quiet = 0
    while quiet < 10:
        try:
            found += os.read(reading, MIB)
            quiet = 0
        except BlockingIOError:
            quiet += 1
            await trio.sleep(0.02)
    found = found.lstrip(b"\0")
    size = struct.calcsize("=IiQQqq")
    return [struct.unpack_from("=IiQQqq", found, start)[3] for start in range(0, len(found), size)]


async def recall(kernel, ino):
    kernel.forget_pages(ino)
    await kernel.wait_for_recalled_pages([ino])


async def drop(kernel, ino):
    kernel.forget_pages(ino)
    await kernel.wait_for_pages(ino)


async def test_ranges_are_dropped_alone_unless_all_pages_are_stale(full_pipe, nursery):
    reading, writing = full_pipe
    kernel = KernelCache()
    kernel.attach(writing, int)
    kernel.forget_range(1, 8_192, 5)
    kernel.forget_range(1, 0, 7)
    kernel.forget_range(2, 0, 7)
    kernel.forget_pages(2)
    kernel.forget_pages(3)
    kernel.forget_range(3, 0, 7)
    for number in range(MANY):
        kernel.forget_range(4, number, 1)
    nursery.start_soon(kernel.run)
    for ino in (1, 2, 3, 4):
        await kernel.wait_for_pages(ino)
    sent = sorted(one[3:] for one in struct.iter_unpack("=IiQQqq", os.read(reading, MIB)))
    assert sent == [(1, 0, 7), (1, 8_192, 5), (2, 0, 0), (3, 0, 0), (4, 0, 0)]


@pytest.mark.long
async def test_pages_that_are_locked_keep_nothing_else_waiting(full_pipe, nursery):
    reading, writing = full_pipe
    kernel = KernelCache()
    kernel.attach(writing, int)
    kernel.allow_names()
    os.read(reading, MIB)
    fill(writing)
    nursery.start_soon(kernel.run)
    with trio.fail_after(SOON_S):
        async with trio.open_nursery() as waiting:
            for ino in range(1, MANY):
                waiting.start_soon(recall, kernel, ino)
        await hash_chunk(bytes(MIB))  # as for the answer that the reader of such a page waits for
        assert sorted(await empty(reading)) == list(range(1, MANY)), (
            "what could not be dropped at once is dropped later"
        )
        await kernel.detach()
    nursery.cancel_scope.cancel()


async def test_no_thread_is_sent_after_a_page_that_a_read_holds(full_pipe, nursery):
    """It could not be killed, and neither could the process."""
    reading, writing = full_pipe
    kernel = KernelCache()
    kernel.attach(writing, int)
    kernel.allow_names()
    os.read(reading, MIB)
    os.set_blocking(reading, False)
    nursery.start_soon(kernel.run)
    with trio.fail_after(SOON_S):
        with kernel.reading(1):
            with kernel.reading(1):
                kernel.forget_pages(1)
                await drop(kernel, 2)
                assert await empty(reading) == [2]
            await trio.sleep(0.05)
            with kernel.reading(2), pytest.raises(BlockingIOError):
                os.read(reading, MIB)
        await drop(kernel, 1)
        assert 1 in await empty(reading)
        await kernel.detach()
    nursery.cancel_scope.cancel()


async def test_reads_behind_the_end_are_answered_after_those_before_them():
    """The kernel takes the size from the first short reply, and ignores the others."""
    kernel, answered, begun = KernelCache(), [], trio.Event()

    async def behind(offset_bytes, task_status):
        with kernel.reading(1, offset_bytes) as reading:
            task_status.started()
            await begun.wait()
            await reading.wait_turn()
            answered.append(offset_bytes)

    with kernel.reading(2, 0), kernel.reading(1, 9 * MIB):
        async with trio.open_nursery() as reads:
            with kernel.reading(1, 0):
                for number in range(8, 0, -1):
                    await reads.start(behind, number * MIB)
                begun.set()
                await trio.sleep(0.01)
                answered.append(0)
    assert answered == [number * MIB for number in range(9)]


async def test_pages_that_a_recall_has_left_are_dropped_when_the_reads_pause(nursery, autojump_clock):
    """The call that was held up goes on with further READs, whose short replies the kernel must not ignore."""
    kernel = KernelCache()
    nursery.start_soon(kernel.run)
    for reads, is_dropped in ((10, False), (100, True)):
        with kernel.reading(1):
            await recall(kernel, 1)
        for _ in range(reads):
            await trio.sleep(0.05)
            with kernel.reading(1):
                await trio.sleep(0.01)
        assert kernel.is_forgetting(1) != is_dropped, "they do not wait for ever"
        await trio.sleep(0.5)
        assert not kernel.is_forgetting(1)


async def test_pages_are_not_dropped_among_the_retries_of_a_refused_read(nursery, autojump_clock):
    """The last one gets a short reply, however slowly they come."""
    kernel = KernelCache()
    nursery.start_soon(kernel.run)
    with kernel.reading(1):
        await recall(kernel, 1)
        kernel.refuse_read(1, 0, MIB)
    for offset_bytes in range(0, MIB, 4096):
        with kernel.reading(1, offset_bytes):
            await trio.sleep(0.04)
        assert kernel.is_forgetting(1)
    for _ in range(100):
        with kernel.reading(1, MIB - 4096):
            await trio.sleep(0.04)
    assert not kernel.is_forgetting(1), "a page is retried once"


async def test_short_reads_may_be_ignored_until_the_pages_are_dropped(full_pipe, nursery):
    """The kernel may have made a READ before the notification, and deliver it afterwards."""
    reading, writing = full_pipe
    kernel = KernelCache()
    kernel.attach(writing, int)
    fill(writing)
    nursery.start_soon(kernel.run)
    kernel.forget_pages(1)
    assert not kernel.may_ignore_short_reads(1)
    await trio.testing.wait_all_tasks_blocked()
    is_ignoring = kernel.may_ignore_short_reads(1)
    assert await empty(reading) == [1]
    await kernel.wait_for_pages(1)
    assert is_ignoring
    assert not kernel.may_ignore_short_reads(1)


async def test_nothing_is_told_to_a_kernel_that_has_gone(full_pipe, nursery):
    reading, writing = full_pipe
    kernel = KernelCache()
    kernel.attach(writing, int)
    kernel.allow_names()
    nursery.start_soon(kernel.run)
    os.read(reading, MIB)
    await kernel.detach()
    with trio.fail_after(SOON_S):
        kernel.forget_names()
        kernel.forget_attributes(1)
        kernel.forget_pages(2)
        await recall(kernel, 4)
        await drop(kernel, 5)
    os.set_blocking(reading, False)
    with pytest.raises(BlockingIOError):
        os.read(reading, 1)
    nursery.cancel_scope.cancel()


async def test_attributes_are_not_repeated_while_pages_are_invalidated():
    withdrawn = []
    kernel = KernelCache(withdrawn.append)
    for _ in range(2):
        kernel.forget_pages(7)
    assert kernel.is_forgetting(7)
    assert withdrawn == [7]


def test_a_recall_of_names_after_the_unmount_is_no_fault(full_pipe):
    _, writing = full_pipe
    kernel = KernelCache()
    kernel.attach(writing, int)
    kernel.allow_names()
    assert kernel.keeps_names
    with select.epoll() as refusing:  # every write to it is EINVAL, as to a connection that has ended
        os.dup2(refusing.fileno(), writing)
    kernel.forget_names()


@pytest.mark.parametrize(("offset_bytes", "waits"), [(4095, False), (4096, True), (8191, True), (8192, False)])
async def test_a_range_waits_only_for_its_own_reads(autojump_clock, offset_bytes, waits):
    kernel = KernelCache()
    with kernel.reading(5, 4096, 4096), trio.move_on_after(SOON_S) as limit:
        await kernel.drop_range(5, offset_bytes, 1)
    assert limit.cancelled_caught == waits
