"""The kernel's side of a takeover: libfuse begins a session that exists, and requests are recorded for a successor.

The kernel sends INIT once, and libfuse serves nothing before it. So a successor gives libfuse a socket as its device
("/dev/fd/N" as the mount point), on which the recorded INIT waits, and then puts /dev/fuse in its place.
FUSE_NOTIFY_RESEND (Linux 6.9) moves what the predecessor had received and not answered to the head of the kernel's
queue; such a request has its old number, with the highest bit set (fuse_resend() in fs/fuse/dev.c).
"""

import os
import select
import socket
import struct
from collections.abc import Awaitable, Callable
from typing import Any, Final

from shoalfs.base.errors import UserError
from shoalfs.fs.base.root import Root
from shoalfs.fs.fuse.binding import loader, pyfuse3
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.kernel_cache import KernelCache, resend_requests
from shoalfs.fs.fuse.raw_handlers import Handler, NativeOps
from shoalfs.fs.handover.requests import RESENT
from shoalfs.fs.handover.succession import Inheritance, Mounted, Succession
from shoalfs.fs.native import protocol as wire

_HEADER: Final = struct.Struct("=IIQ24x")  # struct fuse_in_header: length, opcode, number
_INIT: Final = 26  # FUSE_INIT
_UPPER_FLAGS: Final = struct.Struct("=16xI")  # flags2 of struct fuse_init_in
_HAS_RESEND: Final = 1 << (39 - 32)  # FUSE_HAS_RESEND
# The handlers of pyfuse3 that change something or make a handle of a file.
_RECORDED: Final = (
    *("setattr", "mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename"),
    *("create", "open", "write", "removexattr"),
)


def can_resend(init: bytes) -> bool:
    """Whether the kernel that has sent this INIT knows FUSE_NOTIFY_RESEND."""
    return len(init) >= _UPPER_FLAGS.size and bool(_UPPER_FLAGS.unpack_from(init)[0] & _HAS_RESEND)


def succeed(inheritance: Inheritance, recorder_bytes: int, *, records_streams: bool) -> Succession:
    """Begin the records of this process, with what its predecessor has left."""
    held = Succession(inheritance, loader.shim, loader.shim, recorder_bytes, records_streams=records_streams)
    loader.shim.keep_opens(held.handles.natively.memory)
    return held


def began(held: Succession, mounted: Mounted, device: int, *, must_survive: bool) -> None:
    """The first process has mounted. With ``must_survive`` it raises UserError if no other could serve its programs."""
    survives = can_resend(mounted.init)
    if must_survive and not survives:
        raise UserError(
            "mount: -o holder: this kernel cannot send requests again (FUSE_NOTIFY_RESEND): "
            "use Linux 6.9 or later, or mount without the option"
        )
    held.began(mounted, device if survives else None)


def attach(held: Succession, kernel: KernelCache, allow_names: Callable[[Root, bytes], None]) -> None:
    """A successor gets recalls of what the kernel has cached before it serves."""
    if held.mounted is not None:
        assert held.inheritance.device is not None
        kernel.attach(held.inheritance.device, Root(held.mounted.root).node)
        allow_names(Root(held.mounted.root), held.mounted.init)


class Resumed:
    """The session of libfuse in a successor. ``descriptor`` is its device. ``ours``: major:minor of the mount; empty if
    it was unmounted meanwhile, because another mount may have that number already."""

    def __init__(self, held: Succession, operations: Operations, options: set[str]) -> None:
        assert held.mounted is not None
        assert held.inheritance.device is not None
        self._device = held.inheritance.device
        ended = select.poll()
        ended.register(self._device, select.POLLERR)
        self.ours = "" if ended.poll(0) else held.mounted.device
        self._as_kernel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._as_kernel.send(_HEADER.pack(_HEADER.size + len(held.mounted.init), _INIT, 2) + held.mounted.init)
        self.descriptor = theirs.detach()
        pyfuse3.init(operations, f"/dev/fd/{self.descriptor}", options)

    def switch(self) -> None:
        """Serve the kernel from now on. libfuse has answered INIT."""
        resend_requests(self._device)
        os.dup2(self._device, self.descriptor, inheritable=False)
        self._as_kernel.close()


def record_requests(held: Succession, operations: Operations, native: NativeOps) -> None:
    """Wrap the handlers, so that they apply a request once and their handles are recorded. Nothing here waits after a
    handler has returned: its reply is right in that step only."""
    for name in _RECORDED:
        setattr(operations, name, _once(held, getattr(operations, name)))
    for opcode in (wire.Opcode.SETXATTR, wire.Opcode.TMPFILE):
        native.handlers[opcode] = _natively_once(held, native.handlers[opcode])
    open_directory, release = operations.opendir, operations.release

    async def opendir(inode: int, ctx: pyfuse3.RequestContext) -> int:
        held.comes_again(unique := _current()[1])
        number = await open_directory(inode, ctx)
        held.record_directory(number, unique)
        return number

    async def releasedir(fh: int) -> None:
        held.release_directory(fh)

    async def release_file(fh: int) -> None:
        if held.handles.is_open(fh):
            try:
                await release(fh)
            finally:
                held.handles.released(fh)

    for name, handler in {"opendir": opendir, "releasedir": releasedir, "release": release_file}.items():
        setattr(operations, name, handler)


def _current() -> tuple[int, int, int, bytes, int]:
    """As :meth:`Shim.current`. Must be called before the first await."""
    current = loader.shim.current()
    assert current, "the native extension is gone"
    return current


def _once(held: Succession, handler: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    async def handle(*arguments: Any) -> Any:
        _, unique, _, _, thread = _current()
        if unique >= RESENT:
            held.comes_again(unique)
        with held.requests.answering(unique, thread):
            return await handler(*arguments)

    return handle


def _natively_once(held: Succession, handler: Handler) -> Handler:
    async def handle(request: wire.Request) -> bytes:
        held.comes_again(request.unique)
        with held.requests.answering(request.unique):
            return await handler(request)

    return handle
