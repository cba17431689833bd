"""What the kernel installs late from a reply is invalidated again, before a recall is acknowledged."""

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.client.no_kernel import NoKernel
from shoalfs.fs.base.thread_state import ENDED, UNKNOWN, ThreadState
from shoalfs.fs.fuse.readdirplus import DirectoryPages, Timeouts
from shoalfs.fs.meta.replies_in_flight import SENT_ENTRY, THREADS_MAX, TRACKED_S, UNCONDITIONAL, RepliesInFlight
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased

PRESENT, ABSENT, DIRECTORY = 10, 11, 12
THREAD = 77
STARVED = ThreadState("R", 0)


class Machine(NoKernel):
    """A kernel that has the inode PRESENT, and one thread."""

    state, asked, native = STARVED, False, b""

    def __init__(self):
        self.notified = []
        self.replies = RepliesInFlight(self, self, trio.current_time)

    def forget_attributes(self, ino):
        self.notified.append(ino)
        return ino == PRESENT

    async def thread_states(self, threads):
        return dict.fromkeys(threads, self.state)

    def listen_to(self, thread):
        return 0

    def has_asked(self, thread, since):
        return self.asked

    def entries_sent(self, within_s):
        return self.native


async def test_only_replies_that_the_kernel_would_install_are_waited_for():
    machine = Machine()
    replies = machine.replies
    replies.sent_listing(THREAD, 1, [PRESENT, ABSENT], DIRECTORY)
    assert not replies.invalidate([PRESENT], [DIRECTORY + 1])
    assert replies.invalidate([ABSENT], [])
    assert replies.invalidate([], [DIRECTORY])
    assert replies.invalidate([], None)
    replies.sent(THREAD, [PRESENT], is_unconditional=True)
    assert not replies.invalidate([ABSENT], None)
    assert replies.invalidate([PRESENT], [])
    replies.sent(THREAD, [])
    for flag, ino, is_overtaken in ((0, PRESENT, False), (0, ABSENT, True), (UNCONDITIONAL, PRESENT, True)):
        machine.native = SENT_ENTRY.pack(THREAD | flag, 0.5, ino)
        assert bool(replies.invalidate([ino], [])) == is_overtaken


@pytest.mark.parametrize(
    ("state", "asked", "has_run"),
    [
        (ThreadState("R", 2), False, False),
        (ThreadState("D", 0), False, False),
        (UNKNOWN, False, False),
        (UNKNOWN, True, True),
        (ThreadState("R", 3), False, True),
        (ThreadState("S", 0), False, True),
        (ENDED, False, True),
    ],
)
async def test_invalidation_is_repeated_when_the_thread_has_run(autojump_clock, state, asked, has_run):
    machine, began_s = Machine(), trio.current_time()
    machine.replies.sent(THREAD, [ABSENT])
    await machine.replies.wait(machine.replies.invalidate([ABSENT], []), 0.1)
    assert trio.current_time() - began_s == pytest.approx(0.1)
    machine.state, machine.asked = state, asked
    for _ in range(2):
        await machine.replies.repeat_invalidations(0.1)
    assert machine.notified == [ABSENT] * (1 + has_run)


async def test_full_table_refuses_new_threads_and_forgets_none(autojump_clock):
    replies = Machine().replies
    assert not replies.sent(0, [ABSENT])
    assert all(replies.sent(thread, [100 + thread]) for thread in range(1, THREADS_MAX + 1))
    assert not replies.sent(THREADS_MAX + 1, [ABSENT])
    assert replies.invalidate([101], [])
    await trio.sleep(TRACKED_S + 1)
    assert replies.sent(THREADS_MAX + 1, [ABSENT])


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        yield running


async def part_sent(client):
    """A program of the client has begun to list the root: its pages and its handle."""
    pages = DirectoryPages(client.vfs, lambda: True, Timeouts(60.0, 60.0))
    client.kernel.threads[THREAD] = STARVED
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


@pytest.mark.long
async def test_a_wait_for_a_thread_outlasts_the_attempts_of_a_recall(cluster, monkeypatch):
    """Each attempt would begin the wait again, until the leader fenced a healthy mount."""
    monkeypatch.setattr("shoalfs.mds.leases.recalls.RECALL_ATTEMPT_MS", 600)
    monkeypatch.setattr("shoalfs.fs.meta.metadata_cache.WRITE_BACK_TTLS", 0.05)
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await one.write_file(b"f", b"")
        await part_sent(two)
        with trio.fail_after(6):
            await one.vfs.unlink(ROOT, ROOT_INODE, b"f")


async def test_listing_with_names_that_are_not_cached_delays_no_recall(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await one.write_file(b"f", b"")
        await part_sent(two)
        handle = two.vfs.opendir(ROOT, ROOT_INODE)
        await DirectoryPages(two.vfs, lambda: False, Timeouts(60.0, 60.0)).after(handle, 0, 1 << 20, THREAD)
        assert not two.metadata.replies.invalidate([], None)
        unseen = await DirectoryPages(two.vfs, lambda: True, Timeouts(60.0, 60.0)).after(handle, 0, 1 << 20, 0)
        assert (unseen.entry_s, unseen.attr_s) == (0, 0)


async def test_names_that_are_processed_during_another_wait_of_the_recall_are_forgotten(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await one.write_file(b"f", b"")
        await two.vfs.files.open(ROOT, (await two.vfs.lookup(ROOT, ROOT_INODE, b"f")).ino, 0)
        _, handle = await part_sent(two)
        told = []

        async def processed_meanwhile(*_):
            two.vfs.replies.listing_continued(handle)
            told.append(two.kernel.names)

        two.kernel.wait_for_recalled_pages = processed_meanwhile
        await one.vfs.unlink(ROOT, ROOT_INODE, b"f")
        assert two.kernel.names > told[0]
