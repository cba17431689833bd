"""A write is refused only if a write-back has overlapped it, and a page that was cleared later is repaired.

The tests play a kernel that has the fault, over real services.
"""

import errno
import os
from contextlib import nullcontext
from functools import partial
from itertools import count
from mmap import PAGESIZE
from types import SimpleNamespace

import pytest

from harness.in_process.vfs_world import world
from shoalfs.base.errors import PosixError
from shoalfs.client.no_kernel import NoKernel
from shoalfs.fs.fuse.cleared_tails import ClearedTails
from shoalfs.fs.vfs.mapped_pages import MappedPages

SIZE = PAGESIZE + 100
OLD = b"o" * SIZE
ZEROS = bytes(10)


class Linux(NoKernel):
    """One mapped file, whose last page has been read."""

    def __init__(self, client, number, *, has_fault):
        self.client, self.number, self.file = client, number, client.handles.file(number).file
        self.clears_tails, self.folio_bytes_max, self.postponed = has_fault, PAGESIZE, set()
        self.tails = ClearedTails(client.parts.core, self)
        self.tails.filled(self.file.ino, SIZE)
        self.is_in_call, self.waiting, self.told = False, [], []
        self.lock_probes = []  # what runs during each; then the page is found locked

    async def running_call(self, ino, ended):
        self.waiting.append(ended)
        if not self.is_in_call:
            self.end_call()
        return self.is_in_call

    def end_call(self):
        while self.waiting:
            self.waiting.pop().set()

    async def extend_by_last_page(self, ino, size_bytes):
        self.told.append(("size", size_bytes))
        if not self.lock_probes:
            return True
        await self.lock_probes.pop()()
        return False

    async def drop_unheld(self, ino, offset_bytes, length_bytes):
        self.told.append(("drop", offset_bytes // PAGESIZE))

    drop_range = drop_unheld

    async def write_back(self, behind_size=b"", *, during_call=False):
        self.is_in_call = during_call
        accept = partial(MappedPages(self.client.handles, self, self.client.vfs.files).write, self.number, PAGESIZE)
        await self.tails.write_pages(self.number, PAGESIZE, OLD[PAGESIZE:] + behind_size, accept)

    async def write(self, offset_bytes, data, thread=1, *, appends=False):
        accept = partial(self.client.vfs.files.write, self.number, offset_bytes, data)
        await self.tails.write(self.number, offset_bytes, data, accept, thread, appends=appends)

    async def behind_size(self):
        return bytes(await self.file.read(SIZE, 2 * PAGESIZE))


@pytest.fixture
async def linux(tmp_path, request):
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as client:
        client.handles.mappings.is_recording = True
        await client.write_file(b"f", OLD)
        number, _ = await client.open(b"f", os.O_RDWR)
        await client.vfs.files.read(number, 0, 2 * PAGESIZE, fills_pages=True)
        yield Linux(client, number, has_fault=getattr(request, "param", True))


async def failure(call, *arguments):
    with pytest.raises(PosixError) as raised:
        await call(*arguments)
    return raised.value.errno


@pytest.mark.parametrize("linux", [True, False], indirect=True)
@pytest.mark.parametrize("lock", ["free", "held by an earlier call", "held by an fsync"])
async def test_real_zeros_after_a_write_back_are_accepted(linux, lock):
    await linux.write_back(during_call=lock != "free")
    if lock == "held by an fsync":
        linux.tails.syncing(linux.number)
    else:
        linux.end_call()
    await linux.write(SIZE, ZEROS)
    assert await linux.behind_size() == ZEROS


@pytest.mark.parametrize("linux", [False], indirect=True)
async def test_kernel_without_the_fault_has_nothing_refused_or_dropped(linux):
    await linux.write_back(during_call=True)
    await linux.write(SIZE, ZEROS)
    assert (await linux.behind_size(), linux.told) == (ZEROS, [])


@pytest.mark.parametrize(
    ("offset_bytes", "data"),
    [(SIZE, b"\0\0x\0"), (SIZE - len(ZEROS), ZEROS), (2 * PAGESIZE, ZEROS)],
    ids=["not all zero", "before the size", "in the next page"],
)
async def test_overlapped_write_that_cannot_have_been_cleared_passes(linux, offset_bytes, data):
    await linux.write_back(during_call=True)
    await linux.write(offset_bytes, data)
    assert await linux.file.read(offset_bytes, len(data)) == data


async def test_overlapped_zeros_are_refused_and_close_fails_until_the_write_is_repeated(linux):
    rest_bytes = 2 * PAGESIZE - SIZE
    await linux.write_back(during_call=True)
    assert await failure(linux.write, SIZE, bytes(rest_bytes) + b"next page") == errno.EINTR
    assert await linux.behind_size() == b""
    for offset_bytes, data in [(0, b"elsewhere"), (SIZE, b"r" * rest_bytes), (2 * PAGESIZE, b"other bytes")]:
        await linux.write(offset_bytes, data, thread=1 if offset_bytes == SIZE else 2)
        with pytest.raises(PosixError, match="not repeated"):
            linux.tails.check_repeated(linux.number)
    await linux.write(2 * PAGESIZE, b"next page")
    linux.tails.check_repeated(linux.number)


@pytest.mark.parametrize("appends", [False, True])
@pytest.mark.parametrize("lengths", [(10,), (11,), (4, 6), (4, 10)], ids=str)
async def test_next_record_of_another_length_is_no_repetition_of_zeros(linux, lengths, appends):
    await linux.write_back(during_call=True)
    assert await failure(linux.write, SIZE, ZEROS) == errno.EINTR
    for length in lengths:
        await linux.write(linux.file.size_bytes, b"r" * length, appends=appends)
    with nullcontext() if lengths == (len(ZEROS),) else pytest.raises(PosixError, match="not repeated"):
        linux.tails.check_repeated(linux.number)


async def test_zeros_are_refused_if_their_write_back_arrives_just_after_them(linux, monkeypatch):
    async def meanwhile(seconds):
        monkeypatch.undo()
        await linux.write_back()

    monkeypatch.setattr("trio.sleep", meanwhile)
    assert await failure(linux.write, SIZE, ZEROS) == errno.EINTR


async def test_zeros_behind_other_bytes_wait_for_their_write_back_although_the_known_size_is_old(linux, monkeypatch):
    """The size that the kernel is known to have does not follow this mount's writes to a file that it watches."""
    changing, looks = linux.client.parts.core.changing, count()

    async def meanwhile(seconds):
        if next(looks) == 5:
            monkeypatch.undo()
            await linux.write_back()

    monkeypatch.setattr(changing, "exposed", lambda file: range(SIZE - 50, 2 * PAGESIZE))
    monkeypatch.setattr("shoalfs.fs.fuse.cleared_tails.trio", SimpleNamespace(sleep=meanwhile))
    assert await failure(linux.write, SIZE - 80, b"n" * 80 + ZEROS) == errno.EINTR


async def test_exposed_page_is_dropped_after_the_size_is_raised_and_only_once(linux):
    assert linux.client.parts.core.changing.exposed(linux.file) == range(SIZE, 2 * PAGESIZE)
    await linux.write(SIZE, b"first")
    await linux.write(SIZE + 5, b"second")
    assert linux.told == [("size", SIZE + 5), ("drop", 1)]
    assert not linux.client.parts.core.changing.exposed(linux.file)


async def test_write_back_of_a_cleared_page_keeps_the_write_and_the_stores(linux):
    """A store that waits for it holds the page's lock, so the mount has to look again."""
    linux.lock_probes = [partial(linux.write_back, b"\0\0\0\0!")]
    await linux.write(SIZE, b"data?")
    assert await linux.behind_size() == b"data!"
    assert linux.told[-1] == ("drop", 1)


async def test_page_that_is_cleared_before_the_kernel_has_raised_its_size_is_dropped(linux):
    await linux.write(SIZE, b"data")
    linux.told.clear()
    await linux.write_back()
    assert (await linux.behind_size(), linux.told) == (b"data", [("drop", 1)])
