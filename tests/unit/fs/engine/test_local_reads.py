"""Reading from the segments of a real chunkserver on this machine: what it saves, and that nothing depends on it."""

import os
import random
import tempfile
from collections import Counter
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from chunkserver_support import content, hash_of
from harness.in_process.one_chunkserver import running
from shoalfs.base.errors import NotAllowed
from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.chunkserver.client import local_reads
from shoalfs.chunkserver.store import disk
from shoalfs.chunkserver.store.record import data_offset
from shoalfs.fs.base.memory import Budget
from shoalfs.fs.chunks import read_engine
from shoalfs.fs.chunks.degraded_read import Piece
from shoalfs.mds import messages as m
from shoalfs.mds.client.permits import Permits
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
            groups = (m.PlacementGroup(0, 1, (1,)),)
            cluster_map = m.ClusterMap(b"", 1, (), (cluster.mds.target(1),), groups)
            session = SimpleNamespace(map=cluster_map, session=1, permits=Permits())
            cluster.engine = read_engine.ReadEngine(session, cluster.client, Budget(), has_page_cache=has_page_cache)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.engine.run)
                yield cluster
                nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def without_timeouts(monkeypatch):
    monkeypatch.setattr(read_engine, "TIMEOUT_MS", 60_000)
    monkeypatch.setattr(local_reads, "KEPT_MS", 60_000)


async def read(cluster, spans):
    """Past the cache. None: the engine leaves it to Python."""
    cluster.engine.cache.clear()
    found = await cluster.engine.read([(Piece(n, None, len(data), hash_of(data)), *span) for n, data, *span in spans])
    cluster.engine.count()
    return [views and b"".join(views) for views in found]


async def get(cluster, data, offset=0, length=None):
    return (await read(cluster, [(1, data, offset, len(data) if length is None else offset + length)]))[0]


async def get_small(cluster, chunks=SMALL):
    return await read(cluster, [(chunk, data, 0, len(data)) for chunk, data in chunks.items()])


def gets(cluster):
    return cluster.engine.counters["native_gets"]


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
        assert await get(cluster, LARGE) == LARGE
        assert (asked, gets(cluster)) == ({"locate": 1, "open_segment": 1}, 0)
        assert all(flags & os.O_CLOEXEC for flags in shared(tmp_path))


async def test_any_range_is_right_and_located_once(tmp_path, asked):
    chance = random.Random(1)
    async with beside(tmp_path) as cluster:
        for offset in [len(LARGE) - 1, len(LARGE) - 1, 0, *(chance.randrange(len(LARGE)) for _ in range(12))]:
            length = min(chance.choice([1, 4096, BLOCK_BYTES]), len(LARGE) - offset)
            assert await get(cluster, LARGE, offset, length) == LARGE[offset : offset + length]
        assert (gets(cluster), asked["locate"]) == (0, 1)


async def test_readers_of_one_chunk_ask_once(tmp_path, asked):
    async with beside(tmp_path) as cluster, trio.open_nursery() as nursery:
        for part in range(3):
            nursery.start_soon(get, cluster, LARGE, part * MIB, MIB)
    assert asked == {"locate": 1, "open_segment": 1}


@pytest.mark.parametrize("has_page_cache", [True, False])
async def test_only_a_mount_takes_free_memory_for_its_cache(tmp_path, monkeypatch, has_page_cache):
    asked_for_room = []
    monkeypatch.setattr(read_engine, "room_bytes", lambda: asked_for_room.append(1) or 1 << 34)
    async with beside(tmp_path, has_page_cache=has_page_cache):
        assert bool(asked_for_room) == has_page_cache


@pytest.mark.parametrize(("has_page_cache", "ways"), [(True, 1), (False, 2)])
async def test_a_large_chunk_is_cached_from_its_second_use_unless_the_client_has_a_page_cache(
    tmp_path, asked, has_page_cache, ways
):
    async with beside(tmp_path, has_page_cache=has_page_cache) as cluster:
        for _ in range(3):
            assert await get(cluster, LARGE) == LARGE
        assert asked["open_segment"] == ways
        assert sum(not flags & os.O_DIRECT for flags in shared(tmp_path)) >= ways - 1


@pytest.mark.parametrize("offset", [2 * MIB, 100 - data_offset(len(LARGE))], ids=["data", "hashes"])
async def test_damage_is_shown_to_the_chunkserver(tmp_path, asked, offset):
    async with beside(tmp_path) as cluster:
        damage(tmp_path, LARGE, offset)
        assert await get(cluster, LARGE) is None
        assert gets(cluster) == cluster.engine.counters["local_reads_missed"] == 1
        piece = Piece(1, None, len(LARGE), hash_of(LARGE))
        assert cluster.engine.trouble(piece) == (1, False)
        cluster.engine.forget_error(piece)
        assert cluster.engine.trouble(piece) == (0, False)


async def test_each_of_many_has_its_own_error(tmp_path, asked):
    async with beside(tmp_path) as cluster:
        damage(tmp_path, SMALL[3], 5)
        first, damaged, *others, missing = await get_small(cluster, SMALL | {99: b"none"})
        assert [first, *others] == [data for chunk, data in SMALL.items() if chunk != 3]
        assert (damaged, missing, gets(cluster)) == (None, None, 1)


@pytest.mark.long
async def test_a_chunk_that_was_deleted_after_it_was_located_is_missing(tmp_path):
    async with beside(tmp_path) as cluster:
        assert await get(cluster, LARGE, 0, MIB) == LARGE[:MIB]
        cluster.mds.delete[1] = (1,)
        while cluster.mds.delete[1]:
            await cluster.mds.wait_beats(1)
        assert await get(cluster, LARGE, MIB, MIB) is None


async def test_other_bytes_under_the_number_are_not_taken(tmp_path):
    async with beside(tmp_path) as cluster:
        assert await get(cluster, content(2, len(LARGE))) is None


@pytest.mark.parametrize("why", ["another machine", "a network filesystem", "the operator"])
async def test_a_target_that_gives_nothing_is_tried_once(tmp_path, asked, monkeypatch, why):
    if why == "another machine":
        monkeypatch.setattr(descriptors, "give", lambda fd, ticket: False)
    elif why == "a network filesystem":
        monkeypatch.setattr(disk, "_LOCAL_FILESYSTEMS", ())
    async with beside(tmp_path, local_reads=why != "the operator") as cluster:
        for _ in range(3):
            assert await get(cluster, LARGE) == LARGE
            assert await get_small(cluster) == list(SMALL.values())
        assert (asked["locate"], gets(cluster), shared(tmp_path)) == (1, 6, [])


@pytest.mark.parametrize(
    ("address", "is_asked"),
    [("tcp:198.51.100.7:7410", False), ("tcp:127.0.0.1:7410", True), ("tcp:name:7410", True), ("unix:/a", True)],
)
async def test_a_target_at_an_address_of_another_machine_is_not_asked(address, is_asked):
    calls = []

    async def call(*arguments):
        calls.append(arguments)
        raise NotAllowed

    reads = local_reads.LocalReads(call, None, has_page_cache=True)
    assert not await reads.locate(SimpleNamespace(id=1, address=address), {1: MIB})
    binds_any = await trio.Path("/proc/sys/net/ipv4/ip_nonlocal_bind").read_text() != "0\n"
    assert len(calls) == (is_asked or binds_any)


async def test_descriptors_are_given_up_and_asked_for_again(tmp_path, asked, monkeypatch):
    monkeypatch.setattr(local_reads, "KEPT_MS", 100)
    async with beside(tmp_path) as cluster:
        for times in (1, 2):
            assert await get(cluster, LARGE) == LARGE
            assert asked["open_segment"] == times
            while shared(tmp_path):
                await trio.sleep(0.01)


async def test_no_more_descriptors_than_the_limit(tmp_path, asked, monkeypatch):
    monkeypatch.setattr(local_reads, "SEGMENTS_OPEN_MAX", 1)
    async with beside(tmp_path, has_page_cache=False) as cluster:
        for _ in range(2):
            assert await get(cluster, LARGE) == LARGE
        assert (len(shared(tmp_path)), gets(cluster)) == (2, 1), "Python's, and the engine's duplicate"


async def test_a_forked_process_keeps_no_segment_open(tmp_path):
    async with beside(tmp_path) as cluster:
        await get(cluster, LARGE)
        assert shared(tmp_path)
        pid = os.fork()
        if not pid:
            os._exit(len(shared(tmp_path)))
        assert (await trio.to_thread.run_sync(os.waitpid, pid, 0))[1] == 0
