"""A mount under a ceiling: its budget (fs/base/memory.py), and what it does near the ceiling all the same."""

import os

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.base.memory import Budget, dirty_bytes_for
from shoalfs.fs.vfs.memory_guard import MemoryGuard, keep_heap_while_writing, resident_bytes
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.process import heap
from unit.fs.world import World, new_file

MIB = 1 << 20


@pytest.fixture
async def client(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as cluster, cluster.client() as one:
        yield one


@pytest.mark.parametrize("ceiling_mib", [256, 512, 1_024, 4_096])
@pytest.mark.parametrize("outside_mib", [0, 64])
def test_the_parts_of_a_budget_fit_the_ceiling(ceiling_mib, outside_mib):
    budget = Budget().under(ceiling_mib * MIB, outside_bytes=outside_mib * MIB)
    parts_mib = (budget.dirty_bytes + budget.cache_bytes) / MIB + 4 * budget.gets + 640 * budget.share
    assert 80 + outside_mib + parts_mib < ceiling_mib


def test_a_ceiling_raises_nothing():
    small = Budget(dirty_bytes=MIB, cache_bytes=2 * MIB)
    assert small.under(1 << 40) == Budget(MIB, 2 * MIB, ceiling_bytes=1 << 40)


def test_the_resident_memory_is_that_of_this_process():
    assert 10 * MIB < resident_bytes() < 1 << 40


async def test_inodes_beyond_the_share_are_dropped_in_the_kernel_too(client):
    """A new leader has those invalidated that are cached, so the kernel must keep no others."""
    client.cache.share = 8 / 262_144
    made = [(await client.vfs.mkdir(ROOT, ROOT_INODE, b"%d" % number, 0o755)).ino for number in range(20)]
    assert len(client.cache) <= 8
    assert set(made) <= {*client.cache.inodes(), *client.kernel.attributes}


@pytest.mark.long
async def test_near_the_ceiling_caches_are_dropped_and_readers_wait_but_nothing_is_lost(client):
    data, used, reader = os.urandom(9 * MIB), [0], client.data_path._services.reader
    await client.write_file(b"read", data)
    assert await client.read_file(b"read") == data
    _, number = await client.make(b"dirty")
    await client.vfs.files.write(number, 0, b"uncommitted")
    assert reader.cache.size_bytes

    async def until(condition):
        while not condition():
            await trio.sleep(0.01)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(MemoryGuard(100, client.cache, client.data_path, lambda: used[0]).run)
        used[0] = 90
        await until(lambda: client.data_path.counters["memory_drops"])
        assert (reader.cache.size_bytes, reader._slots.total_tokens) == (0, 1)
        assert await client.read_file(b"read") == data
        assert await client.vfs.files.read(number, 0, 100) == b"uncommitted"
        used[0] = 70
        await until(lambda: reader._slots.total_tokens == 32)
        nursery.cancel_scope.cancel()


async def test_the_heap_is_given_back_when_writing_has_ended(monkeypatch, nursery, autojump_clock):
    calls, slabs, fake = [], [], World()
    monkeypatch.setattr(heap, "reuse_large_buffers", lambda kept_bytes=heap.KEPT_BYTES: calls.append(kept_bytes))
    monkeypatch.setattr(heap, "give_back", lambda: calls.append("back"))
    mount = fake.mount(dirty_bytes=MIB)
    nursery.start_soon(mount.run)
    nursery.start_soon(keep_heap_while_writing, mount, MIB, lambda *arguments: slabs.append(arguments))
    file = await new_file(fake, mount)
    for _ in range(6):
        await trio.sleep(2)
        await file.write(0, bytes(MIB))
    assert calls == [heap.KEPT_BYTES + MIB]
    await trio.sleep(60)
    assert calls[1:] == [heap.KEPT_BYTES, "back"]
    assert slabs == [(heap.KEPT_BYTES, False), (heap.KEPT_BYTES + MIB, False), (heap.KEPT_BYTES + MIB, True)]
    await trio.sleep(3_600)
    assert slabs[3:] == [(heap.KEPT_BYTES, False)]


def test_loaded_files_follow_the_free_memory_unless_the_user_has_set_a_limit():
    assert [Budget().loaded_bytes(gib << 30) // MIB for gib in (0, 16, 1_024)] == [512, 2_048, 6_144]
    assert Budget(cache_bytes=MIB).loaded_bytes(1 << 40) == 2 * MIB
    assert Budget().under(4_000 * MIB).loaded_bytes(1 << 40) == 90 * MIB


def test_the_budget_for_writes_follows_free_memory():
    budgets = [Budget(dirty_bytes_for(room_gib << 30)) for room_gib in (1, 8, 24, 512)]
    found = [(budget.dirty_bytes // MIB, budget.puts) for budget in budgets]
    assert found == [(256, 16), (512, 32), (1_536, 64), (8_192, 64)]


def test_readahead_follows_free_memory_unless_the_user_has_set_a_limit():
    assert [Budget().extra_cache_bytes(gib << 30) // MIB for gib in (0, 16, 1_024)] == [0, 1_024, 4_096]
    for limited in (Budget(cache_bytes=500 * MIB), Budget().under(4_000 * MIB), Budget().within(1_900 * MIB)):
        assert limited.extra_cache_bytes(1 << 40) == 0
