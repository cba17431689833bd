"""WrittenPages: lets the kernel keep the pages of a large file that a program has written and closes.

The kernel has cached what was written, but still knows the mtime of before. It drops all pages when a GETATTR or LOOKUP
shows another one, and keeps them when the reply to a SETATTR does. So while close(2) waits, another process touches the
file (`fs/fuse/page_helper.py`), and the mount answers that with the present attributes and changes nothing
(docs/internals/read_path.md).

The main rule: that answer hides a change from the kernel, so it is given only if this mount has made all changes since
the file was empty. Whatever else happens, the kernel drops the pages as it would have.

Limits:

- It needs CAP_DAC_READ_SEARCH, and a file that was not opened with O_APPEND.
- The kernel keeps a page only if a single write has filled it. So if a replicated file comes in small writes, as from
  tar, the mount also keeps its beginning in the engine's cache.
- A stat or read of the file before its close makes the kernel drop what was written until then.
- After many small new files in one directory, the mount expects the next to be small too. If that is opened with
  O_WRONLY, its writes bypass the page cache, so it is not kept should it turn out large.
"""

import errno
import logging
import os
import subprocess
from typing import Final, Never

import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.fs.fuse import page_helper as page_helper
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.mds.messages import Inode

log = logging.getLogger("shoal.fs.written_pages")

# The longest wait of a close; the touch needs the lock of the inode, which another call may hold for long.
_WAIT_S: Final = 0.5
_AGAIN_S: Final = 10.0  # the pause before the process is started again


class WrittenPages:
    """Lets the kernel keep the written pages of closed files.

    Only on mounts of root: it takes a privilege to open a file by its number. :meth:`run` must be running.
    """

    def __init__(self, mountpoint: str, core: Core, handles: OpenHandles, attributes: Attributes) -> None:
        self.device = ""  # the device of the mount, major:minor, once it is mounted
        self._mountpoint = os.path.abspath(mountpoint)
        self._metadata, self._files = core.metadata, core.files
        self._handles = handles
        self._attributes = attributes
        self._closing: dict[InodeId, trio.Event] = {}  # files that wait for their turn; at most one for each close
        self._work = trio.Event()
        self._is_ready = os.geteuid() == 0  # False also while the process is late, or has ended

    async def keep(self, number: int) -> None:
        """The handle is being closed, and its file is committed. Returns when the kernel has the new mtime, or after a
        moment."""
        if not self._is_ready or not self._handles.has(number):
            return
        handle = self._handles.file(number)
        file = handle.file
        is_cached = handle.write and not handle.append and not handle.is_direct
        if not is_cached or file.committed_inode.size_bytes <= CLOSED_BYTES_MAX or not file.has_own_pages:
            return  # the close of a small file need not wait for anything
        touched = self._closing.setdefault(file.ino, trio.Event())
        self._work.set()
        with trio.move_on_after(_WAIT_S):
            await touched.wait()
        if not touched.is_set():
            self._is_ready = False  # until the process has caught up

    def answer(self, ino: InodeId) -> Inode:
        """The reply to a touch. The kernel must not cache it: it would take it even after a recall. Raises
        PosixError(EAGAIN) if the kernel may have other pages than those of these attributes."""
        known, file = self._metadata.known(ino), self._files.find(ino)
        if known is not None and file is not None:
            seen = self._attributes.view(self._attributes.seen(known))
            if file.has_own_pages:
                return seen
        raise PosixError(errno.EAGAIN)

    async def run(self) -> Never:
        """Start the process when it is first needed, and again if it ends."""
        while True:
            await self._work.wait()
            try:
                await self._run_process()
            except (OSError, trio.BrokenResourceError) as error:
                log.warning("large files that were just written are read from their chunks for a while: %r", error)
                pause_s = _AGAIN_S
            else:
                log.info("large files that were just written are read from their chunks: CAP_DAC_READ_SEARCH is needed")
                pause_s = float("inf")
            self._is_ready, self._work = False, trio.Event()
            while self._closing:
                self._closing.popitem()[1].set()
            await trio.sleep(pause_s)
            self._is_ready = True

    async def _run_process(self) -> None:
        """Run the helper process, and give it files; return if it lacks the privilege.

        Cancelled: it is not waited for, because it may wait for this mount.
        """
        command = page_helper.command(self._mountpoint, self.device)
        pipe = subprocess.PIPE
        process = await trio.lowlevel.open_process(command, stdin=pipe, stdout=pipe, cwd="/", start_new_session=True)
        try:
            while (outcome := await self._touch_next(process)) != page_helper.NOT_ALLOWED:
                self._files.counters["written_files_kept" if outcome == page_helper.DONE else "written_files_left"] += 1
        finally:
            process.kill()

    async def _touch_next(self, process: trio.Process) -> int:
        assert process.stdio is not None
        while not self._closing:
            self._is_ready, self._work = True, trio.Event()
            await self._work.wait()
        ino = next(iter(self._closing))
        touched = self._closing.pop(ino)
        try:
            await process.stdio.send_all(b"%d\n" % ino)
            outcome = await process.stdio.receive_some(1)
        finally:
            touched.set()
        if not outcome:
            raise trio.BrokenResourceError("the process that touches them has ended")
        return outcome[0]
