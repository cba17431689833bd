"""What mounts cache of contended inodes is never outdated, and the times of a directory hide no change."""

import os
import sys
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from shoalfs.base.limits import CONTENDED_CHANGES_MAX, CONTENDED_READS_MAX, EXACT_STAT_MS, TIME_STEP_NS
from shoalfs.client.status import FileStatus
from shoalfs.fs.meta.moved_names import MovedNames
from shoalfs.fs.pending.queue.change_queue import step_of
from shoalfs.mds import messages as m
from shoalfs.mds.client import session
from shoalfs.mds.leases.claim_times import ClaimTimes
from shoalfs.mds.leases.partial_leases import PartialLeases
from shoalfs.mds.leases.sharing import PAUSE_MS, Sharing
from shoalfs.s3.operations.sorted_names import Directories
from sim.seeds import seeds
from sim.shared.ranks import DATA, run_job

STILL_S = PAUSE_MS / 1000 + 1
NUMBERS = count()


async def contend(job):
    """Returns the directory, whose rights each mount now has."""
    for rank in job.ranks * 4:
        await rank.put(f"d/{next(NUMBERS):06}")
    ino = await job.ranks[0].find("d")
    assert all(mount.metadata.shared.rights_of(ino) for mount in job.mounts)
    return ino


async def contend_for_log(job):
    await job.ranks[0].put("log")
    for rank in job.ranks * 4:
        await rank.append("log")
    ino = await job.ranks[0].find("log")
    assert all(mount.metadata.shared.rights_of(ino) for mount in job.mounts)
    return ino


async def times(job, which="ctime_ns"):
    return [getattr(await rank.stat("d"), which) for rank in job.ranks]


async def random_history(job):
    """A mount may show its own change before the others know its time, so the order holds on each by itself."""
    await contend(job)
    before, mtimes = await times(job), await times(job, "mtime_ns")
    outdated, current = set(), {*enumerate(mtimes)}
    for _ in range(40):
        rank, draw = job.chance.choice(job.ranks), job.chance.random()
        await trio.sleep(1e-6)  # the simulated clock does not run by itself
        if draw < 0.5:
            await (rank.put if draw < 0.4 else rank.makedirs)(f"d/{next(NUMBERS):06}")
        elif draw < 0.6:
            await rank.linux.chmod(await rank.name("d"), 0o755)
        else:
            await trio.sleep(job.chance.choice((0.01, 1.0, STILL_S - 0.7)))
        await trio.sleep(1e-6)
        after = await times(job)
        for old, new in zip(before, after, strict=True):
            assert new >= old + (draw < 0.5)
        before = after
        if draw < 0.5:
            outdated, current = outdated | current, set()
        current.update(enumerate(await times(job, "mtime_ns")))
        assert not current & outdated, "an mtime from before a change hides it"
    await stand_still(job)


async def stand_still(job):
    before = await times(job)
    await trio.sleep(STILL_S)
    (last,) = set(await times(job))
    assert last >= max(before)
    await trio.sleep(1.0)
    messages = job.messages()
    assert set(await times(job)) == {last}
    assert job.messages() == messages


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_times_hide_no_change_and_never_go_back(seed):
    run_job(3, random_history, seed)


@pytest.mark.parametrize("wrong_s", [-3_600, 3_600])
def test_a_wrong_clock_does_not_set_times_back(wrong_s):
    async def script(job):
        for sign, mount in zip((1, -1), job.mounts, strict=True):
            mount.session.clock._wall_ns = lambda sign=sign: session.wall_ns() + sign * wrong_s * 10**9
        await trio.sleep(STILL_S)
        await random_history(job)
        assert max(await times(job)) <= session.wall_ns()

    run_job(2, script)


@pytest.mark.in_ci("close-*", "*-cut")
@pytest.mark.parametrize("end", ["pause", "failover", "cut"])
@pytest.mark.parametrize("change", ["close", "create", "rename", "mkdir", "unlink"])
@pytest.mark.long
def test_mtime_ends_as_that_of_the_last_change(change, end):
    async def script(job):
        ino, (one, other) = await contend(job), job.ranks
        await other.linux.create((ino, b"committed last"), os.O_WRONLY)
        await one.linux.create((ino, b"open"), os.O_WRONLY)
        await trio.sleep(0.01)
        began_s = trio.current_time()
        await {
            "close": partial(one.put, "d/new"),
            "create": partial(one.linux.create, (ino, b"new"), os.O_WRONLY),
            "rename": partial(one.linux.rename, ino, b"open", b"new"),
            "mkdir": partial(one.makedirs, "d/new"),
            "unlink": partial(one.linux.unlink, (ino, b"open")),
        }[change]()
        ended_s, shown = trio.current_time(), await times(job)
        if end == "failover":
            await job.replace_leader()
        elif end == "cut":
            await one.mount.hinder("cut", 3 * STILL_S)
        await trio.sleep(3 * STILL_S)
        (mtime_ns,) = set(await times(job, "mtime_ns"))
        assert int(began_s * 1e9) <= mtime_ns <= ended_s * 1e9 + 1  # a step adds a nanosecond
        assert min(await times(job)) >= max(shown)

    run_job(2, script)


async def unsettled(rank, ino):
    """What a thread gets that is busy in the directory."""
    return await rank.mount.vfs.attributes.stat(ino)


async def final_stat(job):
    ino, (one, other) = await contend(job), job.ranks
    for number in range(3):
        for rank in job.ranks:
            await rank.put(f"d/{rank.number}-{number}")
    await other.linux.unlink((ino, b"1-0"))
    await other.linux.create((ino, b"open"), os.O_WRONLY)
    first = await one.stat("d")
    assert first.size_bytes == 14
    await trio.sleep(STILL_S)
    for rank in job.ranks:
        last = await rank.stat("d")
        assert (last.size_bytes, last.mtime_ns, last.ctime_ns) == (14, first.mtime_ns, first.ctime_ns)


def test_a_dead_mount_with_claims_holds_up_stats_only_briefly():
    async def script(job):
        ino, (one, other) = await contend(job), job.ranks
        await trio.sleep(0.2)
        await other.linux.create((ino, b"open"), os.O_WRONLY)
        job.ranks.pop().mount.kill()
        with trio.fail_after(EXACT_STAT_MS / 1000 + 0.2):
            assert len({await one.stat("d") for _ in range(8)}) == 1

    run_job(2, script)


async def uncommitted_file(job):
    ino, (one, other) = await contend(job), job.ranks
    await trio.sleep(0.2)
    before = await unsettled(other, ino)
    await one.linux.create((ino, b"open"), os.O_WRONLY)
    after = await unsettled(other, ino)
    assert after.mtime_ns >= before.mtime_ns + TIME_STEP_NS
    assert await unsettled(other, ino) == after


async def own_uncommitted_file(job):
    ino, (one, other) = await contend(job), job.ranks
    for rank in (one, other):
        await trio.sleep(0.001)
        before = await unsettled(one, ino)
        await rank.linux.create((ino, b"%d" % next(NUMBERS)), os.O_WRONLY)
        assert (await unsettled(one, ino)).mtime_ns > before.mtime_ns


async def unused_claim(job):
    ino, (one, other) = await contend(job), job.ranks
    await trio.sleep(0.2)
    before = await unsettled(other, ino)
    await one.mount.metadata.claim(m.ROOT_CREDENTIALS, ino, b"never made", None)
    shown = await unsettled(other, ino)
    assert shown.mtime_ns == before.mtime_ns + TIME_STEP_NS
    await trio.sleep(STILL_S)
    assert set(await times(job, "mtime_ns")) == {shown.mtime_ns}
    await stand_still(job)


def test_times_outlast_the_leader():
    async def script(job):
        await contend(job)
        await trio.sleep(1.0)
        before = await times(job)
        await job.replace_leader()
        await trio.sleep(1.0)
        assert await times(job) == before
        await stand_still(job)

    run_job(2, script)


async def set_times(job):
    ino = await contend(job)
    await job.mounts[0].vfs.attributes.setattr(m.SetAttr(m.ROOT_CREDENTIALS, ino, mtime_ns=5))
    for _ in range(2):
        assert set(await times(job, "mtime_ns")) == {5}
        await trio.sleep(STILL_S)


async def chmod(job):
    await job.ranks[0].linux.chmod(ino := await contend(job), 0o700)
    assert {(await mount.vfs.attributes.directory(ino)).mode & 0o777 for mount in job.mounts} == {0o700}


async def removed_name(job):
    ino = await contend(job)
    await job.ranks[0].makedirs("d/old")
    for rank in reversed(job.ranks):  # the other's lookup ends the maker's claim, and its stat the write lease
        await rank.stat("d/old")
    assert all(mount.cache.shared.name(ino, b"old") for mount in job.mounts)
    await job.ranks[0].linux.rename(ino, b"old", b"new")
    for rank in job.ranks:
        assert await rank.find("d/new")
        assert await rank.find("d/old") is None


async def removed_without_leases(job):
    ino, (one, two) = await contend(job), job.ranks
    await one.put("d/old", syncs=True)
    file = await two.find("d/old")
    assert await two.find("d/old") == two.mount.cache.shared.name(ino, b"old")
    unlink = step_of(m.Op.UNLINK, m.Unlink(m.ROOT_CREDENTIALS, ino, b"old"), file)
    await one.mount.session.mutate(m.Op.STEPS, m.Steps((unlink,)), m.Stepped)
    assert not two.mount.cache.shared.name(ino, b"old")
    assert await two.find("d/old") is None


async def moved_in(job, number=0):
    ino, mover, other = await contend(job), job.ranks[number], job.ranks[1 - number]
    await mover.makedirs("own")
    await trio.sleep(12.0)  # until no directory is paused
    await contend(job)
    await mover.put("own/a")
    epoch = mover.linux.inodes.epoch
    with trio.fail_after(0.2):
        await mover.linux.rename(await mover.find("own"), b"a", b"b", ino)
        await mover.linux.rename(ino, b"b", b"c")
    assert mover.linux.inodes.epoch == epoch
    await other.linux.rename(ino, b"c", b"d")
    assert await mover.find("d/c") is None


async def moved_in_where_names_expire(job):
    await moved_in(job, 1)


async def appended(job):
    await contend_for_log(job)
    one, two = job.ranks
    size_bytes = (await one.stat("log")).size_bytes
    for more, writer in enumerate((one, two), 1):
        await writer.append("log")
        assert (await one.stat("log")).size_bytes == size_bytes + more


async def removed_while_open(job):
    ino, (one, two) = await contend_for_log(job), job.ranks
    await trio.sleep(0.2)  # until the earlier closes are reported
    await one.linux.open(ino, os.O_WRONLY | os.O_APPEND)
    assert ino not in one.mount.handles.registered
    await two.linux.unlink(await two.name("log"))
    assert job.group.states[job.group.leader].sessions.may_be_open(ino)


async def archived(job):
    ino, rank = await contend(job), job.ranks[0]
    await job.ranks[1].linux.create((ino, b"open"), os.O_WRONLY)
    before = [(await unsettled(one, ino)).ctime_ns for one in job.ranks]
    rank.mount.vfs.opendir(m.ROOT_CREDENTIALS, ino, os.O_RDONLY, 7)
    with trio.fail_after(0.4):
        await rank.mount.vfs.still.before_stat(ino, 7)
    first = await unsettled(rank, ino)
    assert first.ctime_ns >= max(before)
    assert len(await rank.linux.listdir(ino)) == first.size_bytes
    await trio.sleep(STILL_S)
    assert (await rank.stat("d")).ctime_ns == first.ctime_ns


async def _nothing(*_):
    """In place of a method that waits."""


def _except_in_a_recall(real):
    return lambda *arguments: {} if sys._getframe(1).f_code.co_name == "handle_invalidate" else real(*arguments)


MISTAKES = {
    final_stat: (Sharing, "commit_claims", _nothing),
    uncommitted_file: (ClaimTimes, "claimed", lambda *_: None),
    own_uncommitted_file: (ClaimTimes, "changed", lambda *_: None),
    unused_claim: (Sharing, "_store_times", _nothing),
    archived: (Sharing, "end_directory", _nothing),
    set_times: (ClaimTimes, "shown", lambda self, directory, *_: replace(directory, mtime_ns=directory.ctime_ns)),
    chmod: (PartialLeases, "recall_all", lambda *_: None),
    removed_while_open: (PartialLeases, "recall_all", lambda *_: None),
    removed_name: (PartialLeases, "recall_name", lambda *_: None),
    **dict.fromkeys((moved_in, moved_in_where_names_expire), (MovedNames, "of", _except_in_a_recall(MovedNames.of))),
    removed_without_leases: ("shoalfs.mds.leases.sharing.is_removal", lambda command: False),
    appended: (PartialLeases, "recall_name", lambda *_: None),
}


@pytest.mark.parametrize("history", MISTAKES)
@pytest.mark.long
def test_a_history_passes_and_finds_its_mistake(history, monkeypatch):
    run_job(2, history)
    monkeypatch.setattr(*MISTAKES[history])
    with pytest.raises(ExceptionGroup) as raised:
        run_job(2, history)
    assert raised.group_contains(AssertionError)


def test_an_s3_listing_has_a_claimed_file():
    async def script(job):
        ino, gateway, kept = await contend(job), job.mounts[0], Directories()

        async def stat(*_):
            return FileStatus.of(await gateway.vfs.attributes.getattr(ino))

        async def scan_names(_):
            listing = await gateway.metadata.readdir(m.ReadDir(m.ROOT_CREDENTIALS, ino, 0, 100))
            yield [(entry.name, entry.inode.mode) for entry in listing.entries]

        files = SimpleNamespace(stat=stat, check_access=stat, scan_names=scan_names)
        await trio.sleep(0.3)
        await kept.names(files, b"d")
        await job.ranks[1].put("d/new")
        assert b"new" in (await kept.names(files, b"d"))[1]

    run_job(2, script)


def test_the_size_shows_the_changes_of_the_same_mount():
    async def script(job):
        ino, rank = await contend(job), job.ranks[-1]
        await job.ranks[0].mount.pending.commit_closed()
        for call, *arguments, size in (
            (rank.put, "d/a", 9),
            (rank.makedirs, "d/b", 10),
            (rank.put, "d/c", 11),
            (rank.linux.rename, ino, b"a", b"c", 10),
            (rank.linux.unlink, (ino, b"c"), 9),
        ):
            await call(*arguments)
            assert (await rank.stat("d")).size_bytes == size

    run_job(2, script)


def test_the_size_counts_a_file_once_whose_claim_was_recalled_on_its_way():
    async def script(job):
        ino, rank = await contend(job), job.ranks[0]
        await trio.sleep(0.2)
        read = rank.mount.metadata.read_in_session

        async def overtaken(method, request):
            rank.mount.cache.drop_write(ino)
            return await read(method, request)

        rank.mount.metadata.read_in_session = overtaken
        await rank.put("d/new")
        assert (await rank.stat("d")).size_bytes == 9

    run_job(2, script)


@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_the_size_shows_a_create_that_overlaps_other_calls(seed):
    async def script(job):
        await contend(job)
        await job.ranks[1].mount.pending.commit_closed()
        rank, made = job.ranks[0], [8]

        async def make():
            for _ in range(10):
                await trio.sleep(job.chance.random() * 0.01)
                await job.chance.choice((rank.put, partial(rank.put, syncs=True)))(f"d/{next(NUMBERS):06}")
                made[0] = least = made[0] + 1
                assert (await rank.stat("d")).size_bytes >= least

        async with trio.open_nursery() as threads:
            for _ in range(3):
                threads.start_soon(make)

    run_job(2, script, seed)


def test_a_dead_mount_holds_up_no_create_and_no_append():
    async def script(job):
        await contend_for_log(job)
        await contend(job)
        await trio.sleep(0.2)
        job.ranks.pop().mount.kill()
        with trio.fail_after(1):
            for rank in job.ranks * 3:
                await rank.put(f"d/{next(NUMBERS):06}", syncs=True)
                await rank.append("log")

    run_job(3, script)


@pytest.mark.parametrize("is_read", [True, False], ids=["many reads", "one writer"])
@pytest.mark.long
def test_leases_return_when_they_would_pay(is_read):
    async def script(job):
        ino, one = await contend(job), job.ranks[0]
        await trio.sleep(0.2)
        for _ in range(3 * (CONTENDED_READS_MAX if is_read else CONTENDED_CHANGES_MAX)):
            await (one.stat("d") if is_read else one.put(f"d/{next(NUMBERS):06}"))
            await trio.sleep(0.001 * is_read)  # a cached stat takes no simulated time, and the end of sharing does
        assert one.mount.metadata.known(ino) is not None
        assert is_read or one.mount.metadata.has_write_lease(ino)

    run_job(2, script)


def test_a_data_set_that_was_read_while_it_grew_ends_up_cached():
    async def epoch(rank):
        for number in range(8):
            assert await rank.get(f"d/{number}") == DATA

    async def script(job):
        for number in range(8):
            await job.ranks[0].put(f"d/{number}")
            await job.ranks[1].get(f"d/{number}")
        await trio.sleep(STILL_S)
        await job.together(epoch)
        await trio.sleep(1.0)
        messages = job.messages()
        await job.together(epoch)
        assert job.messages() == messages

    run_job(3, script)


def test_a_log_is_read_with_few_requests_and_cached_in_the_end():
    async def script(job):
        ino, reader = await contend_for_log(job), job.ranks[0]
        await reader.stat("log")
        await job.ranks[1].append("log")  # has to recall the size, as if appenders overlapped
        number = await reader.linux.open(ino, os.O_RDONLY)
        await trio.sleep(0.2)
        messages = job.messages()
        for _ in range(10):
            assert await reader.linux.read(number) == DATA + b"x" * 9
        assert job.messages() <= messages + 1
        await job.ranks[1].append("log")
        for _ in range(3 * CONTENDED_READS_MAX):
            assert await reader.linux.read(number) == DATA + b"x" * 10
        assert reader.mount.metadata.known(ino) is not None

    run_job(2, script)


def test_a_reader_of_one_claimed_file_leaves_the_next_one_pending():
    async def script(job):
        ino, (writer, reader) = await contend(job), job.ranks
        await writer.put("d/done")
        number = await writer.linux.create((ino, b"next"), os.O_WRONLY)
        assert await reader.get("d/done") == DATA
        assert writer.mount.queue.files[writer.linux.inode_of(number)].is_claimed
        for size_bytes in range(3):  # the first stat takes the write lease of the open file along
            assert (await reader.stat("d/next")).size_bytes == size_bytes
            await writer.linux.write(number, size_bytes, b"x")

    run_job(2, script)


def test_a_reply_releases_no_lease_that_was_granted_while_it_waited():
    async def script(job):
        ino, (writer, reader) = await contend(job), job.ranks
        await writer.put("d/f")
        numbers = []

        async def write_again(names, within_s):
            del writer.mount.vfs.replies.names.wait_out
            numbers.append(await writer.linux.open((ino, b"f"), os.O_WRONLY))
            await writer.linux.write(numbers[0], 0, b"y")

        writer.mount.vfs.replies.names.wait_out = write_again
        await reader.linux.listdir(ino)
        assert numbers
        assert await reader.get("d/f") == b"y" + DATA[1:]

    run_job(2, script)


def test_a_contended_directory_that_is_only_polled_or_listed_is_cached():
    async def script(job):
        ino, (poller, lister) = await contend(job), job.ranks
        await trio.sleep(STILL_S)
        for rank in (lister, *[poller] * 10):
            assert await rank.find("d/stop") is None
        assert poller.mount.cache.name(ino, b"stop") is None
        await lister.mount.metadata.readdir(m.ReadDir(m.ROOT_CREDENTIALS, ino, 0, 100))
        assert ino not in lister.mount.cache.shared.claimable  # which would turn its prefetch off

    run_job(2, script)
