"""How the read engine divides requests among servers. shim_driver_reads.py runs these, also under sanitizers."""

import random
import threading
import time
from array import array
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import msgspec

from harness.native.engine_checks import KIB, MIB, until
from harness.native.engine_rig import RemoteRig, Rig, frame
from shoalfs.chunkserver.client.messages import ChunkRead
from shoalfs.fs.engine.interface import COUNTERS, EXTENT, RANGE

_DATA = random.Random(1).randbytes(4 * MIB)
CHUNKS = dict.fromkeys(range(1, 9), _DATA)
BLOCK = 64 * KIB


def counted(rig: Rig) -> dict[str, int]:
    return dict(zip(COUNTERS, rig.engine.take_counts(), strict=True))


def reviewed(rig: Rig, ticket: int) -> list[bytes]:
    until(lambda: (rig.supply(), rig.engine.review(), ticket in rig.results)[-1])
    return rig.result(ticket)


def hold(rig: Rig, is_held, change=lambda payload: payload) -> threading.Event:
    """Replies of the targets for which ``is_held`` is true wait for the event, and get a changed payload."""
    released = threading.Event()

    def answer(target, kind, request_id, control, payload):
        if is_held(target):
            released.wait(60)
            payload = change(payload)
        return frame(kind, request_id, control, payload)

    rig.answer = answer
    return released


def check_equal_servers(module) -> None:
    """All reads are of one chunk, for which a hash would choose one copy."""
    with RemoteRig(module, CHUNKS, threads=32) as rig:
        released = hold(rig, lambda _: True)
        for ticket in range(12):
            rig.submit(ticket, (1, ticket * BLOCK, BLOCK))
        until(lambda: rig.supply() or len(rig.requests) == 12)
        assert Counter(request.target for request in rig.requests) == {1: 6, 2: 6}
        released.set()
        assert b"".join(rig.result(ticket)[0] for ticket in range(12)) == _DATA[: 12 * BLOCK]
        work = rig.engine.take_work()
        assert [one[:3] for one in work] == [(1, 6, 6 * BLOCK), (2, 6, 6 * BLOCK)]
        assert all(busy_us > 0 for *_, busy_us in work)
        assert not rig.engine.take_work()


def check_silent_server(module) -> None:
    """It gets one request, which is hedged. Its late reply changes nothing, even if that is wrong."""
    for change in (lambda payload: payload, lambda payload: bytes(len(payload))):
        with RemoteRig(module, CHUNKS) as rig:
            released = hold(rig, lambda target: target == 1, change)
            for chunk in CHUNKS:
                rig.submit(chunk, (chunk, 0, BLOCK))
                until(lambda rig=rig, chunk=chunk: rig.supply() or chunk in [one.chunk for one in rig.requests])
                assert (reviewed if rig.requests[-1].target == 1 else Rig.result)(rig, chunk) == [_DATA[:BLOCK]]
            assert Counter(request.target for request in rig.requests) == {1: 1, 2: len(CHUNKS)}
            assert counted(rig)["reads_hedged"] == 1
            released.set()
            until(lambda rig=rig: not rig.engine.review())
            assert rig.read(*[(chunk, 0, BLOCK) for chunk in CHUNKS]) == [_DATA[:BLOCK]] * len(CHUNKS)
            assert (len(rig.requests), rig.failures) == (len(CHUNKS) + 1, [])


def check_hedge_budget(module) -> None:
    """The first request for each chunk is late. The budget begins with 16 MiB."""
    with RemoteRig(module, CHUNKS) as rig:
        for chunk in range(1, 6):
            first = iter([True])
            released = hold(rig, lambda _, first=first: next(first, False))
            rig.submit(chunk, (chunk,))
            if chunk == 5:
                for _ in range(30):
                    rig.supply()
                    rig.engine.review()
                    time.sleep(0.01)
                released.set()
            assert reviewed(rig, chunk) == [_DATA]
            released.set()
            until(lambda: not rig.engine.review())
        assert (len(rig.requests), counted(rig)["reads_hedged"]) == (9, 4)


def check_late_fragment(module) -> None:
    """Python is told to compute it from the others."""
    with RemoteRig(module, CHUNKS) as rig:
        released = hold(rig, lambda target: target == 2)
        for ticket, place in enumerate((0, 1)):
            one = rig.range(1)
            assert rig.engine.submit(ticket, RANGE.pack(*one[:4], place + 1, *one[5:])) is None
            if not place:
                assert rig.result(ticket) == [_DATA]
        assert reviewed(rig, 1) == [b""]
        assert (rig.engine.trouble(1, 1), rig.engine.trouble(1, 2)[0]) == ((0, False), 2)
        released.set()


def check_pipelining(module) -> None:
    """The one link that is allowed has four requests. The replies come in reverse, or the link ends after the first."""
    for is_cut in (False, True):
        with RemoteRig(module, CHUNKS, threads=1) as rig:
            rig.engine.set_map(0, array("I", [1, 0]).tobytes(), array("I", [0, 1, 1]).tobytes())
            replies = []

            def answer(_, *parts, replies=replies, is_cut=is_cut):
                replies.insert(0, frame(*parts))
                if len(replies) < 4:
                    return b""
                return replies[0] + bytes(64) if is_cut else b"".join(replies)

            rig.answer = answer
            found = rig.read(*[(chunk, chunk * BLOCK, BLOCK) for chunk in range(1, 5)])
            right = [_DATA[chunk * BLOCK :][:BLOCK] for chunk in range(1, 5)]
            assert found == ([b"", b"", b"", right[3]] if is_cut else right)
            assert counted(rig)["gets_pipelined"] == (1 if is_cut else 3)


def check_readahead_in_line(module) -> None:
    """On a slow wire it follows on the one link, in order. A read for which a program waits gets another link."""
    with RemoteRig(module, CHUNKS, threads=32) as rig:
        rig.engine.set_map(0, array("I", [1, 0]).tobytes(), array("I", [0, 1, 1]).tobytes())
        rig.answer = lambda *_: b""
        rig.submit(1, *[(chunk, 0, MIB) for chunk in range(1, 6)], is_ahead=True)
        until(lambda: rig.supply() or len(rig.requests) == 3)  # the server's window
        assert ([one.chunk for one in rig.requests], len(rig.used_links)) == ([1, 2, 3], 1)
        rig.answer = lambda _, *parts: frame(*parts)
        assert rig.read((5, 0, BLOCK)) == [_DATA[:BLOCK]]
        assert len(rig.used_links) > 1


def check_small_chunk_behind_a_late_one(module) -> None:
    """It waits for the one link at first, and then gets its own."""
    with RemoteRig(module, dict.fromkeys((1, 2), _DATA[:BLOCK]), threads=32) as rig:
        rig.engine.set_map(0, array("I", [1, 0]).tobytes(), array("I", [0, 1, 1]).tobytes())
        first = iter([True])
        released = hold(rig, lambda _: next(first, False))
        rig.submit(1, (1,))
        until(lambda: rig.supply() or len(rig.requests) == 1)
        began_s = time.monotonic()
        rig.submit(2, (2,))
        assert reviewed(rig, 2) == [_DATA[:BLOCK]]
        assert time.monotonic() - began_s > 0.019
        released.set()
        assert rig.result(1) == [_DATA[:BLOCK]]


def check_replies_in_pieces(module) -> None:
    """Each ends anywhere in header, control or payload, while other links have theirs."""

    def answer(_, *parts):
        whole = frame(*parts)
        ends = sorted({1, 35, 36, 37, 60, len(whole) - len(parts[-1]), *range(70_001, len(whole), 70_001)})
        for start, end in pairwise([0, *ends, len(whole) - 1, len(whole)]):
            time.sleep(0.001)
            yield whole[start:end]

    chunks = {chunk: _DATA[chunk:][: 300_000 if chunk > 3 else MIB] for chunk in range(1, 9)}
    with RemoteRig(module, chunks, threads=32) as rig:
        rig.answer = answer
        assert (rig.read(*zip(chunks)), rig.failures) == ([*chunks.values()], [])


def check_window(module) -> None:
    """Readahead grows with the servers, within half of the cache."""
    with RemoteRig(module, CHUNKS, cache_bytes=256 * MIB) as rig:
        windows = []
        for servers in (1, 4, 8, 64):
            targets = array("I", [n for server in range(servers) for n in (server + 1, server)])
            rig.engine.set_map(0, targets.tobytes(), array("I", [0, 1, 1]).tobytes())
            windows.append(rig.engine.ahead_bytes() // MIB)
        assert windows == [8, 32, 64, 128]


def check_extra_cache(module) -> None:
    """It grows only for the readahead of large chunks, and only as far as Python allows."""
    with RemoteRig(module, {1: _DATA, 2: _DATA + _DATA[:9]}, cache_bytes=MIB) as rig:
        assert rig.engine.wide_bytes(32 * MIB, False) == MIB // 2
        rig.engine.limit_extra(15 * MIB)
        assert [rig.engine.wide_bytes(mib * MIB, False) for mib in (4, 32)] == [0, 8 * MIB]
        for chunk, is_ahead, is_kept in ((1, True, False), (2, False, False), (2, True, True)):
            rig.submit(0, (chunk, 0, 2 * MIB), is_ahead=is_ahead)
            assert rig.result(0) == [_DATA[: 2 * MIB]]
            assert bool(rig.engine.peek(chunk, 0, 0, 1)) == rig.engine.wants_extra() == is_kept
        rig.engine.limit_extra(0)
        assert rig.engine.peek(2, 0, 0, 1) is None


def check_hash_lists(module) -> None:
    """The block hashes of a chunk come once, and verify all later reads."""
    data = _DATA * 2 + _DATA[:99]
    with RemoteRig(module, {1: data, 2: data[1:]}) as rig:
        sizes, offsets = [], [*range(128 * BLOCK, 0, -9 * BLOCK)]
        rig.answer = lambda _, *parts: sizes.append(len(parts[2])) or frame(*parts)
        assert [rig.read((1, at, 99))[0] for at in offsets] == [data[at : at + 99] for at in offsets]
        assert sizes[0] > len(rig.hashes[1]) > sum(sizes[1:])
        rig.omits_hashes = False
        assert rig.read((1, BLOCK, 99)) == [data[BLOCK : BLOCK + 99]]
        rig.omits_hashes = True
        rig.answer = lambda _, *parts: frame(*parts[:-1], data[:BLOCK])
        assert rig.read((1, 3 * BLOCK, 99)) == [b""], "another block of the chunk"
        bare = msgspec.msgpack.encode(ChunkRead(0, len(data) - 1, b""))
        rig.answer = lambda _, kind, request_id, control, payload: frame(kind, request_id, bare, payload)
        assert rig.read((2, 0, 99)) == [b""], "without hashes that the engine does not have"


def fill(rig: Rig, ticket: int, one: tuple, buffer, *, bypasses_cache: bool = True):
    return rig.engine.fill(ticket, RANGE.pack(*rig.range(*one)), memoryview(buffer), bypasses_cache)


def check_sinks(module) -> None:
    """Any ranges, partly cached. Some sinks end early, and their memory is freed."""
    rng, chunks = random.Random(4), {1: _DATA + _DATA[:70_001], 2: _DATA[5:200_000], 3: _DATA[9:100]}
    with RemoteRig(module, chunks, cache_bytes=MIB) as rig:
        sink = fill(rig, 0, (1, 1), buffer := bytearray(len(chunks[1]) - 1))
        assert (rig.result(0), sink.end(), buffer) == ([], True, chunks[1][1:])
        assert counted(rig)["bytes_read_in_place"] == len(chunks[1]) - BLOCK
        for _ in range(8):
            made = []
            for ticket, chunk in enumerate(rng.choices((1, 1, 2, 3), k=8)):
                offset = rng.choice((0, rng.randrange(len(chunks[chunk]))))
                right = chunks[chunk][offset:][: rng.choice((1, BLOCK, 600_000))]
                buffer = bytearray(len(right))
                sink = fill(rig, ticket, (chunk, offset, len(right)), buffer, bypasses_cache=rng.random() < 0.7)
                made.append((sink, buffer, right) if rng.random() < 0.8 else None)
            for ticket, one in enumerate(made):
                rig.result(ticket)
                assert not one or (one[0].end() and one[1] == one[2])
        rig.engine.clear()
        rig.answer = lambda _, *parts: frame(*parts[:-1], bytes(len(parts[-1])))
        sink = fill(rig, 0, (1, 0, MIB), bytearray(MIB))
        assert (rig.result(0), sink.end()) == ([], False), "wrong bytes do not count"
        rig.answer = lambda *_: b""
        sink = fill(rig, 0, (1, 0, MIB), bytearray(MIB))
    assert (sink.end(), fill(rig, 0, (3, 0, 1), bytearray(1))) == (False, None)


def check_late_reply_to_sink(module) -> None:
    """Half of a wrong reply is in the buffer. The rest comes after a hedge has filled it, or the sink has ended."""
    for is_hedged in (True, False):
        with RemoteRig(module, CHUNKS) as rig:
            released, first = threading.Event(), iter([True])

            def answer(_, *parts, released=released, first=first):
                if next(first, False):
                    yield frame(*parts[:-1], b"x" * BLOCK)[: -BLOCK // 2]
                    released.wait(60)
                    yield b"x" * (BLOCK // 2)
                else:
                    yield frame(*parts)

            rig.answer = answer
            sink = fill(rig, 1, (1, 0, BLOCK), buffer := bytearray(BLOCK))
            until(lambda rig=rig, buffer=buffer: rig.supply() or buffer[BLOCK // 2 - 1])
            if is_hedged:
                reviewed(rig, 1)
            else:
                assert not sink.end()
            released.set()
            until(lambda rig=rig: rig.supply() or not rig.engine.review())
            assert (sink.end(), rig.failures) == (is_hedged, [])
            assert buffer == (_DATA[:BLOCK] if is_hedged else (b"x" * (BLOCK // 2)).ljust(BLOCK, b"\0"))


def extents_of(rig: Rig, *chunks: int) -> tuple[bytes, bytes]:
    """A file of these chunks: its bytes, and its packed extents."""
    data = packed = b""
    for chunk in chunks:
        packed += EXTENT.pack(len(data), len(data := data + rig.chunks[chunk]), *rig.range(chunk))
    return data, packed


def check_program_reads(module) -> None:
    """Several threads read any ranges. A damaged reply is a failure, and a range without extents is left to Python."""
    with RemoteRig(module, {1: _DATA, 2: _DATA[5:200_000], 3: _DATA[9:100]}, cache_bytes=2 * MIB) as rig:
        (data, extents), streams = extents_of(rig, 2, 3, 1), module.new_streams()

        def read(offset: int, size: int, packed: bytes = extents) -> bool | None:
            buffer = bytearray(min(size, len(data) - offset))
            outcome = rig.engine.read_here(streams, 7, len(data), packed, offset, memoryview(buffer))
            assert not outcome or buffer == data[offset : offset + size]
            return outcome

        def outcomes(*reads: tuple) -> set[bool | None]:
            with ThreadPoolExecutor(3) as threads:
                running = [threads.submit(read, *one) for one in reads]
                until(lambda: rig.supply() or all(one.done() for one in running))
            return {one.result() for one in running}

        assert outcomes((2 * MIB, 1)) == outcomes((3 * MIB + 5, 100)) == {True}  # the first shows that it is remote
        assert [request.length_bytes for request in rig.requests[1:]] == [100]
        rng, scan = random.Random(5), [(at, 300_000) for at in range(0, len(data), 300_000)]
        assert outcomes(*scan, *((rng.randrange(len(data)), rng.choice((1, BLOCK, MIB))) for _ in range(30))) == {True}
        assert outcomes((199_000, 2_000, extents[: EXTENT.size])) == {None}
        rig.engine.clear()
        rig.answer = lambda _, *parts: frame(*parts[:3], parts[3][:-4] + b"four")
        assert outcomes((len(data) - 100, 100)) == {False}


CHECKS = (
    check_sinks,
    check_program_reads,
    check_late_reply_to_sink,
    check_equal_servers,
    check_silent_server,
    check_hedge_budget,
    check_late_fragment,
    check_pipelining,
    check_readahead_in_line,
    check_small_chunk_behind_a_late_one,
    check_replies_in_pieces,
    check_window,
    check_extra_cache,
    check_hash_lists,
)
