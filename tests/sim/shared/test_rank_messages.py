"""What ranks that work together cost the leader: the same for each rank however many they are, and at any pace."""

import os
import statistics
from functools import partial

import pytest
import trio

from shoalfs.mds import messages as m
from sim.shared.ranks import DATA, run_job


async def checkpoints(job, step):
    folder, first = f"d/{step}", job.ranks[0]

    async def save(rank):
        await rank.makedirs(folder)
        await rank.put(f"{folder}/{rank.number}", syncs=True)

    async def load(rank):
        assert await rank.get(f"{folder}/index") == DATA

    await job.together(save)
    await first.put(f"{folder}/new", syncs=True)
    await first.linux.rename(await first.find(folder), b"new", b"index")
    if step:
        for name in await first.linux.listdir(old := await first.find(f"d/{step - 1}")):
            await first.linux.unlink((old, name))
    await job.together(load)


async def compile_cache(job, step):
    folder = f"d/{step}"

    async def use(rank):
        await rank.makedirs(folder)
        async with rank.locked(f"{folder}/lock"):
            if await rank.find(f"{folder}/kernel") is None:
                await rank.put(f"{folder}/new")
                await rank.linux.rename(await rank.find(folder), b"new", b"kernel")
        assert await rank.get(f"{folder}/kernel") == DATA

    await job.together(use)


async def outputs(job, step):
    await job.together(lambda rank: rank.put(f"d/{step}-{rank.number}"))


async def log(job, step):
    if not step:
        await job.ranks[0].put("d/log")
    await job.together(lambda rank: rank.append("d/log"))


async def hand_over(job, step):
    async def read(rank):
        assert not rank.number or await rank.get(f"d/{step}") == DATA

    await job.ranks[0].put(f"d/{step}")
    await job.together(read)


async def own_logs(job, step):
    async def write(rank):
        await rank.put(f"d/{step}-{rank.number}")
        for _ in range(5):
            await rank.append(f"d/0-{rank.number}")

    await job.together(write)


async def own_directories(job, step):
    async def fill(rank):
        await rank.makedirs(folder := f"d/{step}-{rank.number}")
        for number in range(8):
            await rank.put(f"{folder}/{number}")

    await job.together(fill)


async def counter(job, step):
    if not step:
        await job.ranks[0].put("d/count")
    for rank in job.ranks:
        assert await rank.get("d/count") == DATA
        number = await rank.linux.open(await rank.name("d/count"), os.O_WRONLY | os.O_TRUNC)
        await rank.linux.write(number, 0, DATA)
        await rank.linux.close(number)


# A mount asks the leader for the times of a shared directory, which Linux wants in every path through it.
STATS_MAX = 10  # for each rank and step
# The other messages, by the seconds between the steps. A lone file adds its commit and its release. After 8 s the
# directory's times have stood still, so it was leased.
MESSAGES_MAX = {
    checkpoints: {0: 16, 2: 17, 8: 23},
    compile_cache: {0: 14, 2: 16, 8: 21},
    outputs: {0: 2.7, 2: 4.1, 8: 8},
    log: {0: 3.2, 2: 3, 8: 3},
    hand_over: {0: 3, 2: 3, 8: 6},
    own_logs: {0: 4, 2: 6, 8: 12},
    own_directories: {0: 8, 2: 9, 8: 15},
    counter: {0: 7.5, 2: 7.5, 8: 7.5},
}
CASES = [
    pytest.param(row, ranks, pause_s, marks=[pytest.mark.long] if ranks > 2 else [])
    for row in MESSAGES_MAX
    for ranks, pause_s in [(2, 0), (2, 2), (2, 8), (12, 0), (12, 2), (128, 0)]
    if ranks <= 12 or row not in (own_logs, own_directories, counter)
]


def stats_of(job):
    """A list to which each GETATTR of the ranks' mounts is added from now on."""
    stats = []

    async def noting(read, method, *arguments, **options):
        if method is m.GETATTR:
            stats.append(method)
        return await read(method, *arguments, **options)

    for rank in job.ranks:
        rank.mount.session.read = partial(noting, rank.mount.session.read)
    return stats


@pytest.mark.in_ci("*-2-[02]", "checkpoints-12-0", "log-12-0")
@pytest.mark.parametrize(("row", "ranks", "pause_s"), CASES)
@pytest.mark.long
def test_messages_for_each_rank(row, ranks, pause_s):
    first, steps = (3, 1) if ranks > 12 else (4, 3)
    is_noisy = row is log and ranks > 12  # single steps differ by a third and more
    steps, average = (16, statistics.median) if is_noisy else (steps, statistics.mean)

    async def script(job):
        counts, stats = [], stats_of(job)
        for step in range(first + steps):
            await row(job, step)
            await trio.sleep(pause_s)
            counts.append(job.messages() - len(stats))
        each = [counts[step] - counts[step - 1] for step in range(first, first + steps)]
        assert average(each) / ranks <= MESSAGES_MAX[row][pause_s]
        assert len(stats) / (first + steps) / ranks <= STATS_MAX

    run_job(ranks, script)


@pytest.mark.in_ci("0-checkpoints", "4-compile_cache", "0-outputs", "4-log")
@pytest.mark.parametrize("row", [checkpoints, compile_cache, outputs, log])
@pytest.mark.parametrize("pause_s", [0, 4])
@pytest.mark.long
def test_ranks_leave_the_other_names_of_their_kernels_alone(row, pause_s):
    async def script(job):
        recent, old = job.ranks
        for step in range(4):
            await row(job, step)
        await trio.sleep(0.3)
        epoch, expiring = recent.linux.inodes.epoch, old.mount.vfs.replies.names
        paused = dict(expiring._paused)
        for step in range(4, 8):
            await trio.sleep(pause_s)
            await row(job, step)
        assert recent.linux.inodes.epoch == epoch
        assert expiring._paused.items() <= paused.items()

    run_job(2, script)
