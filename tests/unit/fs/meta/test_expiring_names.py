"""A recall waits for exactly those names that the kernel may still have."""

import time

import pytest
import trio

from harness.in_process.expiring_table import ExpiringTable
from shoalfs.fs.meta.expiring_names import (
    BACKGROUND_THREADS_MAX,
    EARLY_MAX,
    PAUSE_TICKS,
    PAUSED_MAX,
    RECENT_TICKS,
    ExpiringNames,
    after_kernel_timeout,
)

TIMEOUT_S, WITHIN_S, LEASED_S = 0.25, 4.0, 16.0
HERE, THERE, THREAD = 10, 11, 77


class Mount:
    def __init__(self, **options):
        self.runs_at = 0.0
        self.names = ExpiringNames(
            ExpiringTable(), lambda thread: lambda: trio.current_time() >= self.runs_at, trio.lowlevel.checkpoint
        )
        self.names.start(TIMEOUT_S, int, after=self._after, **options)

    def _after(self, timeout_s):
        end_s = trio.current_time() + timeout_s
        return lambda: end_s - trio.current_time()

    def grant(self, directory=HERE, name=b"a"):
        return self.names.grant(THREAD, directory, [name], LEASED_S)

    def tick(self, count):
        for _ in range(count):
            self.names.tick()

    async def idle(self, ticks):
        for _ in range(ticks):
            await trio.sleep(0.1)
            self.names.tick()

    async def waited(self, names):
        began = trio.current_time()
        await self.names.wait_out(names, WITHIN_S)
        return pytest.approx(trio.current_time() - began, abs=0.01)

    async def rename(self, *, is_leased):
        began = trio.current_time()
        await self.names.moved(THREAD + 1, (HERE, b"a"), (THERE, b"b"), is_leased=is_leased, within_s=WITHIN_S)
        return pytest.approx(trio.current_time() - began, abs=0.01)


@pytest.mark.parametrize("recalled", [[(HERE, b"a")], [(HERE, None)], None, [(THERE, b"a"), (HERE, b"a")]])
async def test_recall_of_granted_name_waits_once(autojump_clock, recalled):
    mount = Mount()
    assert mount.grant() == TIMEOUT_S
    assert await mount.waited(recalled) == TIMEOUT_S
    assert mount.grant() == 0
    assert await mount.waited(recalled) == 0
    mount.tick(PAUSE_TICKS)
    assert mount.grant() == TIMEOUT_S


async def test_recall_of_other_or_old_name_does_not_wait(autojump_clock):
    mount = Mount()
    mount.grant()
    assert await mount.waited([(HERE, b"new"), (THERE, None)]) == 0
    mount.tick(RECENT_TICKS + 1)
    assert await mount.waited(None) == 0
    assert mount.grant() == TIMEOUT_S


async def test_recall_of_name_that_has_expired_neither_waits_nor_pauses(autojump_clock):
    mount = Mount()
    mount.grant()
    for _ in range(8):
        await mount.idle(1)
        assert mount.grant(THERE) == TIMEOUT_S
    assert await mount.waited([(HERE, None)]) == 0
    assert mount.grant() == TIMEOUT_S
    assert await mount.waited([(THERE, None)]) == TIMEOUT_S


@pytest.mark.in_ci("1", "7")
@pytest.mark.parametrize("late_ticks", [0, 1, 7, 30])
async def test_recall_never_returns_before_the_name_has_expired(autojump_clock, late_ticks):
    for idle_ticks in range(late_ticks + 10):
        mount = Mount()
        mount.grant(THERE)
        await mount.idle(2)
        mount.grant()
        mount.runs_at = trio.current_time() + late_ticks / 10
        await mount.idle(idle_ticks)
        await mount.waited([(HERE, b"a")])
        assert trio.current_time() >= mount.runs_at + TIMEOUT_S - 1e-6


async def test_one_wait_serves_for_names_that_the_background_wait_lacks(autojump_clock):
    mount = Mount()
    mount.grant(99)
    await mount.idle(1)
    mount.grant(HERE)
    mount.grant(THERE)
    await mount.idle(1)
    assert [await mount.waited([(directory, None)]) for directory in (HERE, THERE)] == [TIMEOUT_S, 0]


@pytest.mark.parametrize(("more", "waited_s"), [(0, 0), (1, TIMEOUT_S)])
async def test_many_threads_are_not_followed_in_the_background(autojump_clock, more, waited_s):
    mount = Mount()
    for thread in range(1, 1 + BACKGROUND_THREADS_MAX + more):
        mount.names.grant(thread, HERE, [b"a"], LEASED_S)
    await mount.idle(10)
    assert await mount.waited([(HERE, b"a")]) == waited_s


async def test_timeout_stays_within_the_lease(autojump_clock):
    assert [Mount().names.grant(THREAD, HERE, [b"a"], left_s) for left_s in (0.1, 0.0)] == [0.1, 0.0]


@pytest.mark.parametrize(("late_s", "waited_s"), [(1.0, 1.0), (60.0, WITHIN_S)])
async def test_timeout_begins_when_the_thread_has_run(autojump_clock, late_s, waited_s):
    mount = Mount()
    mount.grant()
    mount.runs_at = trio.current_time() + late_s
    assert await mount.waited([(HERE, b"a")]) == waited_s + TIMEOUT_S


async def test_repeated_recall_continues_the_wait(autojump_clock):
    mount = Mount()
    mount.grant()
    with trio.move_on_after(0.1):
        await mount.waited([(HERE, b"a")])
    assert await mount.waited([(HERE, b"a")]) == TIMEOUT_S - 0.1


async def test_many_directories_cost_a_bounded_wait(autojump_clock):
    mount, began = Mount(), trio.current_time()
    for directory in range(100, 200):
        mount.grant(directory)
        await mount.waited([(directory, None)])
    assert trio.current_time() - began == pytest.approx((PAUSED_MAX + 1) * TIMEOUT_S, abs=0.05)


async def test_one_wait_serves_for_all_earlier_names_but_no_later_one(autojump_clock):
    mount = Mount()
    for directory in range(100, 105):
        mount.grant(directory)
    mount.tick(1)
    assert [await mount.waited([(directory, None)]) for directory in range(100, 104)] == [TIMEOUT_S, 0, 0, 0]
    assert mount.grant(104) == TIMEOUT_S
    mount.tick(1)
    assert await mount.waited([(104, None)]) == TIMEOUT_S


async def test_wait_does_not_serve_for_a_name_whose_thread_has_not_run(autojump_clock):
    mount = Mount()
    mount.grant(HERE)
    mount.grant(THERE)
    mount.tick(1)
    mount.runs_at = trio.current_time() + 60
    await mount.waited([(HERE, None)])
    mount.runs_at = 0
    assert await mount.waited([(THERE, None)]) == TIMEOUT_S


async def test_renamed_name_is_recalled_under_its_new_name(autojump_clock):
    mount = Mount()
    mount.grant()
    assert await mount.rename(is_leased=True) == 0
    assert await mount.waited([(THERE, b"b")]) == TIMEOUT_S


async def test_rename_to_unleased_or_paused_name_waits(autojump_clock):
    for is_leased in (False, True):
        mount = Mount()
        mount.grant(THERE)
        await mount.waited([(THERE, None)] if is_leased else [])
        mount.grant()
        assert await mount.rename(is_leased=is_leased) == TIMEOUT_S


async def test_names_that_lose_their_lease_delay_any_wait(autojump_clock):
    mount = Mount()
    mount.grant()
    mount.names.expire_all()
    assert await mount.waited([]) == TIMEOUT_S


async def test_successor_waits_for_names_of_its_predecessor(autojump_clock):
    assert await Mount(is_inherited=True).waited([(HERE, b"any")]) == TIMEOUT_S
    assert await Mount(is_inherited=True).waited([]) == TIMEOUT_S, "one may have been moved under the lease of an inode"


async def test_successor_does_not_assume_that_threads_of_its_predecessor_have_run(autojump_clock):
    mount = Mount(is_inherited=True)
    await mount.idle(RECENT_TICKS)
    assert await mount.waited([(HERE, b"any")]) == TIMEOUT_S


class NewKernel(Mount):
    """It takes ``locked_s`` to get a directory's lock. ``expired``: each notification, with its time."""

    def __init__(self, locked_s=0.0, *, succeeds=True):
        async def expire(names):
            await trio.sleep(locked_s)
            self.expired.append((names, trio.current_time()))
            return succeeds

        self.expired = []
        super().__init__(expire_early=expire)
        self.grant()


@pytest.mark.parametrize(("locked_s", "waited_s"), [(0, 0), (0.1, 0.1), (60, TIMEOUT_S)])
async def test_notification_shortens_the_wait_and_never_prolongs_it(autojump_clock, locked_s, waited_s):
    assert await NewKernel(locked_s).waited([(HERE, b"a"), (HERE, b"not cached")]) == waited_s


async def test_failed_notification_leaves_the_wait(autojump_clock):
    assert await NewKernel(succeeds=False).waited([(HERE, b"a")]) == TIMEOUT_S


async def test_notification_follows_the_thread_that_would_undo_it(autojump_clock):
    mount = NewKernel()
    mount.runs_at = trio.current_time() + 1
    assert await mount.waited([(HERE, b"a")]) == 1
    ((names, at_s),) = mount.expired
    assert (names, at_s >= mount.runs_at) == ([(HERE, b"a")], True)


@pytest.mark.parametrize(("directory", "waited_s"), [(HERE, TIMEOUT_S), (THERE, 0)])
async def test_notification_does_not_queue_behind_a_lookup_that_is_stuck(autojump_clock, directory, waited_s):
    mount = NewKernel()
    mount.names.reading["lookup"] = directory
    assert await mount.waited([(HERE, b"a")]) == waited_s
    assert bool(mount.expired) == (not waited_s)


@pytest.mark.parametrize("case", ["directory", "many", "unleased", "own rename"])
async def test_names_that_no_notification_covers_are_waited_out(autojump_clock, case):
    mount, names = NewKernel(), [(HERE, None if case == "directory" else b"a")]
    if case == "many":
        names += [(HERE, b"%d" % number) for number in range(EARLY_MAX)]
        mount.names.grant(THREAD, HERE, [name for _, name in names], LEASED_S)
    elif case == "unleased":
        mount.names.expire_all()
    assert await (mount.rename(is_leased=False) if case == "own rename" else mount.waited(names)) == TIMEOUT_S


def test_kernel_timeout_never_ends_early():
    began, left_s = time.monotonic(), after_kernel_timeout(0.02)
    while left_s() > 0:
        time.sleep(0.001)
    assert time.monotonic() - began > 0.02
