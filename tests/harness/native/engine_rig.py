"""The read engine with chunkservers that are threads, and that do what a test wants."""

import os
import select
import socket
import struct
import threading
import time
from array import array
from contextlib import suppress

import msgspec
import xxhash

from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.base.limits import BLOCK_BYTES, FUSE_IO_BYTES_MAX
from shoalfs.chunkserver.client.messages import GET, GET_MANY, ChunkRead, ChunksRead, FoundChunk
from shoalfs.fs.engine.interface import RANGE

HEADER = struct.Struct("<4sBBHHHQIII")
REPLY, ERROR = 3, 4
PERMIT = bytes(range(28))


def frame(kind: int, request_id: int, control: bytes, payload: bytes) -> bytes:
    header = HEADER.pack(b"\x89SHL", 1, kind, 0, 0, kind == ERROR, request_id, len(control), len(payload), 0)
    return header + struct.pack("<I", xxhash.xxh3_64_intdigest(header) & 0xFFFFFFFF) + control + payload


class Rig:
    """Group 0 is on the targets 1 and 2, which have the servers 0 and 1. ``answer`` gets the target and the parts of a
    right reply, and returns what to send, or an iterator of pieces of that; None closes the connection.
    ``locations``: of chunks on a local disk."""

    servers = (0, 1)
    remote_ms = 0
    exact_bytes_max = FUSE_IO_BYTES_MAX  # a block: as a chunkserver of 0.9.0; 0: as one whose Python answers
    omits_hashes = True  # False: as one of 0.7.0

    def __init__(self, module, chunks: dict[int, bytes], cache_bytes=64 << 20, timeout_ms=60_000, threads=4) -> None:
        self.chunks, self.hashes = chunks, {chunk: block_hashes([data]) for chunk, data in chunks.items()}
        self.answer = lambda target, *parts: frame(*parts)
        self.requests, self.locations, self.results, self.failures = [], {}, {}, []
        self.used_links = set()
        self.wake = os.eventfd(0, os.EFD_NONBLOCK)
        self.engine = module.new_engine(
            cache_bytes, cache_bytes, threads, len(os.sched_getaffinity(0)), timeout_ms, self.wake
        )
        targets = array("I", [1, self.servers[0], 2, self.servers[1]])
        self.engine.set_map(0, targets.tobytes(), array("I", [0, 2, 1, 2]).tobytes())

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self.engine.close()
        os.close(self.wake)

    def range(self, chunk: int, offset: int = 0, length: int | None = None) -> tuple:
        size = len(self.chunks[chunk])
        return chunk, size, offset, length or size - offset, 0, len(PERMIT), chunk_hash(self.hashes[chunk]), PERMIT

    def submit(self, ticket: int, *ranges: tuple, is_ahead: bool = False) -> None:
        result = self.engine.submit(ticket, b"".join(RANGE.pack(*self.range(*one)) for one in ranges), is_ahead)
        if result is not None:
            self.results[ticket] = result

    def result(self, ticket: int) -> list[bytes]:
        give_up = time.monotonic() + 60
        while ticket not in self.results:
            assert time.monotonic() < give_up
            if not select.select([self.wake], [], [], 0.025)[0]:
                self._close_links()
                continue
            self.supply()
        return [b"".join(views) for views in self.results.pop(ticket)]

    def read(self, *ranges: tuple) -> list[bytes]:
        self.submit(0, *ranges)
        return self.result(0)

    def supply(self) -> None:
        """What fs/chunks/read_engine.py does."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.wake)
        self.results.update(self.engine.finished())
        self._close_links()
        for server in self.engine.wanted_links():
            ours, theirs = socket.socketpair()
            with ours:
                ours.setblocking(False)
                self.engine.add_link(server, ours.fileno(), None, None)
            threading.Thread(target=self._serve, args=(theirs,), daemon=True).start()
        for target in {target for target, _, _ in self.engine.unlocated(0)}:
            for _, chunk, _ in self.engine.unlocated(target):
                if chunk in self.locations:
                    self.engine.set_location(target, chunk, *self.locations[chunk])
            self.engine.located(target, self.remote_ms)

    def _close_links(self) -> None:
        self.failures += [failure for _, failure in self.engine.close_links(60_000) if failure]

    def _serve(self, sock: socket.socket) -> None:
        with sock, suppress(ConnectionError):
            while header := sock.recv(HEADER.size + 4, socket.MSG_WAITALL):
                _, _, _, _, method, _, request_id, size, _, _ = HEADER.unpack_from(header)
                kind = {201: GET, 208: GET_MANY}[method].request
                request = msgspec.msgpack.decode(sock.recv(size, socket.MSG_WAITALL), type=kind)
                self.requests.append(request)
                self.used_links.add(sock)
                body, payload = self._get(request) if kind is GET.request else self._get_many(request)
                sent = self.answer(request.target, REPLY, request_id, msgspec.msgpack.encode(body), payload)
                if sent is None:
                    return
                for piece in [sent] if isinstance(sent, bytes) else sent:
                    sock.sendall(piece)

    def _get(self, request) -> tuple[ChunkRead, bytes]:
        assert request.permit == PERMIT
        data, start, end = self.chunks[request.chunk], request.offset_bytes, request.offset_bytes + request.length_bytes
        hashes = self.hashes[request.chunk]
        is_exact = request.may_be_exact and request.length_bytes <= self.exact_bytes_max
        if self.omits_hashes and is_exact == request.may_be_exact and request.known_hash == chunk_hash(hashes):
            hashes = b""
        if is_exact:
            return ChunkRead(start, len(data), hashes, range_hash=block_hashes([data[start:end]])), data[start:end]
        start -= start % BLOCK_BYTES
        return ChunkRead(start, len(data), hashes), data[start : end + -end % BLOCK_BYTES]

    def _get_many(self, request) -> tuple[ChunksRead, bytes]:
        assert request.permits == (PERMIT,) * len(request.chunks)
        found = tuple(FoundChunk(len(self.chunks[chunk]), self.hashes[chunk]) for chunk in request.chunks)
        return ChunksRead(found), b"".join(self.chunks[chunk] for chunk in request.chunks)


class RemoteRig(Rig):
    """Its servers are on other machines."""

    remote_ms = 600_000


class ConnectedRig(Rig):
    """Has the one connection that the test gives it."""

    def supply(self):
        for server in self.engine.wanted_links():
            self.engine.no_link(server, 600_000)
        super().supply()
