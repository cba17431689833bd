"""Small chunks are copied and rebuilt in batches, and each has a result of its own."""

import random
from collections import Counter

import pytest

from chunkserver_support import content, hash_of
from harness.in_process.one_chunkserver import running
from shoalfs.base import erasure
from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, PeerUnreachable, TargetFull
from shoalfs.base.limits import BLOCK_BYTES, GET_MANY_BYTES_MAX, GET_MANY_CHUNK_BYTES_MAX, GET_MANY_CHUNKS_MAX, MIB
from shoalfs.chunkserver import buffer_sizes
from shoalfs.chunkserver.client import chunk_client
from shoalfs.chunkserver.client.messages import GET, GetChunk
from shoalfs.chunkserver.heartbeat import replicator, report_state
from shoalfs.chunkserver.heartbeat.copy_queue import CopyQueue
from shoalfs.chunkserver.target.target_options import TargetOptions
from shoalfs.mds import messages as m
from shoalfs.transport.rpc.payload_budget import PayloadBudget

HERE = "memory:cs"
DATA = {chunk: content(chunk, 3_000 * chunk) for chunk in range(1, 25)}


@pytest.fixture
def calls(monkeypatch):
    """The requests of all clients of chunkservers, by name."""
    counts, call = Counter(), chunk_client.ChunkClient.call

    def counted(self, address, method, *more, **named):
        counts[method.name] += 1
        return call(self, address, method, *more, **named)

    monkeypatch.setattr(chunk_client.ChunkClient, "call", counted)
    monkeypatch.setattr(report_state, "HEARTBEAT_MS", 50)
    return counts


def disks(tmp_path, count, first_bytes=16 * MIB):
    return tuple(TargetOptions(str(tmp_path / str(n)), 16 * MIB if n else first_bytes) for n in range(count))


async def obeyed(cluster, monkeypatch, orders, target=1):
    """The results of one batch."""
    results, carry_out = [], replicator.carry_out

    async def once(*arguments):
        cluster.mds.copy[target] = ()
        results.append(await carry_out(*arguments))
        return results[0]

    monkeypatch.setattr(replicator, "carry_out", once)
    cluster.mds.copy[target] = tuple(orders)
    while not results:
        await cluster.mds.wait_beats(1)
    return set(results[0][0]), {(one.chunk, one.source, one.code) for one in results[0][1]}


async def registered(cluster, count):
    while len((await cluster.mds.wait_beats(1)).targets) < count:
        pass


def copy_orders(*sources):
    return [m.CopyOrder(chunk, len(data), hash_of(data), sources, False) for chunk, data in DATA.items()]


async def test_batch_takes_one_request(tmp_path, monkeypatch, calls):
    async with running(tmp_path) as cluster:
        await registered(cluster, 2)
        for chunk, data in DATA.items():
            await cluster.put(2, chunk, data, ino=100 + chunk, offset_bytes=chunk)
        assert await obeyed(cluster, monkeypatch, copy_orders(m.CopySource(2, HERE))) == (set(DATA), set())
        assert (calls["chunk.fetch_many"], calls["chunk.get"]) == (1, 0)
        for chunk, data in DATA.items():
            read, payload = await cluster.client.call(HERE, GET, GetChunk(1, chunk, 0, len(data)))
            assert (read.ino, read.file_offset_bytes, payload) == (100 + chunk, chunk, data)


async def test_faults_of_single_chunks_leave_the_others_alone(tmp_path, monkeypatch, calls):
    lost, wrong_there, wrong_here, present = 3, 5, 7, 9
    async with running(tmp_path, targets=disks(tmp_path, 3)) as cluster:
        await registered(cluster, 3)
        for chunk in DATA.keys() - {lost, present}:
            await cluster.put(2, chunk, b"other" if chunk == wrong_there else DATA[chunk])
        await cluster.put(3, wrong_there, DATA[wrong_there])
        await cluster.put(1, wrong_here, b"other")
        await cluster.put(1, present, DATA[present])
        orders = copy_orders(m.CopySource(9, "memory:dead"), m.CopySource(2, HERE), m.CopySource(3, HERE))
        copied, failures = await obeyed(cluster, monkeypatch, orders)
        assert copied == DATA.keys() - {lost}
        expected = {(lost, 2, ChunkMissing.code), (lost, 3, ChunkMissing.code), (wrong_there, 2, ChunkCorrupt.code)}
        assert failures == expected | {(chunk, 9, PeerUnreachable.code) for chunk in DATA if chunk != present}
        for chunk in copied:
            assert await cluster.get(1, chunk, DATA[chunk]) == DATA[chunk]


async def test_target_that_fills_up_keeps_what_fits(tmp_path, monkeypatch, calls):
    async with running(tmp_path, targets=disks(tmp_path, 2, 500_000)) as cluster:
        await registered(cluster, 2)
        small, large = (one.id for one in sorted(cluster.mds.targets.values(), key=lambda one: one.capacity_bytes))
        for chunk, data in DATA.items():
            await cluster.put(large, chunk, data)
        copied, failures = await obeyed(cluster, monkeypatch, copy_orders(m.CopySource(large, HERE)), small)
    assert 0 < len(copied) < len(DATA)
    assert failures == {(chunk, 0, TargetFull.code) for chunk in DATA.keys() - copied}


@pytest.mark.long
async def test_fragments_are_rebuilt_together_around_gaps(tmp_path, monkeypatch, calls):
    gaps, orders = {(3, 2), (4, 3), (5, 2), (5, 4)}, []  # of chunks on targets
    coded = {chunk: [*map(bytes, erasure.encode([data], 2, 2))] for chunk, data in DATA.items()}
    async with running(tmp_path, targets=disks(tmp_path, 4)) as cluster:
        await registered(cluster, 4)
        for chunk, fragments in coded.items():
            sources = tuple(m.FragmentSource(at, at + 1, HERE, hash_of(fragments[at])) for at in (1, 2, 3))
            for source in sources:
                if (chunk, source.target) not in gaps:
                    await cluster.put(source.target, chunk, fragments[source.place])
            plan = m.Rebuild(0, 2, 2, sources)
            orders.append(m.CopyOrder(chunk, len(fragments[0]), hash_of(fragments[0]), (), False, plan))
        copied, failures = await obeyed(cluster, monkeypatch, orders)
        assert (copied, failures) == (DATA.keys() - {5}, {(*gap, ChunkMissing.code) for gap in gaps})
        assert (calls["chunk.fetch_many"], calls["chunk.get"]) == (3, 0)
        for chunk in copied:
            assert await cluster.get(1, chunk, coded[chunk][0]) == coded[chunk][0]


@pytest.mark.parametrize("wrong_bytes", [2 * BLOCK_BYTES, 3 * BLOCK_BYTES + 5, 4 * BLOCK_BYTES])
async def test_large_chunk_is_copied_in_parts_past_a_wrong_source(tmp_path, monkeypatch, calls, wrong_bytes):
    monkeypatch.setattr(chunk_client, "COPY_PART_BYTES", BLOCK_BYTES)
    data = content(1, 3 * BLOCK_BYTES + 5)
    async with running(tmp_path, targets=disks(tmp_path, 3)) as cluster:
        await registered(cluster, 3)
        await cluster.put(2, 1, data[:BLOCK_BYTES].ljust(wrong_bytes))
        await cluster.put(3, 1, data)
        order = m.CopyOrder(1, len(data), hash_of(data), (m.CopySource(2, HERE), m.CopySource(3, HERE)))
        copied, failures = await obeyed(cluster, monkeypatch, [order])
        assert (copied, [source for _, source, _ in failures]) == ({1}, [2])
        assert calls["chunk.get"] in (7, 8)
        assert await cluster.get(1, 1, data) == data


async def test_large_fragment_is_rebuilt_in_parts(tmp_path, monkeypatch, calls):
    monkeypatch.setattr(chunk_client, "COPY_PART_BYTES", BLOCK_BYTES)
    lost, *others = map(bytes, erasure.encode([content(1, 5 * BLOCK_BYTES + 1)], 2, 1))
    async with running(tmp_path, targets=disks(tmp_path, 3)) as cluster:
        await registered(cluster, 3)
        for target, fragment in enumerate(others, 2):
            await cluster.put(target, 1, fragment)
        sources = tuple(m.FragmentSource(at, at + 1, HERE, hash_of(one)) for at, one in enumerate(others, 1))
        order = m.CopyOrder(1, len(lost), hash_of(lost), (), False, m.Rebuild(0, 2, 1, sources))
        assert await obeyed(cluster, monkeypatch, [order]) == ({1}, set())
        assert calls["chunk.get"] == 6
        assert await cluster.get(1, 1, lost) == lost


@pytest.mark.parametrize("size_bytes_max", [100, 100_000, MIB])
def test_batches_have_each_order_once_and_fit_a_request(size_bytes_max):
    rng, taken = random.Random(1), []
    orders = [
        m.CopyOrder(n, rng.randint(1, size_bytes_max), b"", (m.CopySource(n % 2, HERE),), rng.random() < 0.1)
        for n in range(1_000)
    ]
    queue = CopyQueue(orders)
    while queue:
        taken += (batch := queue.take(Counter()))
        if len(batch) > 1:
            assert {(order.sources, order.deep) for order in batch} == {(batch[0].sources, False)}
            assert len(batch) <= GET_MANY_CHUNKS_MAX
            assert max(order.chunk_bytes for order in batch) <= GET_MANY_CHUNK_BYTES_MAX
            assert sum(order.chunk_bytes for order in batch) <= GET_MANY_BYTES_MAX
    assert Counter(taken) == Counter(orders)


def test_next_batch_comes_from_the_least_busy_server():
    queue = CopyQueue(m.CopyOrder(n, 4 * MIB, b"", (m.CopySource(n, address),)) for n, address in enumerate("aab"))
    assert [queue.take(Counter("a"))[0].chunk for _ in range(3)] == [2, 0, 1]


@pytest.mark.parametrize(("count", "memory_mib", "mib"), [(1, 1 << 18, 256), (60, 1 << 18, 3840), (60, 8192, 512)])
def test_buffers_grow_with_disks_within_memory(monkeypatch, count, memory_mib, mib):
    monkeypatch.setattr(buffer_sizes, "_memory_bytes", lambda: memory_mib * MIB)
    budget = PayloadBudget(256 * MIB, lambda: buffer_sizes.further_bytes(count))
    while budget.has_room(MIB):
        budget.take(MIB)
    assert budget.held_bytes == mib * MIB
