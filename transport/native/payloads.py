"""The transport's native extension, and its jobs (`transport/carriers/payloads.c`).

Hashing a large payload, or moving it over RDMA, is a *job*, which has a native thread while its task waits. A job is
optional: if there is no thread, or if it ends early, its caller does the rest in the event loop.
"""

import enum
import os
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple, Protocol, cast

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.checksum import BLOCK_HASH_BYTES, block_count
from shoalfs.base.limits import KIB
from shoalfs.base.machine_processors import processors
from shoalfs.transport.native import loading, sockets

JOB_BYTES_MIN: Final = 384 * KIB  # less work does not pay for a thread
BUFFERS_MAX: Final = 1024  # that are sent at a time: IOV_MAX of Linux
JOBS_MAX: Final = max(32, 2 * processors())  # of one process at a time

type Chunk = Sequence[Buffer]
type Attributes = list[tuple[int, str, str]]  # of a distinguished name: number of its part (RDN), kind, value

_running: Final[dict[object, int]] = {}  # the socket of each job
os.register_at_fork(after_in_child=_running.clear)


class Kind(enum.IntEnum):
    HASH = 0  # all blocks of chunks, which empty buffers separate
    SEND = 1
    RECEIVE = 2
    GATHER = 3  # copy the other buffers into the first


class Result(NamedTuple):
    """The result of a job: how many bytes of the buffers were taken or filled, and their hashes."""

    done_bytes: int = 0
    hashes: bytes = b""


class Extension(Protocol):
    @property
    def Wire(self) -> type[Any]:  # noqa: N802 - a class
        """The class that frames a connection's messages; transport/wire/frame.py describes it."""

    Poller: type[sockets.Poller]
    Socket: type[sockets.Socket]

    def context(
        self,
        is_server: bool,
        verifies_peer: bool,
        security_level: int,
        cipher_bits: int,
        ca_pem: bytes | None,
        ca_path: bytes | None,
        cert_path: bytes | None,
        key_path: bytes | None,
        /,
    ) -> object:
        """A TLS context. Raises ValueError."""

    def session(self, context: object, server_name: str | None, checks_name: bool, key_bytes_max: int, /) -> object:
        """A TLS session. `Session` in tls_session.py describes the next four functions."""

    def handshake(self, session: object, cipher: Buffer, /) -> tuple[int, bytes, bool, str | None, int]: ...

    def peer(self, session: object, /) -> tuple[bytes, Attributes, list[tuple[str, str | Attributes]]] | None:
        """The certificate in DER, its subject, and the kind and value of each alternative name."""

    def certificate_terms(self, der: bytes, /) -> tuple[tuple[int, int, int, int, int, int], bool]:
        """The certificate's end in UTC, from the year to the second, and whether a server may use it."""

    def decrypt(self, session: object, cipher: Buffer, plain: memoryview, /) -> tuple[int, int, bool]: ...

    def encrypt(self, session: object, plain: Buffer, /) -> bytes:
        """Return the TLS records for these bytes. Raises ConnectionError."""

    def start(self, kind: int, buffers: tuple[Buffer, ...], channel: object, wake: int, /) -> object:
        """Start a job, which writes to the eventfd ``wake`` at its end. That must stay open until :meth:`finish`.
        Raises OSError. With ``wake`` -1 this thread does the job, without the interpreter's lock."""

    def finish(self, job: object, /) -> tuple[int, bytes]:
        """Stop the job without waiting for its peer, and return its :class:`Result`. This may be repeated."""


@cache
def extension() -> Extension:
    """Load the native extension. Raises UserError."""
    return cast("Extension", loading.load("shoalfs.transport.carriers._payloads", Extension))


def is_job(size_bytes: int) -> bool:
    """Whether work on so many bytes should get a thread now."""
    return size_bytes >= JOB_BYTES_MIN and len(_running) < JOBS_MAX


async def run_job(kind: Kind, buffers: Sequence[Buffer], socket: int = -1, channel: object = None) -> Result:
    """Call this only if :func:`is_job`. A job that is cancelled once it has begun returns what it has done, so that no
    byte is lost; the caller's next wait is cancelled. ``socket`` and ``channel`` are those of an RDMA link."""
    await trio.lowlevel.checkpoint_if_cancelled()
    native, wake = extension(), -1
    try:
        try:
            wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            job = native.start(kind, tuple(buffers), channel, wake)
        except OSError:  # the process is at a limit
            return Result()
        try:
            _running[job] = socket
            with suppress(trio.Cancelled):
                await trio.lowlevel.wait_readable(wake)
        finally:
            result = native.finish(job)
            _running.pop(job, None)
        return Result(*result)
    finally:
        if wake >= 0:
            os.close(wake)


def stop_jobs(socket: int) -> None:
    """The socket is about to be closed, and its number may be reused."""
    for job, used in _running.copy().items():
        if used == socket >= 0:
            extension().finish(job)


def hash_blocks(chunks: Sequence[Chunk]) -> list[bytes]:
    """The block hashes of each chunk. This thread computes them, and releases the interpreter's lock once for all."""
    return _by_chunk(_run_here(Kind.HASH, _separated(chunks)), chunks)


def gather(buffers: Sequence[Buffer], memory: memoryview) -> memoryview:
    """Copy ``buffers`` into ``memory``, which is as long as all of them, and return it."""
    if len(memory) >= JOB_BYTES_MIN:
        _run_here(Kind.GATHER, (memory, *buffers))
        return memory
    end = 0
    for buffer in buffers:
        start, end = end, end + len(buffer)
        memory[start:end] = buffer
    return memory


def _run_here(kind: Kind, buffers: tuple[Buffer, ...]) -> bytes:
    native = extension()
    return native.finish(native.start(kind, buffers, None, -1))[1]


async def hash_blocks_in_job(chunks: Sequence[Chunk]) -> list[bytes]:
    """As :func:`hash_blocks`, in a native thread if that pays."""
    buffers = _separated(chunks)
    if is_job(sum(map(len, buffers))) and (hashes := (await run_job(Kind.HASH, buffers)).hashes):
        return _by_chunk(hashes, chunks)
    return hash_blocks(chunks)


def _separated(chunks: Sequence[Chunk]) -> tuple[Buffer, ...]:
    buffers: list[Buffer] = []
    for chunk in chunks:
        buffers += filter(None, chunk)
        buffers.append(b"")
    return tuple(buffers)


def _by_chunk(hashes: bytes, chunks: Sequence[Chunk]) -> list[bytes]:
    each, end = [], 0
    for chunk in chunks:
        size_bytes = len(chunk[0]) if len(chunk) == 1 else sum(map(len, chunk))
        start, end = end, end + block_count(size_bytes) * BLOCK_HASH_BYTES
        each.append(hashes[start:end])
    assert end == len(hashes)
    return each
