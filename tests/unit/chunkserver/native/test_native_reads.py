"""The native threads of a chunkserver, mostly compared with Python. test_sanitized.py runs this file once more."""

import ctypes
import mmap
import os
import random
from collections import Counter
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec
import pytest
import trio
import xxhash

from chunkserver_support import content
from harness.frames import encode_head
from harness.in_process.gated_server import gated_server, receive, until
from harness.in_process.verbs import be_patient
from harness.native.engine_rig import ConnectedRig
from shoalfs.base import errors, permit
from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.base.errors import (
    BadMessage,
    ChunkCorrupt,
    ChunkMissing,
    Declined,
    NotAllowed,
    PeerUnreachable,
    TargetDown,
)
from shoalfs.base.limits import KIB, MIB
from shoalfs.chunkserver.client.messages import GET, GET_MANY, SYNC, GetChunk, GetChunks, SyncChunks
from shoalfs.chunkserver.native import interface
from shoalfs.chunkserver.store import native_disk, record
from shoalfs.chunkserver.store.index import IndexDamaged, Row, pack
from shoalfs.fs.engine import _read_engine
from shoalfs.mds.messages.grants import ChunkRules, GrantPolicy
from shoalfs.transport.rpc import read_threads
from shoalfs.transport.wire.frame import Kind
from shoalfs.transport.wire.link_status import ACTIVITY, LINKS, GetActivity, GetLinks

ROUNDS = int(os.environ.get("SHOAL_FUZZ_ROUNDS", "2000"))
KEY = bytes(range(32))
FIRST_BYTE = GetChunk(1, 7, 0, 1)


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    be_patient(monkeypatch)


def frame(request, method=GET, **fields):
    control = request if isinstance(request, bytes) else msgspec.msgpack.encode(request)
    return encode_head(
        Kind.REQUEST, control, method=method.number, **{"request_id": 1, "deadline_ms": 600_000, **fields}
    )


def exchange(sock, request, method=GET, **fields):
    sock.sendall(frame(request, method, **fields))
    return receive(sock)


def native_threads():
    names = []
    for path in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):
            names.append(path.read_text())
    return names.count("shoal-get\n")


def flip(path, position, bits=0xFF):
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, position)[0] ^ bits]), position)


def add_rows(store, chunks):
    """Makes the index deep, without records."""
    with store._index.write() as changes:
        for chunk in chunks:
            changes.put(chunk, Row(99, 0, 1, 0, bytes(16)))


@pytest.mark.parametrize("carrier", ["unix", "tcp", "tls"])
async def test_answers(tmp_path, carrier):
    rng = random.Random(1)
    async with gated_server(tmp_path, carrier, segment_bytes_max=MIB) as server:
        sizes = dict(enumerate([1, 4096, 16_300, 65_536, 65_537, 110 * KIB, 512 * KIB, 3 * MIB + 5], 1 << 62))
        for chunk, size in sizes.items():
            data = server.put(chunk, size)
            assert (await server.both(GET, GetChunk(1, chunk, 0, size)))[1] == data
        assert server.count("native_gets") == len(sizes) == server.count("gets") / 2
        server.store.sync_round()  # seals
        for chunk, size in [*sizes.items()] * 4:
            offset = rng.randrange(size)
            await server.both(GET, GetChunk(1, chunk, offset, rng.randint(1, size - offset)))
        for offset, length in [(0, 0), (0, 2), (1, 1), (-1, 1), (1, 2**64 - 1), (2**64 - 1, 2)]:
            assert await server.both(GET, GetChunk(1, 1 << 62, offset, length)) is BadMessage
        assert await server.both(GET, FIRST_BYTE) is ChunkMissing
        assert await server.both(GET, GetChunk(2, 7, 0, 1)) is ChunkMissing
        for count in (0, 1, 2, 5, 16, 256, 257):
            await server.both(GET_MANY, GetChunks(1, tuple(rng.choices([7, *sizes], k=count))))


@pytest.mark.long
async def test_largest_chunk_is_read_in_parts(tmp_path):
    async with gated_server(tmp_path, "tls") as server:
        server.put(7, 64 * MIB)
        assert len((await server.both(GET, GetChunk(1, 7, 56 * MIB - 1, 8 * MIB)))[1]) > 8 * MIB
        assert await server.ask(GET, GetChunk(1, 7, 0, 8 * MIB + 1)) is Declined


@pytest.mark.long
async def test_reads_need_no_event_loop_and_are_counted(tmp_path):
    async with gated_server(tmp_path) as server:
        chunks = {chunk: server.put(chunk, 100) for chunk in range(0, 20_000, 400)}
        add_rows(server.store, range(1, 20_000, 2))
        sock, admin = await server.socket(), await server.connect(role="admin")
        before, _ = await server.ask(ACTIVITY, GetActivity(), admin)
        for chunk, data in chunks.items():  # this blocks the event loop
            assert exchange(sock, GetChunk(1, chunk, 0, 100))[2] == data
            assert exchange(sock, GetChunk(1, chunk + 2, 0, 100))[0].status == ChunkMissing.code
        after, _ = await server.ask(ACTIVITY, GetActivity(), admin)
        ((name, traffic),) = after.peers.values()
        assert (name, traffic.requests, traffic.errors, traffic.sent_bytes) == ("gpu", 100, 50, 5_000)
        assert after.total.sent_bytes - before.total.sent_bytes == 5_000
        assert sum(server.targets[1].watch.timings["read"].counts) == server.count("gets") == 50


async def test_unusual_requests_are_declined(tmp_path):
    async with gated_server(tmp_path) as server:
        server.put(7, 1)
        await server.targets[2].stop()
        for target in (0, 2, 3):
            assert await server.ask(GET, GetChunk(target, 7, 0, 1)) is Declined
        assert await server.ask(SYNC, SyncChunks(1, (7,))) is Declined
        assert server.count("native_requests_declined") == 4
        assert exchange(await server.socket(), FIRST_BYTE, deadline_ms=0)[0].status == errors.DeadlineExceeded.code
        assert await server.ask(GET, FIRST_BYTE, await server.connect(role="mds", reads_only=True)) is NotAllowed


async def test_python_serves_a_session_that_is_not_adopted(tmp_path, monkeypatch, caplog):
    native = interface.extension()
    adopt = native.adopt
    monkeypatch.setattr(native, "adopt", lambda fd, session, channel: adopt(-1, session, channel))
    async with gated_server(tmp_path, "tls") as server:
        assert server.put(7, 1) == (await server.ask(GET, FIRST_BYTE))[1]
        assert server.count("native_gets") == 0
    assert "on one core: Bad file descriptor" in caplog.text


async def test_native_tls_needs_no_ssl_module_and_updates_keys(tmp_path, monkeypatch):
    monkeypatch.delattr("ssl.SSLContext.wrap_bio")  # it may belong to another OpenSSL
    monkeypatch.setattr("shoalfs.transport.carriers.tls_session.KEY_BYTES_MAX", 1)
    async with gated_server(tmp_path, "tls") as server:
        chunks = {chunk: server.put(chunk, 70_000 * chunk) for chunk in range(1, 5)}
        with ConnectedRig(_read_engine, chunks, threads=1) as rig:
            async with server.ordinary.dial_for_reads(server.address) as bare:
                rig.engine.add_link(0, bare.sock.fileno(), bare.session, bare)
                with pytest.raises(ConnectionError, match="has moved"):
                    rig.engine.add_link(0, bare.sock.fileno(), bare.session, bare)
            for chunk, data in chunks.items():
                assert await trio.to_thread.run_sync(rig.read, (chunk,)) == [data]
        await until(lambda: server.count("native_gets") == len(chunks))


async def test_exact_range_is_sent_only_from_intact_blocks(tmp_path):
    async with gated_server(tmp_path) as server:
        data, sock = server.put(7, 200_000), await server.socket()
        for offset, length in [(70_000, 4096), (0, 1), (199_999, 1), (65_000, 65_536), (1, 150_000)]:
            _, control, payload = exchange(sock, GetChunk(1, 7, offset, length, may_be_exact=True))
            read = msgspec.msgpack.decode(control, type=GET.reply)
            assert (read.offset_bytes, payload) == (offset, data[offset : offset + length])
            assert (read.range_hash, read.block_hashes) == (block_hashes([payload]), block_hashes([data]))
        large = server.put(8, 2 * MIB)
        assert exchange(sock, GetChunk(1, 8, 1, MIB + 1, may_be_exact=True))[2] == large[: MIB + 64 * KIB]
        assert exchange(sock, GetChunks(1, (7,)), GET_MANY)[2] == data
        flip(tmp_path / "1/segments/00000001.open", 100_000)
        assert exchange(sock, GetChunk(1, 7, 70_000, 4096, may_be_exact=True))[0].status == ChunkCorrupt.code


async def test_block_hashes_are_left_out_only_for_a_reader_that_names_the_chunks_hash(tmp_path):
    async with gated_server(tmp_path) as server:
        hashes, sock = block_hashes([server.put(7, 200_000)]), await server.socket()
        for known, is_exact, length, expected in [
            (chunk_hash(hashes), False, 9, b""),
            (b"", False, 9, hashes),
            (chunk_hash(hashes), True, 9, b""),
            (chunk_hash(hashes), True, 70_000, b""),
            (bytes(16), True, 9, hashes),
            (chunk_hash(hashes)[:-1], False, 9, hashes),
        ]:
            _, control, _ = exchange(sock, GetChunk(1, 7, 70_000, length, may_be_exact=is_exact, known_hash=known))
            assert msgspec.msgpack.decode(control, type=GET.reply).block_hashes == expected


@pytest.mark.long
async def test_damage_is_never_sent_and_is_logged(tmp_path, caplog):
    async with gated_server(tmp_path) as server:
        server.put(7, 100_000)
        server.put(8, 20_000)
        segment, whole = tmp_path / "1/segments/00000001.open", GetChunk(1, 7, 0, 100_000)
        flip(segment, 100_000)
        assert await server.ask(GET, whole) is ChunkCorrupt
        await until(lambda: server.count("chunks_corrupt") == 1 and "block 1 does not match" in caplog.text)
        assert len((await server.both(GET, FIRST_BYTE))[1]) == 64 * KIB
        assert len((await server.both(GET_MANY, GetChunks(1, (8, 7, 8))))[1]) == 40_000
        flip(segment, 100_000)
        for position in range(record.HEADER_BYTES + 16):
            flip(segment, position)
            assert await server.both(GET, whole) is ChunkCorrupt
            flip(segment, position)
        server.store._mark_dead(8, server.store._index.get(8))
        assert await server.both(GET, GetChunk(1, 8, 0, 1)) is ChunkMissing
        os.truncate(segment, 50_000)
        assert await server.both(GET, whole) is ChunkCorrupt


def cached_bytes(segments):
    total = 0
    for path in segments.iterdir():
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as pages:
            flags = ctypes.create_string_buffer(len(pages) // mmap.PAGESIZE + 1)
            address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(pages)))
            assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(len(pages)), flags) == 0
            total += mmap.PAGESIZE * sum(flag & 1 for flag in flags.raw)
    return total


def make_cold(segments):
    for path in segments.iterdir():
        with open(path, "rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if cached_bytes(segments):
        pytest.skip("this filesystem keeps its files in memory")


async def test_cold_chunks_are_read_directly_alone_and_together(tmp_path):
    """They are fewer reads than it takes to find a disk slow."""
    rng, segments = random.Random(1), tmp_path / "1/segments"
    async with gated_server(tmp_path, segment_bytes_max=MIB) as server:
        chunks = {chunk: server.put(chunk, rng.randint(1, 30_000)) for chunk in range(1, 100)}
        chunks[100] = server.put(100, 110 * KIB)
        make_cold(segments)
        assert (await server.ask(GET, GetChunk(1, 100, 0, 110 * KIB)))[1] == chunks[100]
        assert cached_bytes(segments) == 0
        many = rng.sample(range(1, 100), 99)
        assert (await server.ask(GET_MANY, GetChunks(1, (*many, 200))))[1] == b"".join(map(chunks.get, many))
        assert cached_bytes(segments) == 0
        assert server.count("native_gets") == 100


async def test_damage_fails_one_of_the_chunks_that_are_read_directly(tmp_path):
    async with gated_server(tmp_path) as server:
        chunks = [server.put(chunk, 20_000) for chunk in (1, 2, 3, 4)]
        segment = tmp_path / "1/segments/00000001.open"
        os.pwrite(fd := os.open(segment, os.O_WRONLY), b"damage", 24 * KIB + 10_000)
        os.close(fd)
        os.truncate(segment, 72 * KIB + 10_000)
        make_cold(tmp_path / "1/segments")
        assert (await server.both(GET_MANY, GetChunks(1, (1, 2, 3, 4))))[1] == chunks[0] + chunks[2]


async def test_permits_follow_the_rules_on_an_open_connection(tmp_path):
    async with gated_server(tmp_path, "tls") as server:

        async def rule(changes, restricted, **policy):
            server.leader.answer = ChunkRules(GrantPolicy(KEY, changes, **policy), restricted)
            await server.gate._ask()

        async def passes(shown, chunk=7):
            return await server.ask(GET, GetChunk(1, chunk, 0, 1, shown)) is not Declined

        good, ranged = permit.of_chunk(KEY, "gpu", 3, 7), permit.of_range(KEY, "gpu", 7, 2)
        assert await passes(b"")
        await rule(1, {"gpu": {1: False, 3: False}})
        assert await passes(good)
        assert [await passes(ranged, 5 << 48 | number) for number in (6, 7, 8, 9)] == [False, True, True, False]
        others = [(KEY, "gpu", 3, 8), (KEY, "gpu", 2, 7), (KEY, "cpu", 3, 7), (bytes(32), "gpu", 3, 7)]
        changed = [one[:at] + bytes([one[at] ^ 1]) + one[at + 1 :] for one in (good, ranged) for at in range(len(good))]
        for bad in (b"", good[:-1], good + b"x", *changed, *(permit.of_chunk(*other) for other in others)):
            assert not await passes(bad)
        assert await server.both(GET_MANY, GetChunks(1, (7, 8), (good, ranged, b"")))
        for shown in ((), (good,), (good, good)):
            assert await server.ask(GET_MANY, GetChunks(1, (7, 8), shown)) is Declined
        await rule(2, {"gpu": {1: False}})
        assert [await passes(good), await passes(ranged)] == [False, True]
        await rule(3, {"gpu": {}})
        assert not await passes(ranged)
        await rule(4, {}, is_enforced=True)
        assert not await passes(ranged)
        assert server.count("connections") == 2


async def test_revocation_ends_an_open_connection(tmp_path):
    async with gated_server(tmp_path, "tls") as server:
        assert server.put(7, 1) == (await server.ask(GET, FIRST_BYTE))[1]
        (connection,) = server.service.accepted
        assert connection.status.carrier == "tls"
        server.service.revoke(frozenset({connection.proved}))
        assert await server.ask(GET, FIRST_BYTE) in (PeerUnreachable, NotAllowed)
        await until(lambda: not server.service.accepted)
        assert await server.ask(GET, FIRST_BYTE, await server.connect(reads_only=True)) is NotAllowed


@pytest.mark.long
async def test_idle_connections_are_bounded_and_have_no_thread(tmp_path, monkeypatch):
    monkeypatch.setattr(read_threads, "affordable_connections", lambda: 100)
    monkeypatch.setattr("shoalfs.transport.rpc.server.connections_max", lambda: 5)
    monkeypatch.setattr("shoalfs.transport.rpc.server.SPARE_CONNECTIONS", 0)
    threads = native_threads()
    async with gated_server(tmp_path) as server:
        *socks, refused = [await server.socket() for _ in range(101)]
        assert await trio.to_thread.run_sync(refused.recv, 1) == b""
        assert native_threads() <= threads + 1
        assert await server.ask(GET, FIRST_BYTE, server.ordinary) is ChunkMissing
        links, _ = await server.ask(LINKS, GetLinks(), admin := await server.connect(role="admin"))
        assert sorted(link.role for link in links.links) == ["admin", "client"]
        await admin.drop(server.address)
        for sock in socks:
            sock.sendall(frame(FIRST_BYTE) * 3)
        assert {receive(sock)[0].status for sock in socks * 3} == {ChunkMissing.code}
        for sock in socks:
            sock.close()
        await until(lambda: len(server.service.accepted) == 1)
    await until(lambda: native_threads() <= threads)


@pytest.mark.long
async def test_stalled_peers_lose_the_threads_that_others_need(tmp_path, monkeypatch):
    async with gated_server(tmp_path) as server:
        for _ in range(96):
            (await server.socket()).sendall(frame(FIRST_BYTE)[:-1])
        monkeypatch.setattr(read_threads, "SLOW_READER_MS", 100)
        await until(lambda: server.count("slow_readers_closed"))
        monkeypatch.setattr(read_threads, "SLOW_READER_MS", 600_000)
        assert await server.ask(GET, FIRST_BYTE) is ChunkMissing


@pytest.mark.long
async def test_a_hanging_disk_fails_alone(tmp_path, steady_watch):
    async with gated_server(tmp_path, call_ms_max=2_000) as server:
        data, _ = server.put(7, 1), server.put(7, 1, target=2)
        socks = [await server.socket() for _ in range(30)]
        os.mkfifo(pipe := tmp_path / "1/segments/00000001.seg")  # open(2) waits for a writer
        try:
            for sock in socks:
                sock.sendall(frame(FIRST_BYTE))
            await until(lambda: server.targets[1].failed and server.count("native_requests_declined") >= 30 - 16)
            assert "read has not returned" in server.targets[1].failed
            assert await server.ask(GET, FIRST_BYTE) is Declined
            assert await server.ask(GET_MANY, GetChunks(1, (7,)), server.ordinary) is TargetDown
            assert (await server.ask(GET, GetChunk(2, 7, 0, 1)))[1] == data
        finally:
            server.stack.callback(os.close, os.open(pipe, os.O_RDWR))
            pipe.unlink()
        await until(lambda: not server.targets[1].watch.late)
        assert (await server.ask(GET_MANY, GetChunks(1, (7,)), server.ordinary))[1] == data


@pytest.mark.long
async def test_reads_beside_puts_seals_and_deletions(tmp_path):
    async with gated_server(tmp_path, "tls", segment_bytes_max=200 * KIB) as server:
        stored, deleting, deleted, seen, last = 0, 0, 0, Counter(), ROUNDS // 10

        def change():
            nonlocal stored, deleting, deleted
            for chunk in range(1, last + 1):
                server.put(chunk, 5_000)
                stored = chunk
                if chunk % 50 == 0:
                    server.store.sync_round()
                    deleting = chunk - 20
                    server.store.delete(range(deleted + 1, deleting + 1))
                    deleted = deleting

        async def read(network):
            while stored < last or not seen[0]:
                was_deleted, chunks = deleted, range(max(1, deleted - 2), stored + 1)
                if (answer := await server.ask(GET_MANY, GetChunks(1, tuple(chunks)), network)) in (
                    BadMessage,
                    Declined,
                ):
                    continue
                codes = {chunk: found.code for chunk, found in zip(chunks, answer[0].chunks, strict=True)}
                assert answer[1] == b"".join(content(chunk, 5_000) for chunk in chunks if not codes[chunk])
                for chunk, code in codes.items():
                    assert {0: chunk > was_deleted, ChunkMissing.code: chunk <= deleting, Declined.code: True}[code]
                seen.update(codes.values())

        networks = [await server.connect(reads_only=True) for _ in range(3)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, change)
            for network in networks:
                nursery.start_soon(read, network)
        assert seen[0] > 10 * seen[Declined.code]


def mutated(rng, data):
    data = bytearray(data)
    for _ in range(rng.randrange(3)):
        at = rng.randrange(len(data) + 1)
        data[at : at + rng.choice([0, 1, 1, 1, 9])] = rng.choice([rng.randbytes(1), [rng.randrange(0xC0, 0xE0)], b""])
    return bytes(data)


@pytest.mark.long
async def test_fuzzed_requests(tmp_path):
    rng, seen = random.Random(2), Counter()
    later = [None, -1, -(2**40), 0.5, "x" * 40, {"a": [1, {}]}, [[]] * 20, msgspec.msgpack.Ext(1, b"abc"), bytes(300)]
    async with gated_server(tmp_path) as server:
        data, sock = server.put(7, 300), await server.socket()
        for _ in range(ROUNDS):
            method, fields = rng.choice([(GET, [1, 7, 0, 300, bytes(28), False]), (GET_MANY, [1, [7, 2**60], [b"p"]])])
            intact = msgspec.msgpack.encode(fields + rng.choices(later, k=rng.randrange(3)))
            header, _, payload = exchange(sock, control := mutated(rng, intact), method)
            assert payload == data * (1 if control == intact else len(payload) // len(data))
            if header.status != BadMessage.code:
                msgspec.msgpack.decode(control, type=msgspec.Raw)  # it is one whole value
            seen[header.status] += 1
        assert seen.keys() >= {0, BadMessage.code, Declined.code}
        for deep in (b"\x91" * (MIB - 9), b"\xdf\xff\xff\xff\xff" * 9):
            assert exchange(sock, b"\x96\1\7\0\1\xc4\0" + deep)[0].status == BadMessage.code


async def test_a_bad_frame_ends_its_connection(tmp_path):
    good = frame(FIRST_BYTE)
    frames = [good[:at] + bytes([good[at] ^ 0x40]) + good[at + 1 :] for at in range(36)]
    frames += [
        frame(FIRST_BYTE, request_id=0),
        frame(FIRST_BYTE, payload_bytes=1),
        encode_head(Kind.REPLY, request_id=1),
    ]
    async with gated_server(tmp_path) as server:
        for bad in frames:
            (sock := await server.socket()).sendall(bad)
            assert receive(sock)[0].status == errors.ProtocolViolation.code
        await until(lambda: server.count("frames_bad") == len(frames) and not server.service.accepted)


async def test_rows_are_cached_with_their_neighbours_until_they_are_dropped(tmp_path, monkeypatch):
    async with gated_server(tmp_path) as server:
        chunks, sock = {chunk: server.put(chunk, 1) for chunk in range(1, 20)}, await server.socket()
        index, calls = server.store._index, []
        read = index.packed_rows
        monkeypatch.setattr(index, "packed_rows", lambda *args: calls.append(args) or read(*args))
        for chunk, data in [*chunks.items()] * 2:
            assert exchange(sock, GetChunk(1, chunk, 0, 1))[2] == data
        assert len(calls) == 1
        with index.write() as changes:
            changes.drop(7, changes.get(7))  # the record stays, as in quarantine
        assert exchange(sock, FIRST_BYTE)[0].status == ChunkMissing.code


@pytest.mark.parametrize("rows_bytes", [0, 64 * 30, 1 << 30])
async def test_cached_rows_grow_to_their_bound_and_all_chunks_are_found_beyond(tmp_path, monkeypatch, rows_bytes):
    monkeypatch.setattr(native_disk, "_ROWS_BYTES_MIN", rows_bytes)
    monkeypatch.setattr(native_disk, "room_bytes", lambda: 0)
    async with gated_server(tmp_path) as server:
        chunks, sock = {chunk: server.put(chunk, 1) for chunk in range(1, 200)}, await server.socket()
        index, calls = server.store._index, []
        read = index.packed_rows
        monkeypatch.setattr(index, "packed_rows", lambda *args: calls.append(args) or read(*args))
        for _ in range(2):
            calls.clear()
            for chunk, data in chunks.items():
                assert exchange(sock, GetChunk(1, chunk, 0, 1))[2] == data
        missed_min = max(0, len(chunks) - rows_bytes // 64)
        assert len(calls) >= missed_min
        assert missed_min or not calls


async def test_row_that_is_dropped_during_its_lookup_is_not_cached(tmp_path, monkeypatch):
    def overtaken(*args):
        rows = read(*args)
        with index.write() as changes:
            changes.drop(7, row)
        return rows

    async with gated_server(tmp_path) as server:
        server.put(7, 1)
        index, sock = server.store._index, await server.socket()
        read, row = index.packed_rows, index.get(7)
        monkeypatch.setattr(index, "packed_rows", overtaken)
        assert [exchange(sock, FIRST_BYTE)[0].status for _ in range(2)] == [0, ChunkMissing.code]


@pytest.mark.long
async def test_full_bucket_of_the_cache_evicts_rows(tmp_path):
    candidates = (chunk for chunk in range(1, 1 << 24) if not xxhash.xxh3_64_intdigest(chunk.to_bytes(8)) >> 50)
    async with gated_server(tmp_path) as server:
        chunks, sock = {chunk: server.put(chunk, 9) for chunk in islice(candidates, 70)}, await server.socket()
        for _ in range(3):
            assert exchange(sock, GetChunks(1, tuple(chunks)), GET_MANY)[2] == b"".join(chunks.values())


async def test_fuzzed_index(tmp_path, monkeypatch):
    def damaged(*_):
        if rng.random() < 0.1:
            raise IndexDamaged("MDB_CORRUPTED")
        return mutated(rng, right) * rng.choice([1, 1, 1, 999])

    rng, seen = random.Random(3), Counter()
    async with gated_server(tmp_path) as server:
        data, sock, index = server.put(700, 300), await server.socket(), server.store._index
        right = pack(700, index.get(700))
        monkeypatch.setattr(index, "packed_rows", damaged)
        for _ in range(ROUNDS // 2):
            index.on_drop(right[:8])
            header, _, payload = exchange(sock, GetChunk(1, 700, 0, 300))
            assert header.status or payload == data
            seen[header.status] += 1
        assert seen.keys() >= {0, ChunkMissing.code, Declined.code}
