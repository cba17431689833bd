"""The kernel's side of a session with the native extension, over a socket instead of /dev/fuse."""

import ctypes
import importlib.util
import os
import socket
import struct
import sys

from shoalfs.fs.native.interface import Part

HEADER = struct.Struct("=IIQQIIIHH")
REPLY = struct.Struct("=IiQ")
ATTR = struct.Struct("=QQQQQQIIIIIIIIII")
ENTRY = struct.Struct("=QQQQII")
INIT, GETATTR, IOCTL, LSEEK, STATX, DESTROY = 26, 3, 39, 46, 52, 38
LOOKUP, FORGET, OPEN, READ, RELEASE, FLUSH, NOTIFY_REPLY = 1, 2, 14, 15, 18, 25, 41
GETXATTR, LISTXATTR = 22, 23
KILLPRIV_V2 = 1 << 28
UPPER_HALF = 1 << 30
ALLOW_MMAP = 1 << 36
KEEP_CACHE = 2
NOTIFY_INVAL_INODE = 2
NATIVE = 1 << 63
FOREVER_S = 1e12
NAMES_MAX = 1 << 18


class Buf(ctypes.Structure):
    """struct fuse_buf"""

    _fields_ = [
        ("size", ctypes.c_size_t),
        ("flags", ctypes.c_int),
        ("mem", ctypes.c_void_p),
        ("fd", ctypes.c_int),
        ("pos", ctypes.c_int64),
    ]


class Args(ctypes.Structure):
    """struct fuse_args"""

    _fields_ = [("argc", ctypes.c_int), ("argv", ctypes.POINTER(ctypes.c_char_p)), ("allocated", ctypes.c_int)]


def load(path: str):
    sys.setdlopenflags(os.RTLD_NOW | os.RTLD_GLOBAL)
    spec = importlib.util.spec_from_file_location("_fuse_shim", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module, ctypes.CDLL(path, mode=os.RTLD_NOLOAD | os.RTLD_GLOBAL)


def request(opcode: int, unique: int, body: bytes, node: int, thread: int = 42) -> bytes:
    return HEADER.pack(HEADER.size + len(body), opcode, unique, node, 1000, 100, thread, 0, 0) + body


def open_body(flags: int = os.O_RDONLY) -> bytes:
    return struct.pack("=II", flags, 0)


def close_body(handle: int) -> bytes:
    return struct.pack("=QIIQ", handle, 0, 0, 5)


class Session:
    """A libfuse session without handlers, whose descriptor is one end of a socket pair."""

    def __init__(self, library: ctypes.CDLL) -> None:
        self.kernel, ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.kernel.settimeout(5)
        self.thread = 42
        self.invalidated: list[int] = []  # the attributes of these inodes, before the last answer
        self._library = library
        # The libfuse that it is linked with: looked for from there, every library that it needs is.
        library.fuse_session_new.restype = ctypes.c_void_p
        argv = (ctypes.c_char_p * 1)(b"driver")
        operations = (ctypes.c_void_p * 64)()
        self._keep = (argv, operations)
        args = Args(1, argv, 0)
        self._session = ctypes.c_void_p(library.fuse_session_new(ctypes.byref(args), operations, 8 * 44, None))
        assert self._session.value
        assert library.fuse_session_mount(self._session, f"/dev/fd/{ours.detach()}".encode()) == 0

    def process(self, raw: bytes, size: int | None = None, flags: int = 0) -> None:
        # Memory of exactly this size, so that a read beyond its end is one that AddressSanitizer sees.
        memory = ctypes.create_string_buffer(raw, len(raw)) if raw else ctypes.create_string_buffer(1)
        buf = Buf(len(raw) if size is None else size, flags, ctypes.cast(memory, ctypes.c_void_p).value, -1, 0)
        self._library.fuse_session_process_buf(self._session, ctypes.byref(buf))

    def ask(self, opcode: int, unique: int, body: bytes = b"", node: int = 7) -> None:
        self.process(request(opcode, unique, body, node, self.thread))

    def send(self, opcode: int, unique: int, body: bytes = b"", node: int = 7) -> None:
        """To be received."""
        self.kernel.send(request(opcode, unique, body, node))

    def receive(self, buf: Buf) -> int:
        return self._library.fuse_session_receive_buf(self._session, ctypes.byref(buf))

    def process_received(self, buf: Buf) -> None:
        self._library.fuse_session_process_buf(self._session, ctypes.byref(buf))

    def answer(self) -> tuple[int, int, bytes]:
        self.invalidated = []
        while REPLY.unpack_from(raw := self.kernel.recv(1 << 18))[1:] == (NOTIFY_INVAL_INODE, 0):
            node, offset, _ = struct.unpack_from("=Qqq", raw, REPLY.size)
            assert offset == -1
            self.invalidated.append(node)
        length, error, unique = REPLY.unpack_from(raw)
        assert length == len(raw), (length, len(raw))
        return unique, -error, raw[REPLY.size :]

    def silent(self) -> bool:
        self.kernel.setblocking(False)
        try:
            self.kernel.recv(4096)
        except BlockingIOError:
            return True
        finally:
            self.kernel.settimeout(5)
        return False


def attributes(node: int) -> bytes:
    return ATTR.pack(node, 100 + node % 50, 1, 2, 3, 4, 5, 6, 7, 0o100644, 1, 8, 9, 0, 4096, 0)


def take_opens(shim, node: int) -> int:
    return dict(shim.invalidate([node], (), Part.OPENS)).get(node, 0)


def evict(shim, packed: bytearray) -> None:
    shim.invalidate(memoryview(packed).cast("Q"), (), Part.LOADED)


def begun(shim, library, take) -> Session:
    """Another session of the same process."""
    shim.install(take, b"", 0, 0)
    session = Session(library)
    session.ask(INIT, 2, struct.pack("=IIII", 7, 38, 1 << 17, KILLPRIV_V2 | 1) + bytes(48))
    session.answer()
    shim.believe_until(FOREVER_S)
    return session
