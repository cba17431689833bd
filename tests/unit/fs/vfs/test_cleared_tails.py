"""A write that may have lost its bytes in the kernel is refused once, and no other write is."""

import errno
from mmap import PAGESIZE
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.vfs import cleared_tails

INO = InodeId(7)
SIZE = PAGESIZE + 100
ZEROS = bytes(10)


def mapped_file(wait_for_pages=None):
    """Return the checker for a mapped file. The mount is dropping its pages."""

    async def are_dropped(ino):
        await trio.lowlevel.checkpoint()

    core = Mock()
    core.handles.mappings.given = {INO: SimpleNamespace(cleared_tail=None)}
    core.kernel = SimpleNamespace(is_recent=lambda: True, wait_for_pages=wait_for_pages or are_dropped)
    core.changing = SimpleNamespace(is_dropping=lambda ino: True, size_bytes_min=lambda ino: SIZE)
    return cleared_tails.ClearedTails(core)


async def test_real_zeros_behind_a_written_back_tail_are_refused_only_once(autojump_clock):
    tails = mapped_file()
    tails.note_pages(INO, SIZE)
    with pytest.raises(PosixError) as refused:
        await tails.check(INO, SIZE, ZEROS)
    assert refused.value.errno == errno.EINTR
    await tails.check(INO, SIZE, ZEROS)


@pytest.mark.parametrize(
    ("offset_bytes", "data"),
    [(SIZE, b"\0\0x\0"), (SIZE - len(ZEROS), ZEROS), (2 * PAGESIZE, ZEROS)],
    ids=["not all zero", "before the size", "in the next page"],
)
async def test_a_write_that_cannot_have_been_cleared_passes(autojump_clock, offset_bytes, data):
    tails = mapped_file()
    tails.note_pages(INO, SIZE)
    await tails.check(INO, offset_bytes, data)


async def test_zeros_are_suspect_only_for_a_while(autojump_clock):
    tails = mapped_file()
    tails.note_pages(INO, SIZE)
    await trio.sleep(cleared_tails._SUSPECT_S - 0.1)
    with pytest.raises(PosixError):
        await tails.check(INO, SIZE, ZEROS)
    tails.note_pages(INO, SIZE)
    await trio.sleep(cleared_tails._SUSPECT_S)
    await tails.check(INO, SIZE, ZEROS)


async def test_a_write_that_holds_up_the_drop_passes_after_the_wait(autojump_clock):
    async def never_dropped(ino):
        await trio.sleep_forever()

    tails, began_s = mapped_file(never_dropped), trio.current_time()
    await tails.check(INO, SIZE, ZEROS)
    assert trio.current_time() - began_s == pytest.approx(cleared_tails._WAIT_S)


async def test_a_write_that_arrives_before_its_page_is_refused(autojump_clock):
    async def write_back(ino):
        await trio.sleep(cleared_tails._WAIT_S / 2)
        tails.note_pages(ino, SIZE)

    tails = mapped_file(write_back)
    with pytest.raises(PosixError):
        await tails.check(INO, SIZE, ZEROS)
