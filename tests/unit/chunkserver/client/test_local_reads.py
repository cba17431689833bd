"""Reading from the segments of a real chunkserver on this machine: what it saves, and that nothing depends on it."""

import os
import random
import tempfile
import threading
from collections import Counter
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio

from chunkserver_support import content, hash_of
from harness.in_process.one_chunkserver import running
from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, UnknownMethod
from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.chunkserver.client import local_reads, shared_segments
from shoalfs.chunkserver.client.local_messages import LOCATE
from shoalfs.chunkserver.client.messages import Wanted
from shoalfs.chunkserver.store import disk
from shoalfs.chunkserver.store.record import data_offset
from shoalfs.transport.carriers import descriptors
from shoalfs.transport.rpc.client_pool import Network

LARGE = content(1, 3 * MIB + 77)
SMALL = {chunk: content(chunk, 20_000 * chunk + 1) for chunk in range(2, 10)}


@pytest.fixture
def asked(monkeypatch):
    """How often each method of the chunkserver was called."""
    counted, call = Counter(), Network.call

    def counting(network, address, method, *arguments, **options):
        if method.name.startswith("chunk.") and method.name != "chunk.put":
            counted[method.name.removeprefix("chunk.")] += 1
        return call(network, address, method, *arguments, **options)

    monkeypatch.setattr(Network, "call", counting)
    return counted


@asynccontextmanager
async def beside(tmp_path, *, has_page_cache=True, **options):
    """LARGE is chunk 1 of target 1, which has SMALL, too."""
    with tempfile.TemporaryDirectory() as short:
        async with running(tmp_path, listen=f"unix:{short}/cs", **options) as cluster:
            for chunk, data in {1: LARGE, **SMALL}.items():
                await cluster.put(1, chunk, data)
            async with cluster.client.reading_locally(Counter(), has_page_cache=has_page_cache):
                yield cluster


async def get_small(cluster, more=()):
    wanted = [Wanted(chunk, len(data), hash_of(data)) for chunk, data in SMALL.items()]
    return await cluster.client.get_many(cluster.mds.target(1), [*wanted, *more])


def shared(tmp_path) -> list[int]:
    """The flags of the read-only descriptors of segments in this process. The server's own are for writing."""
    found = []
    for fd in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{fd}").startswith(f"{tmp_path}/a/segments/"):
                found.append(int(Path(f"/proc/self/fdinfo/{fd}").read_text().split()[3], 8))
    return [flags for flags in found if flags & os.O_ACCMODE == os.O_RDONLY]


def damage(tmp_path, data, offset):
    """Flip the byte at this offset from the beginning of the chunk's bytes."""
    for path in (tmp_path / "a/segments").iterdir():
        stored = path.read_bytes()
        if (at := stored.find(data)) >= 0:
            with open(path, "r+b") as file:
                file.seek(at + offset)
                file.write(bytes([stored[at + offset] ^ 1]))


async def test_bytes_do_not_pass_the_chunkserver(tmp_path, asked):
    async with beside(tmp_path) as cluster:
        assert await cluster.get(1, 1, LARGE) == LARGE
        assert await get_small(cluster) == list(SMALL.values())
        assert asked == {"locate": 2, "open_segment": 2}
        assert all(flags & os.O_CLOEXEC for flags in shared(tmp_path))


async def test_any_range_is_right_and_only_the_first_little_one_is_asked_for(tmp_path, asked):
    chance = random.Random(1)
    async with beside(tmp_path) as cluster:
        for offset in [len(LARGE) - 1, len(LARGE) - 1, 0, *(chance.randrange(len(LARGE)) for _ in range(12))]:
            length = min(chance.choice([1, 4096, BLOCK_BYTES]), len(LARGE) - offset)
            assert await cluster.get(1, 1, LARGE, offset, length) == LARGE[offset : offset + length]
        assert (asked["get"], asked["locate"]) == (1, 1)


async def test_readers_of_one_chunk_ask_once(tmp_path, asked):
    async with beside(tmp_path) as cluster, trio.open_nursery() as nursery:
        for part in range(3):
            nursery.start_soon(cluster.get, 1, 1, LARGE, part * MIB, MIB)
    assert asked == {"locate": 1, "open_segment": 1}


@pytest.mark.parametrize(("has_page_cache", "ways"), [(True, 1), (False, 2)])
async def test_a_large_chunk_is_cached_from_its_second_use_unless_the_client_has_a_page_cache(
    tmp_path, asked, has_page_cache, ways
):
    async with beside(tmp_path, has_page_cache=has_page_cache) as cluster:
        for _ in range(3):
            assert await cluster.get(1, 1, LARGE) == LARGE
        assert asked["open_segment"] == ways
        assert sum(not flags & os.O_DIRECT for flags in shared(tmp_path)) >= ways - 1


@pytest.mark.parametrize("offset", [2 * MIB, 100 - data_offset(len(LARGE))], ids=["data", "hashes"])
async def test_damage_is_told_by_the_chunkserver(tmp_path, asked, offset):
    async with beside(tmp_path) as cluster:
        damage(tmp_path, LARGE, offset)
        with pytest.raises(ChunkCorrupt):
            await cluster.get(1, 1, LARGE)
        assert asked["get"] == 1


async def test_a_read_that_fails_is_not_taken_for_good_by_what_its_buffer_held(tmp_path, asked, monkeypatch):
    async with beside(tmp_path) as cluster:
        for _ in range(3):
            assert await cluster.get(1, 1, LARGE) == LARGE
        monkeypatch.setattr(shared_segments.Read, "from_disk", lambda read: None)
        assert await cluster.get(1, 1, LARGE) == LARGE
        assert asked["get"] == 1


async def test_each_of_many_has_its_own_error(tmp_path, asked):
    async with beside(tmp_path) as cluster:
        damage(tmp_path, SMALL[3], 5)
        first, damaged, *others, missing = await get_small(cluster, [Wanted(99, 10, bytes(16))])
        assert [first, *others] == [data for chunk, data in SMALL.items() if chunk != 3]
        assert (type(damaged), type(missing), asked["get_many"]) == (ChunkCorrupt, ChunkMissing, 1)


async def test_a_chunk_that_was_deleted_after_it_was_located_is_missing(tmp_path):
    async with beside(tmp_path) as cluster:
        assert await cluster.get(1, 1, LARGE, 0, MIB) == LARGE[:MIB]
        cluster.mds.delete[1] = (1,)
        while cluster.mds.delete[1]:
            await cluster.mds.wait_beats(1)
        with pytest.raises(ChunkMissing):
            await cluster.get(1, 1, LARGE, MIB, MIB)


async def test_other_bytes_under_the_number_are_not_taken(tmp_path):
    async with beside(tmp_path) as cluster:
        with pytest.raises(ChunkCorrupt):
            await cluster.get(1, 1, content(2, len(LARGE)))


@pytest.mark.parametrize("why", ["another machine", "a network filesystem", "an older release", "the operator"])
async def test_a_target_that_gives_nothing_is_tried_once(tmp_path, asked, monkeypatch, why):
    call = Network.call

    async def of_an_older_release(network, address, method, *arguments, **options):
        reply = await call(network, address, method, *arguments, **options)
        if method is LOCATE:
            raise UnknownMethod
        return reply

    if why == "another machine":
        monkeypatch.setattr(descriptors, "give", lambda fd, ticket: False)
    elif why == "a network filesystem":
        monkeypatch.setattr(disk, "_LOCAL_FILESYSTEMS", ())
    elif why == "an older release":
        monkeypatch.setattr(Network, "call", of_an_older_release)
    async with beside(tmp_path, local_reads=why != "the operator") as cluster:
        for _ in range(3):
            assert await cluster.get(1, 1, LARGE) == LARGE
            assert await get_small(cluster) == list(SMALL.values())
        assert (asked["locate"], asked["get"], asked["get_many"], shared(tmp_path)) == (1, 3, 3, [])


async def test_descriptors_are_given_up_and_asked_for_again(tmp_path, asked, monkeypatch):
    monkeypatch.setattr(shared_segments, "KEPT_MS", 100)
    async with beside(tmp_path) as cluster:
        for times in (1, 2):
            assert await cluster.get(1, 1, LARGE) == LARGE
            assert asked["open_segment"] == times
            while shared(tmp_path):
                await trio.sleep(0.01)


async def test_no_more_descriptors_than_the_limit(tmp_path, asked, monkeypatch):
    monkeypatch.setattr(shared_segments, "SEGMENTS_OPEN_MAX", 1)
    monkeypatch.setattr(shared_segments, "KEPT_MS", 60_000)
    async with beside(tmp_path) as cluster:
        assert await cluster.get(1, 1, LARGE) == LARGE
        assert await get_small(cluster) == list(SMALL.values())
        assert (len(shared(tmp_path)), asked["get_many"]) == (1, 1)


async def test_a_read_that_hangs_is_left_behind_with_its_descriptor(tmp_path, asked, monkeypatch):
    going_on = threading.Event()
    monkeypatch.setattr(shared_segments.Read, "from_disk", lambda read: going_on.wait(60))
    monkeypatch.setattr(local_reads, "DISK_SHED_MS", 50)
    try:
        async with beside(tmp_path) as cluster:
            assert [await cluster.get(1, 1, LARGE) for _ in range(2)] == [LARGE] * 2
            assert (asked["locate"], asked["get"]) == (1, 2)
        assert len(shared(tmp_path)) == 1, "its number must not be given to another file while the thread has it"
    finally:
        going_on.set()
    while shared(tmp_path):
        await trio.sleep(0.01)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_process_keeps_no_segment_open(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_segments, "KEPT_MS", 60_000)
    async with beside(tmp_path) as cluster:
        await cluster.get(1, 1, LARGE)
        assert shared(tmp_path)
        pid = os.fork()
        if not pid:
            os._exit(len(shared(tmp_path)))
        assert (await trio.to_thread.run_sync(os.waitpid, pid, 0))[1] == 0
