"""A request whose caller has been answered early goes on, in its place among the changes of its inode."""

import errno
import os
import struct
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import call, create_autospec

import pytest
import trio

from shoalfs.fs.base.loss_fence import LossFence
from shoalfs.fs.base.thread_state import Fate
from shoalfs.fs.fuse import abandoned_calls
from shoalfs.fs.fuse.abandoned_calls import AbandonedCalls
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.fuse.refused_writes import RefusedWrites
from shoalfs.fs.native.protocol import Opcode, Request
from shoalfs.mds.client.outages import Outages

FILE, OTHER = 5, 6
KILLED, EXITING, LIVING = 1, 2, 3  # threads
REFUSED = "refused"  # the argument of a handler that fails
FATES = {KILLED: Fate.KILLED, EXITING: Fate.EXITS, LIVING: Fate.RUNS}


def pages(offset_bytes=0, length_bytes=4_096):
    """The body of a WRITE of mapped pages, or of a READ."""
    return struct.pack("=8xQII16x", offset_bytes, length_bytes, 1)  # FUSE_WRITE_CACHE


async def fates(threads):
    return FATES


class Mount:
    """Its own shim and operations. Handlers with the argument ``True`` wait for the servers."""

    def __init__(self, nursery, limit_s=0):
        self.outages, self.back = Outages(trio.current_time, is_hard=True), trio.Event()
        self.replies, self.ended, self.drops, self._unique, self._nursery = [], [], [], 0, nursery
        self.interrupted, self.native = [], {Opcode.SETLKW: lambda request: self.back.wait()}
        self.failed_writes = []
        self.refused = create_autospec(RefusedWrites, instance=True)
        late = SimpleNamespace(files=(), add_abandoned=id, is_writer=bool, pages_waiting=nullcontext)
        calls = AbandonedCalls(
            self,
            late,
            LossFence(),
            self.outages,
            limit_s,
            lambda: self.drops.append(1),
            self.interrupted.append,
            lambda *where: self.failed_writes.append(where),
            fates,
        )
        calls.watch(self, self.native)
        nursery.start_soon(calls.run)

    def count_reply(self, saved, result):
        pass

    def __getattr__(self, name):
        async def handle(waits, *rest):
            node = struct.unpack_from("=Q", self._current, 16)[0]
            if waits is True:
                await self.back.wait()
                await trio.sleep(1)
            elif waits is REFUSED:
                raise pyfuse3.FUSEError(errno.ENOSPC)
            self.ended.append((name, node))
            return SimpleNamespace(fh=77)

        return handle

    def save(self):
        return self._current

    def resume(self, saved):
        self._current = saved

    def reply(self, unique, failure, body):
        self.replies.append(failure)

    async def ask(self, name, node, thread, waits=False, body=bytes(40)):
        self._unique += 2
        self._current = struct.pack("=IIQQIII4x", 40 + len(body), 0, self._unique, node, 0, 0, thread) + body
        await getattr(self, name)(waits, 4_000, b"data")

    async def begin(self, *request):
        self._nursery.start_soon(self.ask, *request)
        await trio.sleep(10)


async def test_later_changes_and_the_last_close_wait_for_the_write_of_a_killed_program(nursery, autojump_clock):
    mount = Mount(nursery)
    await mount.begin("write", FILE, KILLED, True)
    assert mount.replies == [errno.EIO], "a program that outlives its signal would repeat the write after EINTR"
    for request in (("setattr", FILE), ("release", FILE), ("getattr", FILE), ("setattr", OTHER)):
        await mount.begin(*request, LIVING)
    assert (mount.ended, mount.drops) == ([("getattr", FILE), ("setattr", OTHER)], [])
    mount.back.set()
    await trio.sleep(10)
    assert mount.ended[2] == ("write", FILE)
    assert (set(mount.ended[3:]), mount.drops) == ({("setattr", FILE), ("release", FILE)}, [1])


@pytest.mark.parametrize("thread", [KILLED, EXITING])
async def test_pages_are_not_abandoned_with_the_thread_that_began_their_write_back(nursery, autojump_clock, thread):
    mount = Mount(nursery)
    with mount.outages.waiting("a server"):
        await mount.begin("write", FILE, thread, True, pages())
    assert not mount.replies


@pytest.mark.parametrize(
    ("name", "node", "body", "waits"),
    [
        ("read", FILE, pages(0, 8_192), True),
        ("read", FILE, pages(0, 4_096), False),
        ("read", OTHER, pages(0, 8_192), False),
        ("create", OTHER, bytes(40), True),
        ("flush", OTHER, struct.pack("=Q32x", 1), True),
        ("flush", OTHER, bytes(40), False),  # of a reader
        ("write", OTHER, struct.pack("=32xI4x", os.O_SYNC), True),
        ("write", OTHER, bytes(40), False),
    ],
)
async def test_reads_and_markers_wait_for_pages_that_a_limit_has_abandoned(
    nursery, autojump_clock, name, node, body, waits
):
    mount = Mount(nursery, 5)
    with mount.outages.waiting("a server"):
        await mount.begin("write", FILE, LIVING, True, pages(4_096))
    assert mount.replies == [errno.EIO]
    await mount.begin(name, node, LIVING, False, body)
    assert mount.ended == [(name, node)] * (not waits)
    mount.back.set()
    await trio.sleep(10)
    assert mount.ended.index(("write", FILE)) == (not waits)
    assert len(mount.ended) == 2


DIRECT = struct.pack("=Q12xI16x", 9, 2)  # FUSE_WRITE_LOCKOWNER in struct fuse_write_in


async def test_only_a_write_of_a_program_that_fails_is_undone(nursery, autojump_clock):
    mount = Mount(nursery)
    await mount.ask("write", OTHER, LIVING)
    for name, body in (("write", bytes(40)), ("write", DIRECT), ("write", pages()), ("setattr", bytes(40))):
        with pytest.raises(pyfuse3.FUSEError):
            await mount.ask(name, FILE, LIVING, REFUSED, body)
    assert mount.refused.mock_calls == [call.drop_bytes(REFUSED, 4_000, b"data"), call.before_rollback(REFUSED)]
    assert mount.failed_writes == [(FILE, 4_000, 4)]


async def test_direct_write_that_is_abandoned_may_be_followed_by_a_rollback(nursery, autojump_clock):
    mount = Mount(nursery)
    await mount.begin("write", FILE, KILLED, True, DIRECT)
    await mount.begin("setattr", FILE, KILLED)
    assert mount.refused.mock_calls == [call.expect_rollback(9), call.truncation_abandoned()]


async def test_file_that_a_killed_program_was_opening_is_closed(nursery, autojump_clock):
    mount = Mount(nursery)
    await mount.begin("open", FILE, KILLED, True)
    mount.back.set()
    await trio.sleep(10)
    assert mount.ended == [("open", FILE), ("release", FILE)]


@pytest.mark.parametrize(
    ("thread", "limit_s", "replies"), [(EXITING, 0, [errno.EINTR]), (LIVING, 0, []), (LIVING, 5, [errno.EIO])]
)
async def test_other_programs_are_answered_early_only_in_an_outage(nursery, autojump_clock, thread, limit_s, replies):
    mount = Mount(nursery, limit_s)
    await mount.begin("flush", FILE, thread, True)
    assert not mount.replies
    with mount.outages.waiting("a server"):
        await trio.sleep(100)
    assert mount.replies == replies


async def test_a_wait_for_a_lock_ends_with_its_call(nursery, autojump_clock):
    mount = Mount(nursery, 5)
    nursery.start_soon(mount.native[Opcode.SETLKW], Request(Opcode.SETLKW, 8, FILE, 0, 0, LIVING, b""))
    with mount.outages.waiting("the leader", is_for_leader=True):
        await trio.sleep(10)
    assert (mount.replies, mount.interrupted) == ([errno.EIO], [8])


async def test_program_that_retries_after_the_limit_cannot_take_all_workers(nursery, autojump_clock, monkeypatch):
    monkeypatch.setattr(abandoned_calls, "ABANDONED_MAX", 2)
    mount = Mount(nursery, 1)
    with mount.outages.waiting("a server"):
        for _ in range(2):
            await mount.begin("read", FILE, LIVING, True)
        with pytest.raises(pyfuse3.FUSEError):
            await mount.ask("read", FILE, LIVING, True)
        await mount.begin("write", FILE, LIVING, True, pages())  # a refusal would lose stores
    assert len(mount.replies) == 2
