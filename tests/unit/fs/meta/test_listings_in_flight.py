"""Names that a listing told the kernel of are forgotten before an acknowledgement, also by a kernel that takes them in
late."""

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.fs.fuse.readdirplus import DirectoryPages, Timeouts
from shoalfs.fs.meta.listings_in_flight import ListingsInFlight
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased

A, B = InodeId(10), InodeId(11)
THREAD = 77


class Threads:
    """Each asks for something at its time."""

    def __init__(self, **asks_s):
        self._asks_s = asks_s

    def listen_to(self, thread):
        return trio.current_time()

    def has_asked(self, thread, since):
        return since < self._asks_s.get(f"t{thread}", since) <= trio.current_time()


async def settled(listings_in_flight, *directories):
    """Whether there were parts, and how long they took."""
    began_s = trio.current_time()
    await listings_in_flight.settle(parts := listings_in_flight.pending(directories or None))
    return bool(parts), trio.current_time() - began_s


async def test_nothing_is_waited_for_where_nothing_is_on_its_way(autojump_clock):
    listings_in_flight = ListingsInFlight(Threads())
    assert await settled(listings_in_flight) == (False, 0)
    listings_in_flight.taken_in(1)
    listings_in_flight.sent(1, A, 0)
    assert await settled(listings_in_flight, B) == (False, 0)
    listings_in_flight.taken_in(1)
    assert await settled(listings_in_flight, A) == (False, 0)


async def test_the_next_request_on_the_handle_ends_the_wait(autojump_clock):
    listings_in_flight = ListingsInFlight(Threads())
    listings_in_flight.sent(1, A, 0)
    listings_in_flight.sent(2, A, 0)
    async with trio.open_nursery() as nursery:

        async def ask():
            await trio.sleep(0.25)
            listings_in_flight.taken_in(1)
            listings_in_flight.sent(1, A, 0)  # this one is not waited for: it was made with what was known then
            await trio.sleep(0.25)
            listings_in_flight.taken_in(2)

        nursery.start_soon(ask)
        assert await settled(listings_in_flight, A) == (True, pytest.approx(0.5))


async def test_reader_that_stops_within_a_listing_delays_for_a_second(autojump_clock):
    listings_in_flight = ListingsInFlight(Threads())
    listings_in_flight.sent(1, A, 0)
    await trio.sleep(0.75)
    listings_in_flight.sent(2, B, 0)
    assert await settled(listings_in_flight, A) == (True, pytest.approx(0.25))
    assert await settled(listings_in_flight) == (True, pytest.approx(0.75))
    assert await settled(listings_in_flight) == (False, 0)
    listings_in_flight.sent(1, A, 0)
    began_s = trio.current_time()
    await listings_in_flight.settle(listings_in_flight.pending([A]), 0.25)
    assert trio.current_time() - began_s == pytest.approx(0.25)


async def test_another_request_of_the_thread_ends_the_wait(autojump_clock):
    now_s = trio.current_time()
    listings_in_flight = ListingsInFlight(Threads(t5=now_s + 0.25, t6=now_s + 9))
    listings_in_flight.sent(1, A, 5)
    listings_in_flight.sent(2, B, 6)
    assert await settled(listings_in_flight, A) == (True, pytest.approx(0.25, abs=0.01))
    assert await settled(listings_in_flight, B) == (True, pytest.approx(0.75, abs=0.01))


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        yield running


async def part_sent(client):
    """A program of the client has begun to list the root: its pages and its handle."""
    pages = DirectoryPages(client.vfs, lambda: True, Timeouts(60.0, 60.0))
    with trio.fail_after(5):  # until the names are leased
        while True:
            handle = client.vfs.opendir(ROOT, ROOT_INODE)
            if any(entry[3] for entry in (await pages.after(handle, 0, 1 << 20, THREAD)).entries):
                return pages, handle
            client.vfs.releasedir(handle)
            await trio.sleep(0.02)


@pytest.mark.parametrize("how", ["read on", "closed", "something else"])
async def test_recall_is_acknowledged_after_late_names_are_forgotten(cluster, how):
    async with cluster.client() as one, cluster.client() as two, trio.open_nursery() as nursery:
        await leased(one, two)
        await one.write_file(b"f", b"")
        pages, handle = await part_sent(two)
        done = trio.Event()

        async def unlink():
            await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
            done.set()

        before = two.kernel.names
        nursery.start_soon(unlink)
        with trio.fail_after(5):
            while two.kernel.names == before:
                await trio.sleep(0.001)
            await trio.sleep(0.2)
            assert not done.is_set()
            told = two.kernel.names
            if how == "closed":
                two.vfs.releasedir(handle)
            elif how == "something else":
                two.compiled.asked.add(THREAD)
            else:
                await pages.after(handle, 1 << 40, 1 << 20)
            await done.wait()
        assert two.kernel.names > told


async def test_listing_with_names_that_are_not_cached_delays_no_recall(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await one.write_file(b"f", b"")
        await part_sent(two)
        handle = two.vfs.opendir(ROOT, ROOT_INODE)
        two.metadata.listings_in_flight = ListingsInFlight(Threads())
        await DirectoryPages(two.vfs, lambda: False, Timeouts(60.0, 60.0)).after(handle, 0, 1 << 20)
        assert not two.metadata.listings_in_flight.pending()


@pytest.mark.parametrize("wait", ["drop_pages", "forget_arriving"])
async def test_names_that_are_processed_during_another_wait_of_the_recall_are_forgotten(cluster, wait):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await one.write_file(b"f", b"")
        await two.vfs.files.open(ROOT, (await two.vfs.lookup(ROOT, ROOT_INODE, b"f")).ino, 0)
        _, handle = await part_sent(two)
        told = []

        async def processed_meanwhile(*_):
            two.vfs.listings_in_flight.taken_in(handle)
            told.append(two.kernel.names)

        setattr(two.kernel, wait, processed_meanwhile)
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        assert two.kernel.names > told[0]
