"""PromptOps: answers the requests of a program that walks or removes a tree, one after the other, without a task.

rm(1) sends a request for each file and nine for each directory. From memory, answering one costs less than its way
through pyfuse3 and trio does. So these handlers never wait: each reply fetches the next request, until one needs
something else. That one goes to the ordinary handlers, which can answer all of these, too.

No other Python code runs during such a **series**, and the native extension creates nothing. So unlinks form runs
(`fs/pending/calls/unlink_run.py`), and a listing that is requested again at once gets the same reply.

A request that the kernel sends again is left to the ordinary handlers, which know what a predecessor has done for it.
"""

from collections.abc import Callable
from time import perf_counter
from typing import Final, NamedTuple

from shoalfs.fs.base.loss_fence import LossFence
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.base.root import Root
from shoalfs.fs.fuse.bursts import Bursts
from shoalfs.fs.fuse.credentials import CredentialsCache
from shoalfs.fs.fuse.readdirplus import DirectoryPages, Part
from shoalfs.fs.handover.requests import RESENT
from shoalfs.fs.handover.succession import Succession
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import RawRequest, Shim
from shoalfs.fs.native.protocol import Opcode
from shoalfs.fs.vfs.directory_stream import Listing
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.messages import Op

SERIES_S: Final = 0.002  # of one series or several; then other tasks get a turn

_UNLINK: Final = int(Opcode.UNLINK)
_NO_NAMES: Final = b"\x90"  # an empty list in msgpack


class _Listed(NamedTuple):
    listing: Listing
    part: Part
    reply: bytes


class PromptOps:
    """Answers the requests of a walk or a removal without a task.

    Only for mounts that count no references of the kernel. ``timed`` gets the opcode and the duration of each request.
    ``held`` None: nothing is recorded. ``make_way``: :meth:`RequestLoop.make_way`.
    """

    def __init__(
        self,
        shim: Shim,
        vfs: Vfs,
        fence: LossFence,
        bursts: Bursts,
        credentials: CredentialsCache,
        pages: DirectoryPages,
        root: Root,
        timed: Callable[[int, float], None] | None,
        held: Succession | None,
        make_way: Callable[[], None],
    ) -> None:
        self._held = held
        self._shim = shim
        self._vfs = vfs
        self._who = credentials.cached
        self._process = credentials.processes.cached
        self._late = vfs.files.late.files  # changes have to wait for these
        self._fence = fence
        self._bursts = bursts
        self._pages = pages
        self._ino = root.to_inode
        self._timed = timed
        self._handlers: dict[int, Callable[[RawRequest], bytes | None]] = {
            Opcode.OPENDIR: self._opendir,
            Opcode.READDIRPLUS: self._readdirplus,
            Opcode.RELEASEDIR: self._releasedir,
            Opcode.RMDIR: self._rmdir,
        }
        self.opcodes: Final = frozenset({_UNLINK, *self._handlers})
        self._make_way = make_way
        self._left_s = SERIES_S
        self._listed: _Listed | None = None  # None between two series

    def answer(self, first: RawRequest) -> bool:
        """Begin a series. Returns whether ``first`` was answered."""
        request: RawRequest | None = first
        until_s = perf_counter() + self._left_s
        while request is not None:
            before, request = request, self._unlinks(request, until_s) if request[0] == _UNLINK else self._one(request)
            if request is before or perf_counter() > until_s:
                break
        self._listed, self._left_s = None, until_s - perf_counter()
        if self._left_s <= 0:
            self._left_s = SERIES_S
            self._make_way()
        return request is not first

    def _one(self, request: RawRequest) -> RawRequest | None:
        """Answer a request if that needs no wait. Returns the first request that is not answered, if it is known."""
        opcode, began_s = request[0], perf_counter()
        try:
            reply = self._handlers[opcode](request) if opcode in self._handlers and request[1] < RESENT else None
        except Exception as error:
            errno_of(Opcode(opcode).name.lower(), f"inode {request[2]}", error)  # logs it
            return request
        if reply is None:
            return request
        if self._timed is not None:
            self._timed(opcode, perf_counter() - began_s)
        return self._shim.reply_and_peek(request[1], reply, request[2] if opcode == Opcode.RMDIR else 0, 0)

    def _unlinks(self, first: RawRequest, until_s: float) -> RawRequest | None:
        """As :meth:`_one`, with those that follow in the same directory."""
        _, _, node, uid, gid, pid, _ = first
        self._listed = None
        who, process = self._who(pid, uid, gid), self._process(pid)
        if who is None or process is None or not self._may_change(pid):
            return first
        if (run := self._vfs.begin_unlinks(who, self._ino(node))) is None:
            return first
        request: RawRequest | None = first
        removal = self._vfs.removals.of(self._ino(node), process)
        unlink, reply, timed, place = run.unlink, self._shim.reply_and_peek, self._timed, first[2:6]
        try:
            while request is not None and request[0] == _UNLINK and request[2:6] == place and request[1] < RESENT:
                began_s = perf_counter()
                if began_s > until_s and request is not first:
                    break
                if (at_ns := unlink(request[-1][:-1], removal, request[1])) is None:
                    break
                if timed is not None:
                    timed(_UNLINK, perf_counter() - began_s)
                request = reply(request[1], b"", node, at_ns)
        finally:
            self._vfs.files.forget_removed(*run.end())
        self._bursts.count(pid)
        return request

    def _may_change(self, thread: int) -> bool:
        """Whether a change of this thread has nothing to wait for."""
        return not (self._late or self._fence.is_up) and self._bursts.has(thread)

    def _opendir(self, request: RawRequest) -> bytes | None:
        _, _, node, uid, gid, pid, body = request
        if (who := self._who(pid, uid, gid)) is None:
            return None
        number = self._vfs.opendir(who, self._ino(node), wire.open_flags(body), pid)
        if self._held is not None:
            self._held.record_directory(number, request[1])
        return wire.opened(number)

    def _releasedir(self, request: RawRequest) -> bytes:
        (self._vfs.releasedir if self._held is None else self._held.release_directory)(wire.handle(request[-1]))
        return b""

    def _rmdir(self, request: RawRequest) -> bytes | None:
        _, _, node, uid, gid, pid, body = request
        self._listed = None
        if not self._may_change(pid) or (who := self._who(pid, uid, gid)) is None:
            return None
        if (process := self._process(pid)) is None:
            return None
        if (removed := self._vfs.rmdir_now(who, self._ino(node), body[:-1], process)) is None:
            return None
        if self._held is not None:
            self._held.requests.removed_at_once(request[1], Op.RMDIR, removed)
        self._bursts.count(pid)
        return b""

    def _readdirplus(self, request: RawRequest) -> bytes | None:
        thread, (handle, cookie, size_bytes) = request[-2], wire.readdirplus(request[-1])
        if cookie:
            return None
        listing, last = self._vfs.listings.get(handle), self._listed if self._vfs.replies.can_track(thread) else None
        if self._vfs.replies.names.timeout_s:
            last = None  # expiring names are granted for one reply
        if last is None or len(last.reply) > size_bytes or not listing.rewind_like(last.listing):
            if (part := self._pages.first_from_memory(listing, size_bytes, thread, request[3])) is None:
                return None
            last = self._listed = _Listed(listing, part, self._shim.pack_entries(*part))
        self._pages.sending(handle, listing.ino, last.part, thread)
        if thread and listing.ends_at(end := last.part.entries[-1][2]):
            self._shim.pack_dirents(_NO_NAMES, b"", end, 0, handle, True)  # it answers the READDIR that finds the end
        return last.reply
