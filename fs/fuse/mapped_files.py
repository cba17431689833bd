"""MappedFiles: notices that a program loads a mapped file out of order, and has it read in order into the page cache.

A loader of a model goes from tensor to tensor. The kernel reads a MiB around each page fault while the program waits,
so disks and network stand still most of the time. Such faults show as large READs that do not continue one another;
read(2) of a few KiB at random makes small ones.

Another process does the reading (`fs/fuse/page_helper.py`), as any program would. So its pages are as coherent as all
others, and no thread of the mount waits for a page (`fs/fuse/kernel_cache.py` says why none may).
"""

import logging
import os
import subprocess
from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import KIB, MIB
from shoalfs.base.machine_memory import room_bytes
from shoalfs.fs.base.thread_state import off_loop
from shoalfs.fs.fuse import page_helper as page_helper
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.native.read_interface import Seen
from shoalfs.host import mountinfo

log = logging.getLogger("shoal.fs.mapped_files")

FILE_BYTES_MIN: Final = 64 * MIB  # a smaller file is loaded before a process has started
_FAULT_BYTES_MIN: Final = 512 * KIB
_JUMPS: Final = 4
_SHARE: Final = 32  # one in this many bytes of the file must have been read: that bounds what a wrong guess wastes
_STREAMS_MAX: Final = 16  # threads that go through the file, each in order, are no jumps once they have begun
_FILES_MAX: Final = 256
_LOADS_AT_ONCE: Final = 4


@dataclass(slots=True)
class Faults:
    """The large READs of one file."""

    jumps_needed: int = _JUMPS
    jumps: int = 0
    read_bytes: int = 0
    ends: deque[int] = field(default_factory=lambda: deque(maxlen=_STREAMS_MAX))

    def note(self, offset_bytes: int, size_bytes: int) -> None:
        if size_bytes >= _FAULT_BYTES_MIN:
            self.jumps += offset_bytes not in self.ends
            self.read_bytes += size_bytes
        self.ends.append(offset_bytes + size_bytes)

    def is_loading(self, file_bytes: int) -> bool:
        return (
            file_bytes >= FILE_BYTES_MIN and self.jumps >= self.jumps_needed and self.read_bytes * _SHARE >= file_bytes
        )


class MappedFiles:
    """Loads only on mounts of root: it takes privileges to read a file without keeping its mount busy."""

    def __init__(self, mountpoint: str, core: Core, handles: OpenHandles) -> None:
        self._mountpoint = os.path.abspath(mountpoint)
        self._metadata, self._counters = core.metadata, core.files.counters
        self._handles = handles
        self._faults: OrderedDict[InodeId, Faults] = OrderedDict()  # least recently read first
        self._loading: set[InodeId] = set()
        self._is_able = os.geteuid() == 0

    def note(self, reads: Iterable[Seen], nursery: trio.Nursery) -> None:
        """Loads run in the nursery."""
        for read in reads:
            ino = InodeId(read.node)
            inode = self._metadata.known(ino)
            if not self._is_able or ino in self._loading or inode is None or inode.size_bytes < FILE_BYTES_MIN:
                continue
            faults = self._faults.setdefault(ino, Faults())
            self._faults.move_to_end(ino)
            if len(self._faults) > _FILES_MAX:
                self._faults.popitem(last=False)
            faults.note(read.offset_bytes, read.size_bytes)
            if faults.is_loading(inode.size_bytes) and len(self._loading) < _LOADS_AT_ONCE:
                self._faults[ino] = Faults(8 * faults.jumps_needed)  # unless it is loaded after all
                if self._handles.is_only_read(ino):
                    self._loading.add(ino)
                    nursery.start_soon(self._load, ino, read.pid)

    async def _load(self, ino: InodeId, pid: int) -> None:
        try:
            outcome = await self._run(ino, pid)
        except OSError as error:
            log.info("inode %d is not loaded: %s", ino, error)
            return
        finally:
            self._loading.remove(ino)
        self._counters["mapped_files_loaded" if outcome == page_helper.DONE else "mapped_files_left"] += 1
        if outcome == page_helper.DONE:
            self._faults.pop(ino, None)
        elif outcome == page_helper.NOT_ALLOWED:
            log.info("mapped files are not loaded ahead: that takes CAP_SYS_ADMIN and CAP_DAC_READ_SEARCH")
            self._is_able = False

    async def _run(self, ino: InodeId, pid: int) -> int:
        """The exit code. Cancelled: the process is not waited for, because it may wait for this mount."""
        mounted = mountinfo.mounted_at(self._mountpoint, await off_loop(mountinfo.mounts))
        device = "0:0" if mounted is None else mounted.device
        command = page_helper.command("load", self._mountpoint, device, ino, pid, room_bytes())
        process = await trio.lowlevel.open_process(command, stdin=subprocess.DEVNULL, cwd="/")
        try:
            return await process.wait()
        finally:
            process.kill()
