"""How chunks are divided among servers of equal and of unequal speed. The clock is simulated."""

from collections import Counter, defaultdict
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from shoalfs.base.ids import chunk_pg
from shoalfs.base.limits import KIB, MIB
from shoalfs.fs.chunks.bad_replica_reports import BadReplicaReports
from shoalfs.fs.chunks.chunk_writer import ChunkWriter, Write
from shoalfs.fs.chunks.slowness import Comparison
from shoalfs.fs.chunks.write_load import Turns, WriteLoad
from shoalfs.mds import messages as m
from unit.fs.world import Client, World

CHUNK = memoryview(bytes(4 * MIB))
INODE = SimpleNamespace(ino=7, pool=1, chunk_bytes=len(CHUNK))


class Links:
    """Servers that take one request at a time at 10 MiB/s. Each of ``slow`` takes ten times as long, by itself."""

    node_cache = None
    bytes_per_s = 10 * MIB

    def __init__(self, world: World, slow=()) -> None:
        self.slow, self.stored, self.most_owed = set(slow), Counter(), Counter()
        self._owed, self._links, self._disks = Counter(), defaultdict(trio.Lock), defaultdict(trio.Lock)
        client = Client(world.service, 1)
        self.writer = ChunkWriter(client, self, BadReplicaReports(client), Counter())

    async def _carry(self, target, size_bytes):
        self._owed[target.id] += 1
        self.most_owed[target.id] = max(self.most_owed[target.id], self._owed[target.id])
        async with self._links[target.address]:
            await trio.sleep(size_bytes / self.bytes_per_s)
        async with self._disks[target.id]:
            await trio.sleep(9 * size_bytes / (10 * MIB) if target.id in self.slow else 0)
        self._owed[target.id] -= 1

    def begin_put(self, *_: object) -> bool:
        return False

    async def put(self, target, *, chunk, payload, chunk_hash, durable, **_):
        await self._carry(target, sum(map(len, payload)))
        self.stored[target.id] += 1
        return m.Receipt(chunk, target.id, target.epoch, durable, chunk_hash)

    async def put_many(self, target, puts):
        await self._carry(target, sum(len(payload[0]) for _, payload in puts))
        self.stored[target.id] += len(puts)
        return [m.Receipt(put.chunk, target.id, target.epoch, put.durable, put.chunk_hash) for put, _ in puts]

    async def write(self, chunks: int) -> list:
        stored = []

        async def store(index):
            stored.append(await self.writer.store(INODE, index * len(CHUNK), [CHUNK], durable=False))

        async with trio.open_nursery() as nursery:
            for index in range(chunks):
                nursery.start_soon(store, index)
                await trio.sleep(0.001)
        return stored


def named(world: World, links: Links) -> list[tuple[int, bool]]:
    comparison = Comparison()
    comparison.add(links.writer.take_done(), 0.0)
    return [(one.target, one.is_server) for one in comparison.slow(world.service.map.targets)]


async def test_equal_servers_get_equal_shares(autojump_clock):
    world = World(targets=8, replicas=2, min_ack=2)
    links = Links(world)
    await links.write(128)
    assert all(abs(links.stored[target] - 32) <= 2 for target in range(1, 9)), links.stored
    assert max(links.most_owed.values()) == 2
    assert named(world, links) == []


async def test_slow_server_gets_little_and_its_share_when_it_has_recovered(autojump_clock):
    world = World(targets=8, replicas=2, min_ack=1)
    links = Links(world, slow=[3])
    assert all(len(one.receipts) == 2 for one in await links.write(128))
    assert links.stored.pop(3) <= 2
    assert max(links.stored.values()) <= 1.25 * 256 / 7, links.stored
    assert named(world, links) == [(3, True)]
    links.slow.clear()
    links.stored.clear()
    await trio.sleep(60)
    await links.write(128)
    assert links.stored[3] >= 30


async def test_server_that_turns_slow_gets_no_more_than_its_window(autojump_clock):
    links = Links(World(targets=8, replicas=2, min_ack=2))
    await links.write(64)
    links.slow.add(3)
    links.stored.clear()
    await links.write(128)
    assert links.stored[3] <= 2


@pytest.mark.long
async def test_slow_disk_is_avoided_and_its_neighbours_are_not(autojump_clock):
    world = World(targets=12, replicas=1, min_ack=1)
    targets = [replace(t, node=f"n{t.id % 4}", address=f"memory:{t.id % 4}") for t in world.service.map.targets]
    world.service.map = replace(world.service.map, targets=tuple(targets))
    links = Links(world, slow=[5])
    await links.write(240)
    assert links.stored[5] <= 4
    assert min(links.stored[1], links.stored[9]) >= 15, links.stored
    assert named(world, links) == [(5, False)]


@pytest.mark.long
@pytest.mark.parametrize("lacks", ["member", "node"])
async def test_slow_server_is_not_replaced_by_a_group_that_is_less_safe(autojump_clock, lacks):
    world = World(targets=4, replicas=2, min_ack=1)
    targets = tuple(replace(t, node="n2") if t.id > 1 else t for t in world.service.map.targets)
    safe = [m.PlacementGroup(n, 1, (1, 2 + n % 3)) for n in range(1, 61)]
    risky = m.PlacementGroup(61, 1, (2,) if lacks == "member" else (2, 3))
    world.service.map = replace(world.service.map, targets=targets, groups=(*safe, risky))
    stored = await Links(world, slow=[1]).write(40)
    assert sum(chunk_pg(one.chunk) == risky.id for one in stored) <= 2, "no more than its own turns"


async def test_parts_of_a_batch_go_to_different_servers(autojump_clock):
    links = Links(World(targets=8, replicas=2, min_ack=2))
    doubled = 0
    for _ in range(30):
        links.most_owed.clear()
        await links.writer.store_many([Write(INODE, 0, [CHUNK[: 110 * KIB]])] * 96)
        doubled += max(links.most_owed.values()) > 1
    assert doubled <= 10, "in the order of the schedule most have"
    assert all(abs(count - 720) <= 72 for count in links.stored.values()), links.stored


async def test_a_small_chunk_does_not_wait_until_batches_end(autojump_clock):
    links, batches = Links(World(targets=8, replicas=2, min_ack=2)), 0

    async def store_batches():
        nonlocal batches
        for _ in range(10):
            await links.writer.store_many([Write(INODE, 0, [CHUNK[: 110 * KIB]])] * 100)
            batches += 1

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(store_batches)
            await trio.sleep(0.1)
        await trio.sleep(0.7)
        before = batches
        await links.writer.store(INODE, 0, [CHUNK[: 110 * KIB]], durable=False)
        assert batches - before <= 4


def test_no_turn_is_skipped():
    turns = Turns()
    taken = [turns.take(lambda turn: (turn % 3,)) for _ in range(1_000)]
    assert len(set(taken)) == 1_000
    assert set(range(880)) <= set(taken)


@pytest.mark.parametrize("targets", [2, 4])
async def test_slow_servers_get_no_more_than_their_windows(autojump_clock, targets):
    links = Links(World(targets=targets, replicas=2, min_ack=2), slow=range(1, targets + 1))
    links.bytes_per_s = MIB
    await links.write(16)
    assert sum(links.stored.values()) == 32
    assert max(links.most_owed.values()) <= 2


async def test_a_small_chunk_waits_only_for_what_is_under_way(autojump_clock, nursery):
    links = Links(World(targets=2, replicas=2, min_ack=2))
    links.bytes_per_s = MIB
    nursery.start_soon(links.write, 16)
    await trio.sleep(1)
    await links.writer.store(INODE, 0, [CHUNK[: 110 * KIB]], durable=False)
    assert links.stored[1] == 3


async def test_ordinary_chunk_has_room_wherever_a_grown_one_has(autojump_clock):
    load, target = WriteLoad(), m.Target(1, bytes(16), "a", "unix:/a", 1, m.TargetState.UP, 1 << 40)
    load.begin(target, 32 << 20)
    await trio.sleep(1)
    load.end(target, 32 << 20, is_stored=True)
    for has_room in True, False:
        load.begin(target, 32 << 20)
        assert load.has_room(target, 4 << 20) == load.has_room(target, 32 << 20) == has_room
