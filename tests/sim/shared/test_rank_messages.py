"""What ranks that work together cost the leader: the same for each rank however many they are, and at any pace."""

import pytest
import trio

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


# For each rank and step, by the seconds between the steps. A lone file adds its commit and its release. After 8 s the
# directory's times have stood still, so it was leased.
MESSAGES_MAX = {
    checkpoints: {0: 17, 2: 18, 8: 30},
    compile_cache: {0: 15, 2: 18, 8: 26},
    outputs: {0: 2.7, 2: 4, 8: 10},
    log: {0: 3.2, 2: 3, 8: 3},
    hand_over: {0: 3, 2: 3, 8: 7},
}
SIZES = [(2, 0), (2, 2), (2, 8), *(pytest.param(*one, marks=pytest.mark.long) for one in [(12, 0), (12, 2), (128, 0)])]


@pytest.mark.parametrize(("ranks", "pause_s"), SIZES)
@pytest.mark.parametrize("row", MESSAGES_MAX)
def test_messages_for_each_rank(row, ranks, pause_s):
    first, steps = (3, 1) if ranks > 12 else (4, 3)

    async def script(job):
        counts = []
        for step in range(first + steps):
            await row(job, step)
            await trio.sleep(pause_s)
            counts.append(job.messages())
        assert (counts[-1] - counts[first - 1]) / steps / ranks <= MESSAGES_MAX[row][pause_s]

    run_job(ranks, script)


@pytest.mark.parametrize("row", [checkpoints, compile_cache, outputs, log])
def test_ranks_leave_the_other_names_of_their_kernels_alone(row):
    async def script(job):
        recent, old = job.ranks
        for step in range(4):
            await row(job, step)
        await trio.sleep(0.3)
        epoch, expiring = recent.linux.inodes.epoch, old.mount.vfs.replies.names
        paused = dict(expiring._paused)
        for step in range(4, 8):
            await row(job, step)
        assert recent.linux.inodes.epoch == epoch
        assert expiring._paused.items() <= paused.items()

    run_job(2, script)
