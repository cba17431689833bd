"""What is told to the kernel waits for pages; what answers the kernel does not wait for that."""

import os
import select
import struct

import pytest
import trio

from shoalfs.chunkserver.client.chunk_client import hash_chunk
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.transport.base.limits import MIB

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
                waiting.start_soon(kernel.drop_pages, (ino,))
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
                await kernel.forgotten_pages(2)
                assert await empty(reading) == [2]
            await trio.sleep(0.05)
            with kernel.reading(2), pytest.raises(BlockingIOError):
                os.read(reading, MIB)
        await kernel.forgotten_pages(1)
        assert 1 in await empty(reading)
        await kernel.detach()
    nursery.cancel_scope.cancel()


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
        kernel.prune([3])
        await kernel.drop_pages((4,))
        await kernel.forgotten_pages(5)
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
