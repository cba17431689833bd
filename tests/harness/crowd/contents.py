"""Programs with one file each, which they keep open and mapped on all mounts, and share with forked workers."""

import errno
import mmap
import os
import signal
import time
from contextlib import suppress
from functools import partial
from multiprocessing import RawValue

from harness.crowd.program import Program, expect
from harness.posix import libc

MAPPED_BYTES = 4 << 20
LARGE_BYTES = 300_000  # a file is cut back when it has more
QUOTA_BYTES = 200_000
HANDLES = {
    "plain": os.O_RDWR,
    "write-only": os.O_WRONLY,
    "direct": os.O_RDWR | os.O_DIRECT,
    "direct append": os.O_WRONLY | os.O_DIRECT | os.O_APPEND,
    "append": os.O_WRONLY | os.O_APPEND,
    "a+": os.O_RDWR | os.O_APPEND,
}


class Contents(Program):
    """Each read must give the bytes of the model, and no call may fail.

    It allows for three exceptions of docs/reference/posix.md. Stores through a mapping are synced before another mount
    reads or writes. A mapping is used after a change elsewhere only when a read has told the kernel of it. And
    reads after a truncation elsewhere may find zeros behind the end.
    """

    acts = 120
    kinds = (*HANDLES, "plain")  # of the handles that it writes through
    odds = (("write", 8), ("resize", 1), ("read", 5), ("sync", 1), ("reopen", 1), ("change_mount", 4))

    def begin(self) -> None:
        self.content = bytearray()
        self.handles: dict[tuple[int, str], int] = {}
        self.views: dict[int, memoryview] = {}
        self.cut_elsewhere: set[int] = set()  # mounts whose kernel may still have a larger size
        self.note("create")
        self.path(self.mount).touch(exist_ok=False)

    def step(self) -> None:
        self.disturb()
        self.act()

    def end(self) -> None:
        self.note("close all")
        for view in self.views.values():
            libc.unmap(view)
        for fd in self.handles.values():
            os.close(fd)
        for mount in self.part.mounts[::-1]:
            self.mount = mount
            self.note("read all")
            self.check_read(self.path(self.mount).read_bytes())

    def path(self, mount: int):
        return self.part.roots[mount] / f"file-{self.part.number}"

    def handle(self, kind: str = "plain") -> int:
        if (self.mount, kind) not in self.handles:
            self.note("open", kind)
            self.handles[self.mount, kind] = os.open(self.path(self.mount), HANDLES[kind])
        return self.handles[self.mount, kind]

    def view(self) -> memoryview:
        """The mapping on this mount."""
        if self.mount not in self.views:
            self.views[self.mount] = libc.map_shared(self.handle(), MAPPED_BYTES)
        return self.views[self.mount]

    def refresh(self) -> None:
        fd = self.handle()
        self.note("stat, and read the end")
        expect(os.fstat(fd).st_size, len(self.content))
        self.check_read(os.pread(fd, 2, last := max(0, len(self.content) - 1)), last)

    def check_read(self, found: bytes, offset: int = 0) -> None:
        """Of a read that has asked for more than the file has."""
        wanted = bytes(self.content[offset:])
        if self.mount in self.cut_elsewhere and len(found) > len(wanted):
            self.counts["zeros behind a truncation"] += 1
            wanted = wanted.ljust(len(found), b"\0")
        expect(found, wanted)

    def apply(self, offset: int, data: bytes) -> None:
        if data:
            self.content += bytes(max(0, offset - len(self.content)))
            self.content[offset : offset + len(data)] = data

    def write_at(self, kind: str, offset: int, data: bytes) -> None:
        fd = self.handle(kind)
        self.note("write", kind, offset, len(data))
        count = os.pwrite(fd, data, offset)
        if count < len(data) and self.views and offset + count <= len(self.content) < offset + len(data):
            count += os.pwrite(fd, data[count:], offset + count)  # a write-back of the last page has overlapped it
        expect(count, len(data))
        self.apply(offset, data)

    def write(self) -> None:
        chance, size = self.chance, len(self.content)
        kind, data = chance.choice(self.kinds), self.noise(chance.choice((1, 24, 900, 4_096, 20_000, 70_000)))
        anywhere, near_end = chance.randrange(size + 1), max(0, size + chance.randrange(-60_000, 9_000))
        offset = chance.choice((size, anywhere, near_end, near_end))
        if chance.random() < 0.1:
            data = bytes(96) + data
        self.write_at(kind, size if HANDLES[kind] & os.O_APPEND else offset, data)
        if len(self.content) > LARGE_BYTES:
            self.resize()

    def drawn_size(self) -> int:
        return self.chance.randrange(min(len(self.content) + 5_000, LARGE_BYTES))

    def resize(self) -> None:
        self.truncate(self.drawn_size())

    def truncate(self, size: int) -> None:
        fd = self.handle()
        self.note("truncate", size)
        os.ftruncate(fd, size)
        self.cut_elsewhere = {*self.part.mounts} - {self.mount}
        self.content = self.content[:size].ljust(size, b"\0")

    def read(self) -> None:
        way = self.chance.choice(("plain", "direct", "a+", "mapping", "anew"))
        if way == "mapping":
            self.refresh()
            self.note("read", way)
            found = bytes(self.view()[: len(self.content)])
        elif way == "anew":
            self.note("read", way)
            found = self.path(self.mount).read_bytes()
        else:
            fd = self.handle(way)
            self.note("read", way)
            found = os.pread(fd, len(self.content) + 1, 0)
        self.check_read(found)

    def sync(self) -> None:
        fd = self.handle()
        self.note("fsync")
        os.fsync(fd)

    def reopen(self) -> None:
        if self.handles:
            mount, kind = self.chance.choice([*self.handles])
            self.note("close", kind, mount=mount)
            os.close(self.handles.pop((mount, kind)))

    def change_mount(self) -> None:
        self.mount = self.chance.choice(self.part.mounts)


class Refused(Contents):
    """Its file is about as large as its quota allows. A write that is refused has changed nothing."""

    acts = 80
    kinds = (*HANDLES, *("plain", "direct") * 3)
    odds = (
        *(("write", 10), ("insist", 1), ("resize", 3), ("read", 2)),
        *(("sync", 0.5), ("reopen", 0.3), ("change_mount", 1)),
    )

    def begin(self) -> None:
        super().begin()
        self.write_at("plain", 0, self.noise(QUOTA_BYTES - 3_000))

    def write(self) -> None:
        """As ranks do, each through its own descriptor."""
        if self.chance.random() < 0.6:
            self.change_mount()
        super().write()

    def insist(self) -> None:
        """Repeat a write that begins in the file, and cannot fit."""
        offset = max(0, len(self.content) - self.chance.randrange(1, 20_000))
        for _ in range(4):
            self.write_at("plain", offset, self.noise(QUOTA_BYTES))

    def path(self, mount: int):
        return self.part.roots[mount] / f"quota-{self.part.number}/file"

    def write_at(self, kind: str, offset: int, data: bytes) -> None:
        fd, size = self.handle(kind), len(self.content)
        if is_mapped := kind == "plain":
            self.refresh()
            expect(bytes(self.view()[:size]), bytes(self.content))
        covered = self.view()[offset : min(size, offset + 8)] if is_mapped else b""
        self.note("write", kind, offset, len(data))
        try:
            self.apply(offset, data[: os.pwrite(fd, data, offset)])
        except OSError as error:
            at_once = bytes(covered)  # a drop that comes too late is only just too late
            if error.errno != errno.EDQUOT:
                raise
            self.counts["refusals"] += 1
            self.note("was refused")
            expect(at_once, bytes(self.content[offset : offset + len(at_once)]))
            if is_mapped:
                expect(bytes(self.view()[:size]), bytes(self.content))
            expect(os.fstat(fd).st_size, size)

    def drawn_size(self) -> int:
        """It frees a little room, or adds a hole."""
        return self.chance.choice((QUOTA_BYTES - 9_000, QUOTA_BYTES + 70_000)) + self.chance.randrange(9_000)


class Mapped(Contents):
    """It also stores through its mappings, and has workers: they idle, write, or keep making Linux write pages back."""

    odds = (
        *(("write", 3), ("resize", 0.5), ("read", 3), ("sync", 1), ("reopen", 1), ("change_mount", 1.5)),
        *(("store", 5), ("log", 1), ("unmap", 0.5), ("touch_elsewhere", 4)),
        *(("start_worker", 2), ("end_worker", 1), ("kill_writer", 0.3)),
    )
    odds_in_outage = (("store", 1), ("end_worker", 4))  # any other call would just wait for its end

    def begin(self) -> None:
        super().begin()
        self.workers: list[int] = []
        self.has_stores = self.is_fresh = self.was_touched = self.is_dirty = False
        self.write_at("plain", 0, self.noise(10_000))

    def step(self) -> None:
        """Most is to lose just after a store, if the mount needs the servers to accept it."""
        if self.workers and self.is_dirty and self.disturb():
            for _ in range(3):
                self.act(self.odds_in_outage)
        self.is_dirty = False
        self.act()

    def end(self) -> None:
        while self.workers:
            self.end_worker()
        self.handle()  # its close waits for the write-back, which munmap(2) does not on older kernels
        super().end()

    def change_mount(self) -> None:
        if self.has_stores:
            self.sync()
        super().change_mount()
        self.is_fresh = False

    def sync(self) -> None:
        super().sync()
        self.has_stores = self.was_touched = False

    def write_at(self, kind: str, offset: int, data: bytes) -> None:
        super().write_at(kind, offset, data)
        self.was_touched = False

    def store_at(self, offset: int, data: bytes) -> None:
        if not self.is_fresh:
            self.refresh()
        view, self.is_fresh, self.has_stores = self.view(), True, True
        self.note("store", offset, len(data))
        view[offset : offset + len(data)] = data
        self.apply(offset, data)

    def store(self) -> None:
        if size := len(self.content):
            offset = self.chance.choice((0, size - 1, self.chance.randrange(size)))
            self.store_at(offset, self.noise(min(size - offset, self.chance.choice((1, 50, 6_000)))))
            self.is_dirty = self.was_touched or self.part.has_takeovers

    def log(self) -> None:
        """Append records by write(2), and mark each through the mapping."""
        kind = self.chance.choice(("plain", "plain", "write-only"))
        self.workers.append(self.fork(partial(self._write_back, self.chance.choice(WRITE_BACKS), self.handle())))
        for _ in range(self.chance.choice((5, 40))):
            self.write_at(kind, len(self.content), self.noise(24))
            self.store_at(len(self.content) - 1, b"!")
        self._end(self.workers.pop())

    def _write_back(self, way, fd: int) -> None:
        while True:
            way(self.path(self.mount), fd)
            time.sleep(0.0005)

    def unmap(self) -> None:
        if self.mount in self.views:
            self.note("munmap")
            libc.unmap(self.views.pop(self.mount))
            self.is_fresh = False

    def touch_elsewhere(self) -> None:
        """This takes the mount's leases, and may make Linux drop its pages."""
        mount, is_change = self.chance.choice(self.part.mounts), self.chance.random() < 0.4
        self.was_touched = mount != self.mount
        self.note("chmod" if is_change else "stat", mount=mount)
        if is_change:
            self.path(mount).chmod(0o600 | self.chance.randrange(0o100))
        expect(self.path(mount).stat().st_size, len(self.content))

    def start_worker(self) -> None:
        if len(self.workers) < 3:
            self.view()
            self.note("fork")
            self.workers.append(self.fork(signal.pause))

    def end_worker(self) -> None:
        if self.workers:
            self._end(self.workers.pop(self.chance.randrange(len(self.workers))))

    def _end(self, worker: int) -> None:
        self.note("end a worker with", (number := self.chance.choice((signal.SIGTERM, signal.SIGKILL))).name)
        os.kill(worker, number)
        expect(os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1]), -number)

    def kill_writer(self) -> None:
        """What a killed worker's writes have returned for is kept. Its last one may be applied, too, but only once."""
        fd, record, returned = self.handle("append"), self.noise(24), RawValue("i")
        wanted, size = self.chance.randrange(1, 6), len(self.content)

        def append() -> None:
            for _ in range(20):
                expect(os.write(fd, record), len(record))
                returned.value += 1
            signal.pause()

        self.note("fork a writer")
        worker = self.fork(append)
        while returned.value < wanted and not os.waitid(os.P_PID, worker, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            time.sleep(0.001)
        self._end(worker)
        self.sync()
        self.apply(size, record * (returned.value + (os.fstat(fd).st_size > size + returned.value * len(record))))
        self.refresh()
        self.truncate(size)  # so that what follows does not depend on the moment of the kill


def _map_again(_, fd: int) -> None:
    with suppress(ValueError):  # the file is still empty
        mmap.mmap(fd, 1).close()


WRITE_BACKS = (lambda path, _: os.close(os.open(path, os.O_RDONLY)), _map_again, lambda _, fd: libc.syncfs(fd))
