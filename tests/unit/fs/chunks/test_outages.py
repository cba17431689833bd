"""A mount waits for chunkservers that are away, and not for those that are given up or have lost the data."""

import pytest
import trio
from msgspec.structs import replace

from shoalfs.base.errors import ChunkMissing, PeerUnreachable, SessionGone, ShoalError
from shoalfs.fs.data.committed_reads import REPLACED_S_MAX
from shoalfs.mds.client.outages import Outages
from shoalfs.mds.messages import TargetState
from unit.fs.world import CHUNK, World, new_file, noise

OUTAGE_S = 600
DATA = noise(CHUNK)
POOLS = pytest.mark.parametrize(
    "pool", [{"targets": 2}, {"targets": 3, "replicas": 3, "min_ack": 3, "data": 2}], ids=["copies", "2+1"]
)


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    """The clock would jump while a thread encodes."""

    async def in_loop(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", in_loop)


class Cluster(World):
    def hard_mount(self):
        mount = self.mount()
        self.clients[-1].outages = Outages(trio.current_time, is_hard=True)
        return mount

    def set_all(self, state, error):
        """``error``: what each target answers from now on."""
        service, servers = self.service, self.servers
        targets = tuple(replace(target, state=state) for target in service.map.targets)
        service.map = replace(service.map, epoch=service.map.epoch + 1, targets=targets)
        servers.on_put = servers.on_get = lambda target, chunk: error
        servers.on_sync = lambda target: error

    async def write(self):
        file = await new_file(self, self.hard_mount())
        await file.write(0, DATA)
        await file.flush(durable=True)
        return file.ino

    async def read(self, ino):
        return bytes(await self.hard_mount().file(self.service.inode(ino)).read(0, CHUNK))


@pytest.mark.long
@POOLS
@pytest.mark.parametrize("state", [TargetState.UP, TargetState.DOWN])
async def test_reads_and_writes_go_on_when_the_servers_are_back(pool, state, autojump_clock):
    cluster, done = Cluster(**pool), []
    ino = await cluster.write()
    cluster.set_all(state, PeerUnreachable())

    async def note(call, *arguments):
        done.append(await call(*arguments))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(note, cluster.read, ino)
        nursery.start_soon(note, cluster.write)
        await trio.sleep(OUTAGE_S)
        assert not done
        for client in cluster.clients[1:]:
            ((what, waited_s),) = client.outages.lasting().items()
            assert what.startswith("chunkservers ")
            assert waited_s == pytest.approx(OUTAGE_S, abs=1)
        cluster.set_all(TargetState.UP, None)
    done.remove(DATA)
    assert await cluster.read(done[0]) == DATA
    assert not any(client.outages.lasting() for client in cluster.clients)


@POOLS
@pytest.mark.parametrize(("state", "error"), [(TargetState.OUT, PeerUnreachable()), (TargetState.UP, ChunkMissing())])
async def test_read_of_lost_data_fails_at_once(pool, state, error, autojump_clock):
    cluster = Cluster(**pool)
    ino = await cluster.write()
    cluster.set_all(state, error)
    with trio.fail_after(1), pytest.raises(ShoalError):
        await cluster.read(ino)


@pytest.mark.parametrize("is_session_lost", [False, True])
async def test_write_waits_until_its_targets_are_given_up_or_its_session_ends(is_session_lost, nursery, autojump_clock):
    cluster = Cluster(targets=2)
    cluster.set_all(TargetState.DOWN, PeerUnreachable())

    async def give_up():
        await trio.sleep(OUTAGE_S)
        if is_session_lost:
            cluster.clients[0].session += 100
        else:
            cluster.set_all(TargetState.OUT, PeerUnreachable())

    nursery.start_soon(give_up)
    with trio.fail_after(OUTAGE_S + 60), pytest.raises(SessionGone if is_session_lost else ShoalError):
        await cluster.write()
    assert trio.current_time() >= OUTAGE_S


async def test_a_read_does_not_wait_for_a_chunk_that_was_replaced(autojump_clock):
    cluster, deleted = Cluster(targets=2), set()
    writer = await new_file(cluster, cluster.mount())
    cluster.servers.on_put = lambda target, chunk: deleted.add(chunk)
    await writer.write(0, DATA * 2)
    await writer.flush(durable=True)
    cluster.servers.on_put = lambda target, chunk: None
    reader = cluster.hard_mount().file(cluster.service.inode(writer.ino))
    for end in (2 * CHUNK, CHUNK):
        await reader.read(end - 1, 1)
    reader._services.reader.cache.clear()
    await writer.write(0, b"n" * CHUNK)
    await writer.flush(durable=True)
    before = cluster.service.map
    down = replace(before.targets[0], state=TargetState.DOWN)
    cluster.service.map = replace(before, epoch=before.epoch + 1, targets=(down, *before.targets[1:]))

    def on_get(target, chunk):
        return PeerUnreachable() if target == down.id else ChunkMissing() if chunk in deleted else None

    cluster.servers.on_get = on_get
    with trio.fail_after(120):
        assert bytes(await reader.read(0, 10)) == b"n" * 10
    assert trio.current_time() > 1, "it has met the deleted chunk"


async def overwritten(cluster, nursery, length_bytes=CHUNK):
    """A file of one chunk, whose first bytes another mount keeps replacing with the same ones."""
    writer = cluster.mount().file(cluster.service.inode(await cluster.write()))

    async def overwrite():
        while True:
            await trio.sleep(7)
            await writer.write(0, DATA[:length_bytes])
            await writer.flush(durable=True)

    nursery.start_soon(overwrite)
    return cluster.service.inode(writer.ino)


def cut_off_readers(cluster, until_s):
    cluster.servers.on_get = lambda target, chunk: PeerUnreachable() if trio.current_time() < until_s else None


@pytest.mark.long
@POOLS
@pytest.mark.parametrize("length_bytes", [CHUNK, CHUNK // 2], ids=["all", "half"])
async def test_reads_outlast_an_outage_while_their_range_is_replaced(pool, length_bytes, nursery, autojump_clock):
    """The second read joins the requests of the first, which gives them up."""
    cluster = Cluster(**pool)
    file = cluster.hard_mount().file(await overwritten(cluster, nursery, length_bytes))
    cut_off_readers(cluster, 2 * REPLACED_S_MAX)

    async def read(start):
        assert bytes(await file.read(start, CHUNK)) == DATA[start:]

    async with trio.open_nursery() as readers:
        for start in (0, CHUNK - 10):
            readers.start_soon(read, start)
            await trio.sleep(1)


async def test_client_follows_a_replaced_range_up_to_its_limit(nursery, autojump_clock):
    cluster = Cluster(targets=2)
    inode = await overwritten(cluster, nursery)
    cut_off_readers(cluster, REPLACED_S_MAX)
    assert bytes(await cluster.mount().file(inode).read(0, CHUNK)) == DATA
    cut_off_readers(cluster, OUTAGE_S)
    with pytest.raises(ShoalError):
        await cluster.mount().file(inode).read(0, CHUNK)


async def test_lost_chunk_fails_a_read_although_its_neighbour_is_replaced(nursery, autojump_clock):
    cluster, stored = Cluster(targets=2), []
    cluster.servers.on_put = lambda target, chunk: stored.append(chunk)
    inode = await overwritten(cluster, nursery, CHUNK // 2)
    await trio.sleep(8)
    cluster.servers.on_get = lambda target, chunk: ChunkMissing() if chunk == stored[0] else PeerUnreachable()
    with trio.fail_after(OUTAGE_S), pytest.raises(ShoalError):
        await cluster.read(inode.ino)
