"""The requests of a kernel whose folios have many pages, sent to the real handlers over real services."""

import errno
import os
import struct
import threading
from mmap import PAGESIZE
from types import SimpleNamespace

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.limits import MIB
from shoalfs.fs.base.root import Root
from shoalfs.fs.base.thread_state import ThreadState
from shoalfs.fs.fuse import handlers
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.fuse.kernel_cache import KernelCache, folio_bytes_max
from shoalfs.fs.fuse.last_pages import LastPages
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.mds.messages import ROOT_CREDENTIALS, SetAttr

FOLIO = 4 * PAGESIZE
SIZE = FOLIO + 100  # the file ends in the first page of its second folio
THREAD = 77
PLAIN = bytes(40)  # struct fuse_read_in or fuse_write_in, of a request that concerns the page cache
OF_PAGES = struct.pack("=20xI16x", 1)  # FUSE_WRITE_CACHE


class Linux(KernelCache):
    """One open file. The notifications that a WRITE waits for act on a set of cached folios."""

    def __init__(self, client, number, release):
        super().__init__()
        self.clears_tails, self.folio_bytes_max = True, folio_bytes_max(release)
        self.number, self.file, self.body = number, client.handles.file(number).file, PLAIN
        mapped = MappedPages(client.handles, self, client.vfs.files)
        credentials = SimpleNamespace(processes=SimpleNamespace(of=None))
        self.handlers = handlers.Operations(client.vfs, None, credentials, self, Root(), None, mapped, None)
        self.attributes = client.vfs.attributes
        self.last_pages = LastPages(self.reads_of)
        self.valid = set()  # folios, as ranges of bytes
        self.held = range(0)  # the folio that a WRITE has locked
        self.is_in_call, self.looks_at_reader = False, 0

    def current(self):
        return 0, 1, self.file.ino, self.body, THREAD

    async def reads_of(self, thread, states):
        """The reader sleeps during its READ, and has returned from its call at the third look."""
        self.looks_at_reader += 1
        return ThreadState("S" if self.looks_at_reader == 1 else "R", 0), self.looks_at_reader // 3

    async def running_call(self, ino, ended):
        if not self.is_in_call:
            ended.set()
        return self.is_in_call

    async def extend_by_last_page(self, ino, size_bytes):
        return size_bytes - 1 not in self.held

    async def drop_unheld(self, ino, offset_bytes, length_bytes):
        def is_touched(folio):
            return max(folio.start, offset_bytes) < min(folio.stop, offset_bytes + length_bytes)

        assert not is_touched(self.held), "the WRITE waits for itself"
        self.valid = {folio for folio in self.valid if not is_touched(folio)}

    async def read(self, offset_bytes, size_bytes):
        self.body = PLAIN
        return bytes(await self.handlers.read(self.number, offset_bytes, size_bytes))

    async def write(self, offset_bytes, data, body=PLAIN):
        self.body = body
        assert await self.handlers.write(self.number, offset_bytes, data) == len(data)

    async def write_back_during_a_write(self):
        self.is_in_call = True
        await self.write(FOLIO, b"o" * (self.file.size_bytes - FOLIO), OF_PAGES)

    async def truncate(self, size_bytes):
        request = SetAttr(who=ROOT_CREDENTIALS, ino=self.file.ino, size_bytes=size_bytes)
        await self.handlers._set_attributes(request, None, 0)


@pytest.fixture
async def linux(tmp_path, monkeypatch, request):
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as client:
        client.handles.mappings.is_recording = True
        await client.write_file(b"f", b"o" * SIZE)
        number, _ = await client.open(b"f", os.O_RDWR)
        kernel = Linux(client, number, getattr(request, "param", "7.4.0"))
        monkeypatch.setattr(handlers, "_current", kernel.current)
        yield kernel


async def shortened(linux, size_bytes):
    """Readahead that has seen the former size adds the second folio, although the file now ends within it."""
    await linux.write(SIZE, b"o" * (2 * FOLIO - SIZE))
    await linux.truncate(size_bytes)
    await linux.read(FOLIO, PAGESIZE)
    linux.valid = {range(FOLIO), range(FOLIO, 2 * FOLIO)}


async def failure(call, *arguments):
    with pytest.raises(pyfuse3.FUSEError) as raised:
        await call(*arguments)
    return raised.value.errno


@pytest.mark.parametrize(
    ("release", "size_bytes"), [("5.15.0-91", PAGESIZE), ("7.3.9", PAGESIZE), ("7.4.0-rc1", MIB), ("7.10", MIB)]
)
def test_folios_are_large_from_linux_7_4_on(release, size_bytes):
    assert folio_bytes_max(release) == size_bytes


@pytest.mark.long
@pytest.mark.parametrize(
    ("linux", "offset_bytes", "size_bytes", "is_waited_for"),
    [
        ("7.4", FOLIO, FOLIO, True),
        ("7.4", FOLIO, 3 * PAGESIZE, True),  # its last page lies behind the kernel's size
        ("7.4", FOLIO, PAGESIZE, True),
        ("7.4", FOLIO - PAGESIZE, FOLIO, False),  # several folios, so readahead
        ("7.3", FOLIO, FOLIO, False),
    ],
    indirect=["linux"],
)
async def test_the_reader_of_a_last_folio_is_waited_for(linux, offset_bytes, size_bytes, is_waited_for):
    assert await linux.read(offset_bytes, size_bytes) == b"o" * (SIZE - offset_bytes)
    await linux.last_pages.wait(linux.file.ino)
    assert linux.looks_at_reader == 3 * is_waited_for


async def test_the_retry_of_a_refused_folio_is_answered_but_other_readahead_is_not(linux, nursery, monkeypatch):
    """A program would get the error of the retry, and zeros from a short reply to the readahead."""
    may_end = threading.Event()
    monkeypatch.setattr(linux.attributes, "has_shrunk", lambda ino: True)
    monkeypatch.setattr(linux, "_notify", lambda *_: may_end.wait(60))
    linux.attach(0, int)
    nursery.start_soon(linux.run)
    linux.forget_pages(linux.file.ino)
    try:
        while not linux.may_ignore_short_reads(linux.file.ino):
            await trio.lowlevel.checkpoint()
        assert await failure(linux.read, FOLIO, FOLIO) == errno.ESTALE
        assert await failure(linux.read, 3 * FOLIO, FOLIO) == errno.ESTALE
        assert await failure(linux.read, 2 * FOLIO, FOLIO) == errno.ESTALE
        assert await linux.read(FOLIO, FOLIO) == b"o" * (SIZE - FOLIO)
    finally:
        may_end.set()


@pytest.mark.parametrize("size_bytes", [SIZE, FOLIO + PAGESIZE], ids=["within a page", "at the end of one"])
async def test_zeros_in_a_later_page_of_a_cleared_folio_are_refused(linux, size_bytes):
    await shortened(linux, size_bytes)
    await linux.write_back_during_a_write()
    assert await failure(linux.write, FOLIO + PAGESIZE, bytes(3 * PAGESIZE) + b"next folio") == errno.EINTR
    assert linux.file.size_bytes == size_bytes


@pytest.mark.parametrize("size_bytes", [SIZE, FOLIO + PAGESIZE], ids=["within a page", "at the end of one"])
async def test_a_folio_that_may_be_cleared_after_a_write_to_a_later_page_is_dropped(linux, size_bytes):
    await shortened(linux, size_bytes)
    await linux.write(FOLIO + 2 * PAGESIZE, b"data")
    assert linux.valid == {range(FOLIO)}


@pytest.mark.parametrize(("linux", "was_shortened"), [("7.4", False), ("7.3", True)], indirect=["linux"])
async def test_zeros_behind_the_last_page_pass_if_no_folio_can_reach_there(linux, was_shortened):
    await (shortened(linux, SIZE) if was_shortened else linux.read(FOLIO, PAGESIZE))
    await linux.write_back_during_a_write()
    await linux.write(FOLIO + PAGESIZE, bytes(10))
    assert linux.file.size_bytes == FOLIO + PAGESIZE + 10


@pytest.mark.parametrize("size_bytes", [FOLIO - 100, SIZE], ids=["before that folio", "within it"])
async def test_a_write_does_not_wait_for_the_large_folio_that_it_holds(linux, size_bytes):
    """Readahead of it has failed, so it is not valid."""
    await shortened(linux, size_bytes)
    linux.valid, linux.held = {range(FOLIO)}, range(FOLIO, 2 * FOLIO)
    await linux.write(size_bytes, b"n" * (2 * FOLIO - 10 - size_bytes))
    assert linux.valid == (set() if size_bytes < FOLIO else {range(FOLIO)})
