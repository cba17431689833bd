"""Checks of the read engine alone. shim_driver_reads.py runs them, also under sanitizers."""

import errno
import os
import random
import time
from contextlib import chdir, suppress
from pathlib import Path

from harness.native.engine_rig import ERROR, Rig, frame
from shoalfs.fs.engine.interface import RANGE

KIB, MIB = 1 << 10, 1 << 20
_SIZES = (5 * MIB + 3, MIB, 200_001, 64 * KIB, 300 * KIB, 1, *range(100, 2_000, 100))
CHUNKS = {chunk: random.Random(chunk).randbytes(size) for chunk, size in enumerate(_SIZES, 1)}
SMALL = {chunk: data for chunk, data in CHUNKS.items() if len(data) < 2_000}
_EDGES = (0, 1, 4095, 65_536, 65_537, 64 * MIB, 1 << 62, 1 << 63, (1 << 64) - 1)


def until(condition) -> None:
    give_up = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < give_up
        time.sleep(0.001)


def check_concurrent_ranges(module, rounds: int) -> None:
    """With a cache that evicts all the time, and into which Python puts blocks meanwhile."""
    rng = random.Random(1)
    with Rig(module, CHUNKS, cache_bytes=MIB) as rig:
        for _ in range(rounds // 20):
            ranges = []
            rig.engine.keep_neighbours(rng.choice((0, 0, 1, 3 * MIB)))
            for ticket in range(20):
                chunk = rng.choice((1, 1, 2, rng.choice([*CHUNKS])))
                offset = rng.randrange(len(CHUNKS[chunk]))
                ranges.append((chunk, offset, min(rng.choice((1, 70_000, 600_000)), len(CHUNKS[chunk]) - offset)))
                rig.submit(ticket, ranges[-1])
                at = rng.randrange(80) * 64 * KIB
                rig.engine.put(1, 0, at, memoryview(CHUNKS[1])[at : at + 192 * KIB], rng.random() < 0.5)
                rig.engine.spend(chunk, 0, offset, offset + 70_000)
            for ticket, (chunk, offset, length) in enumerate(ranges):
                assert rig.result(ticket) == [CHUNKS[chunk][offset : offset + length]]
        rig.engine.keep_neighbours(0)
        assert rig.read((1,)) == [CHUNKS[1]]
        assert sum(rig.engine.peek(1, 0, at, at + 1) is not None for at in range(0, 5 * MIB, 64 * KIB)) <= 16


def check_requests(module) -> None:
    with Rig(module, CHUNKS) as rig:
        assert rig.read(*zip(SMALL)) == [*SMALL.values()]
        assert sorted(request.target for request in rig.requests) == [1, 2], "small chunks are joined"
        assert rig.read((2, 5, 1), (2, 6, 1), (6,)) == [CHUNKS[2][5:6], CHUNKS[2][6:7], CHUNKS[6]]
        assert [request.length_bytes for request in rig.requests[2:]] == [64 * KIB], "no block is fetched twice"
        view = rig.engine.peek(2, 0, 0, MIB)
    assert rig.read((3,)) == [b""]
    del rig
    assert view == CHUNKS[2][: 64 * KIB], "it outlives the engine"


def check_neighbours(module) -> None:
    with Rig(module, CHUNKS, cache_bytes=MIB) as rig:
        rig.read((1, MIB, 1))
        rig.engine.keep_neighbours(6 * MIB)
        for at in random.Random(3).sample(range(0, 5_200_000, 100_000), 52):
            assert rig.read((1, at, 100_000)) == [CHUNKS[1][at : at + 100_000]]
        assert len(rig.requests) <= 5
        assert sum(request.length_bytes for request in rig.requests) == len(CHUNKS[1])


def check_misses_are_forgotten(module) -> None:
    """Random reads earn the rest of their chunks only if these fit into the cache."""
    chunks = dict.fromkeys(range(1, 21), CHUNKS[5])
    for cache_bytes, sizes in ((64 * MIB, {64 * KIB, 108 * KIB}), (MIB, {64 * KIB})):
        with Rig(module, chunks, cache_bytes=cache_bytes) as rig:
            for block in range(4):
                for chunk in chunks:
                    assert rig.read((chunk, block * 64 * KIB, 1)) == [CHUNKS[5][block * 64 * KIB :][:1]]
            assert {request.length_bytes for request in rig.requests} == sizes


def check_spare_buffers(module) -> None:
    """They fill what the cache does not use, until they have been idle."""

    def put(first: int, count: int, size: int, is_written: bool) -> int:
        for chunk in range(first, first + count):
            rig.engine.put(chunk, 0, 0, memoryview(CHUNKS[1])[:size], is_written)
        return rig.engine.free_idle(3_600_000)

    with Rig(module, {}, cache_bytes=8 * MIB) as rig:
        assert put(1, 5, 4 * MIB, True) == 4 * MIB, "too large to stay cached, and one buffer serves all"
        assert put(10, 80, 64 * KIB, False) == 4 * MIB
        assert put(100, 80, 64 * KIB, False) == 64 * KIB, "the cache is full"
        assert rig.engine.free_idle(0) == 0


def check_next_copy(module) -> None:
    for sent, timeout_ms, failure in ((None, 60_000, errno.ECONNRESET), (b"\x89S", 1_000, errno.ETIMEDOUT)):
        with Rig(module, SMALL, timeout_ms=timeout_ms) as rig:
            rig.answer = lambda target, *parts, sent=sent: sent if target == 1 else frame(*parts)
            assert rig.read(*zip(SMALL)) == [*SMALL.values()]
            rig.supply()
            assert rig.failures == [failure]
    with Rig(module, SMALL) as rig:
        rig.answer = lambda target, kind, request_id, *_: frame(ERROR, request_id, b"missing", b"")
        assert (rig.read((7,)), len(rig.requests), rig.failures) == ([b""], 1, []), "Python has to report it"
        rig.answer = lambda *_: b""
        rig.submit(1, (8,))
        until(lambda: rig.supply() or len(rig.requests) == 2)  # closing does not wait for the reply


def check_spoiled_replies(module, rounds: int) -> None:
    rng, outcomes = random.Random(2), set()

    def spoiled(data: bytes) -> bytes:
        at = rng.randrange(len(data))
        new = rng.choice((rng.randbytes(1), b"\xcf" + 8 * b"\xff", b"\xdd\xff\xff\xff\xff", b"\xc6\x7f\0\0\0", b""))
        return data[:at] + new + rng.choice((data[at + 1 :], data[at + 1 :], b""))

    def answer(target, kind, request_id, control, payload):
        return rng.choice(
            (
                frame(kind, request_id, spoiled(control), payload),
                frame(kind, request_id, spoiled(spoiled(control) + b"\0"), payload),
                frame(kind, request_id, control, spoiled(payload)),
                frame(kind, request_id, control + bytes(rng.choice((1, 16_000, 20_000))), payload),
                frame(rng.randrange(7), request_id + rng.randrange(2), control, payload),
                spoiled(frame(kind, request_id, control, payload)) + bytes(20_000),
            )
        )

    for _ in range(rounds):
        with Rig(module, SMALL, cache_bytes=MIB, threads=1) as rig:
            rig.answer, chunks = answer, rng.sample([*SMALL], rng.choice((1, 6)))
            for chunk, data in zip(chunks, rig.read(*zip(chunks)), strict=True):
                assert data in (b"", SMALL[chunk])
                outcomes.add(bool(data))
    assert outcomes == {False, True}


def with_segment(rig: Rig, path: Path) -> None:
    """Chunk 2 lies on a local disk, too."""
    path.write_bytes(bytes(4096) + (bytes(96) + rig.hashes[2]).ljust(4096, b"\0") + CHUNKS[2])
    with open(path, "rb") as file:
        rig.engine.add_segment(5, file.fileno())
    rig.locations[2] = (5, 4096, 96, 4096)


def descriptors_of(path: Path) -> int:
    count = 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # another thread has closed it
            count += link.readlink() == path
    return count


def check_local(module, gate, path: Path) -> None:
    with Rig(module, CHUNKS, threads=1) as rig:
        with_segment(rig, path)
        right = rig.locations[2]
        assert (rig.read((2,)), rig.requests) == ([CHUNKS[2]], [])
        for field in range(4):  # whatever a chunkserver says
            for edge in _EDGES:
                rig.engine.clear()
                for target in (1, 2):
                    rig.engine.set_location(target, 2, *right[:field], edge, *right[field + 1 :])
                assert rig.read((2, 70_000, 9)) == [CHUNKS[2][70_000:70_009]]
        # The last miss may have earned the whole chunk, depending on measured delays (fs/engine/misses.c).
        assert rig.read((2,)) == [CHUNKS[2]]  # so that nothing is in flight
        rig.engine.clear()
        with gate.closed():
            rig.submit(1, (2, 0, 9))
            until(lambda: rig.supply() or gate.is_reached())
            assert (rig.engine.give_up(3_600_000), rig.engine.give_up(0)) == (0, 1)
            assert rig.result(1) == [CHUNKS[2][:9]], "the server is asked while the disk hangs"
            rig.engine.close()
            assert descriptors_of(path) == 1, "its number must not be given to another file while the thread has it"
    until(lambda: not descriptors_of(path))


def cache_files(rig: Rig, top: str | Path) -> dict[Path, bytes]:
    """The files that a cache has for CHUNKS, in their order, and last the second part of the first."""
    names = {chunk: "{1:.2}/{0:016x}-{1}".format(chunk, rig.range(chunk)[6].hex()) for chunk in CHUNKS}
    files = {f"{names[1]}-0-400000": CHUNKS[1][: 4 * MIB] + rig.hashes[1]}
    files |= {names[chunk]: CHUNKS[chunk] + rig.hashes[chunk] for chunk in CHUNKS if chunk != 1}
    files[f"{names[1]}-400000-500003"] = CHUNKS[1][4 * MIB :] + rig.hashes[1]
    return {Path(top, "chunks", name): content for name, content in files.items()}


def check_node_cache(module, gate, directory: Path) -> None:
    with Rig(module, CHUNKS, threads=1) as rig, chdir(directory):
        top = "c" * 127  # the longest that the engine takes
        files = cache_files(rig, top)
        paths = dict(enumerate(files, 1))
        for path, content in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            os.utime(path, (0, 0))
        rig.engine.set_node_cache(top.encode(), True)
        rig.engine.set_room(0, False, False)
        assert rig.read((1, 70_000, 110_000), (3, 100_000)) == [CHUNKS[1][70_000:180_000], CHUNKS[3][100_000:]]
        assert (rig.read(*zip(CHUNKS)), rig.requests) == ([*CHUNKS.values()], [])
        assert all(path.stat().st_mtime for path in files)
        right = files[paths[3]]
        for wrong in (b"", right[:-1], right[:100_000], b"damage" + right[6:], right[:-6] + b"damage"):
            paths[3].write_bytes(wrong)
            rig.engine.clear()
            assert rig.read((3,)) == [CHUNKS[3]]
        assert len(rig.requests) == 5
        paths[4].unlink()
        os.mkfifo(paths[4])
        assert rig.read((4,)) == [CHUNKS[4]]
        paths[4].unlink()
        assert not any(descriptors_of(path.resolve()) for path in files)
        with gate.closed():
            rig.submit(1, (2, 0, 9))
            until(lambda: rig.supply() or gate.is_reached())
            assert rig.engine.give_up(0) == 1
            assert rig.result(1) == [CHUNKS[2][:9]], "the server is asked while the disk hangs"
            rig.engine.close()
    until(lambda: not descriptors_of(directory / paths[2]))


def with_empty_cache(rig: Rig, top: Path, room_bytes: int, *, expects_more: bool) -> dict[Path, bytes]:
    top.mkdir(0o700)
    rig.engine.set_node_cache(bytes(top), False)
    rig.engine.set_room(room_bytes, expects_more, False)
    return cache_files(rig, top)


def kept(rig: Rig) -> tuple[int, int]:
    """Waits until no file is left to write. Returns by how much the cache has grown, and an errno."""
    reports = []
    until(lambda: rig.supply() or reports.append(rig.engine.take_kept()) or not reports[-1][4])
    return sum(sum(report[0]) for report in reports), max(report[2] for report in reports)


def found_in(top: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in top.glob("chunks/*/*")}


def check_filling(module, directory: Path) -> None:
    with Rig(module, CHUNKS) as rig, chdir(directory):
        files = with_empty_cache(rig, top := Path("filled"), 0, expects_more=True)
        ranges = [(1, 4 * MIB - 1, 2), (1, 70_000, 1), (2, 100_000, 1), *((chunk,) for chunk in CHUNKS if chunk > 2)]
        assert rig.read(*ranges)[2:] == [CHUNKS[2][100_000:100_001], *list(CHUNKS.values())[2:]]
        assert (rig.engine.wants_room(), found_in(top)) == (True, {}), "reads do not wait for room"
        rig.engine.set_room(64 * MIB, True, False)
        assert kept(rig) == (sum(-(-len(content) // 4096) * 4096 for content in files.values()), 0)
        assert found_in(top) == files
        assert sum(request.length_bytes for request in rig.requests if getattr(request, "chunk", 0) == 1) == 5 * MIB + 3
        assert rig.engine.take_kept()[3] == 0, "unused room is given up"

        damaged, unfinished = list(files)[1:3]
        damaged.write_bytes(b"damage" + files[damaged][6:])
        os.truncate(unfinished, 8192)
        rig.engine.clear()
        rig.engine.set_room(64 * MIB, True, False)
        assert rig.read((2,), (3,)) == [CHUNKS[2], CHUNKS[3]]
        assert (kept(rig), found_in(top)) == ((200_704 - 8192, 0), files)


def check_filling_without_room(module, gate, directory: Path) -> None:
    with Rig(module, CHUNKS) as rig, chdir(directory):
        files = with_empty_cache(rig, top := Path("full"), 300_000, expects_more=False)
        assert rig.read((2, 0, 1), (3,)) == [CHUNKS[2][:1], CHUNKS[3]]
        assert (kept(rig), [*found_in(top)]) == ((200_704, 0), [*files][2:3])
        assert {request.length_bytes for request in rig.requests} == {64 * KIB, 200_001}, "nor is more fetched"
        top.chmod(0o755)
        rig.engine.set_room(MIB, True, False)
        assert (rig.read((4,)), kept(rig), len(found_in(top))) == ([CHUNKS[4]], (0, errno.EPERM), 1)
    with Rig(module, CHUNKS, cache_bytes=2 * MIB, threads=1) as rig, chdir(directory):
        files = with_empty_cache(rig, top := Path("hanging"), 0, expects_more=True)
        assert rig.read((2,)) == [CHUNKS[2]]
        with gate.closed():
            rig.engine.set_room(64 * MIB, True, False)
            until(gate.is_reached)
            assert rig.read(*zip(CHUNKS)) == [*CHUNKS.values()], "a write holds up no read"
            assert rig.engine.take_kept()[4] == MIB + 4096, "and no more memory"
            rig.engine.close()
        until(lambda: found_in(top) == dict([*files.items()][1:2]))


def check_asked_misses(module, directory: Path) -> None:
    def take(count: int) -> dict[int, int]:
        misses = []
        until(lambda: misses.extend(rig.engine.take_misses()) or len(misses) == count)
        return {RANGE.unpack(packed)[0]: ticket for ticket, _, packed in misses}

    with Rig(module, CHUNKS) as rig, chdir(directory):
        rig.engine.set_node_cache(b"absent", False)
        rig.submit(1, (2,), (3,), (4,))
        tickets = take(3)
        for chunk, data in {2: memoryview(CHUNKS[2]), 3: None, 4: memoryview(b"too short")}.items():
            rig.engine.end_miss(tickets[chunk], data)
        assert rig.result(1) == [CHUNKS[2], CHUNKS[3], CHUNKS[4]]
        assert not any(2 in getattr(request, "chunks", [getattr(request, "chunk", 0)]) for request in rig.requests)
        rig.submit(2, (5,))
        ticket = take(1)[5]
        rig.submit(3, (6,))
        rig.engine.set_room(-1, False, False)
        assert rig.result(3) == [CHUNKS[6]]
    rig.engine.end_miss(ticket, memoryview(CHUNKS[5]))  # closing has ended it


def check_fork(module) -> None:
    with Rig(module, SMALL) as rig:
        assert rig.read((7,)) == [SMALL[7]]
        if not (pid := os.fork()):
            is_refused = rig.read((8,)) == [b""]
            rig.engine.close()
            os._exit(not is_refused)
        assert os.waitpid(pid, 0)[1] == 0
        assert (rig.read(*zip(SMALL)), rig.failures) == ([*SMALL.values()], [])
