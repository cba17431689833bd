"""Requests run within rounds, and behave as tasks of trio do."""

import threading
from contextvars import ContextVar

import pytest
import trio
import trio.testing

from shoalfs.transport import runner
from shoalfs.transport.rpc.threads import Threads
from shoalfs.transport.runner import IdleTrio, Timer, Workers, park, run_round, wake
from shoalfs.transport.waiting import Bell, Lock, wait_for


async def test_waiters_run_in_order_after_the_event_and_before_trio(nursery):
    workers, parked, seen = Workers(nursery), {}, []

    async def request(number):
        if number < 3:
            await park(parked)
        seen.append(number)

    for number in range(3):
        assert workers.start(request(number))
    run_round(lambda: (wake(parked), seen.append("event")))
    assert workers.start(request(3)) is None
    assert seen == ["event", 0, 1, 2, 3]
    assert len(nursery.child_tasks) == 3


async def test_a_request_may_use_all_of_trio_with_its_own_scopes(nursery, autojump_clock):
    parked, seen, mine = {}, [], ContextVar("mine", default=False)

    async def request():
        with trio.move_on_after(5):
            await park(parked)
            await trio.lowlevel.checkpoint()
            async with trio.open_nursery() as inner:
                inner.start_soon(Bell().wait)
        seen.append((trio.current_time(), mine.get()))

    workers = Workers(nursery)
    mine.set(True)
    with trio.move_on_after(1):
        workers.start(request())
        run_round(wake, parked)
        await trio.sleep_forever()
    await trio.sleep(9)
    assert seen == [(5, False)]


@pytest.mark.parametrize("is_woken", [False, True])
async def test_a_cancelled_request_stops_and_the_next_is_unaffected(nursery, is_woken):
    workers, first, second, seen = Workers(nursery), trio.Event(), trio.Event(), []

    async def request(event):
        await wait_for(event)
        seen.append(event)

    scope = workers.start(request(first))
    run_round(lambda: (is_woken and first.set(), scope.cancel()))
    workers.start(request(second))
    await trio.testing.wait_all_tasks_blocked()
    second.set()
    await trio.testing.wait_all_tasks_blocked()
    assert seen == [second]


async def test_the_error_of_a_request_goes_to_its_nursery():
    async def fail():
        raise KeyError

    with pytest.RaisesGroup(KeyError):
        async with trio.open_nursery() as nursery:
            Workers(nursery).start(fail())
            has_returned = True
    assert has_returned


async def test_breaches_of_the_rule_are_noticed():
    with pytest.raises(AssertionError, match="nest"):
        run_round(run_round, bool)
    with pytest.raises(AssertionError, match="does not wait"):
        wake({trio.lowlevel.current_task(): None})
    with pytest.raises(AssertionError, match="sleep"):
        run_round(IdleTrio.current().left_s)


async def test_requests_that_keep_waking_each_other_leave_turns_to_trio(nursery):
    parked, steps = {}, []

    async def play():
        while len(steps) < 1000:
            steps.append(wake(parked))
            await park(parked)

    for _ in range(2):
        run_round(Workers(nursery).start, play())
    assert len(steps) == runner.PASSES_MAX + 2
    await trio.testing.wait_all_tasks_blocked()
    assert len(steps) == 1000


async def test_a_bell_wakes_its_loop_after_the_other_work(nursery):
    workers, bell, lock, work, batches = Workers(nursery), Bell(), Lock(), [], []
    lock.acquire_nowait()

    async def loop():
        while await bell.wait():
            batches.append(work[:])

    async def request(number):
        async with lock:
            work.append(number)
            bell.ring()

    workers.start(loop())
    scopes = [workers.start(request(number)) for number in range(4)]
    scopes[1].cancel()
    run_round(lock.release)
    assert batches == [[0, 2, 3]]
    assert lock.free == 1


async def test_timers_ring_on_time_and_cancelled_ones_are_dropped(autojump_clock):
    seen = []
    for deadline in (7, 3):
        Timer(deadline, lambda: seen.append(trio.current_time()))
    for _ in range(1000):
        Timer(5, pytest.fail).callback = None
    assert len(runner._timers.get()._heap) < 100
    assert not await Bell().wait(9)
    assert [*seen, trio.current_time()] == [3, 7, 9]


async def test_of_tasks_that_are_woken_together_only_the_last_may_sleep(autojump_clock):
    idle, seen = IdleTrio.current(), []

    async def look():
        seen.append(idle.left_s())

    await trio.sleep(1)
    with trio.move_on_after(0.25):
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(look)
    assert seen == [0, 0, 0.25]


async def test_timers_return_to_trio_when_no_task_keeps_their_time(autojump_clock):
    idle, seen = IdleTrio.current(), []
    await trio.sleep(1)
    with idle.keeping_time():
        for deadline in (1.5, 4):
            Timer(deadline, lambda: seen.append(trio.current_time()))
        autojump_clock.jump(idle.left_s())
        assert idle.ring()
    await trio.sleep(9)
    assert seen == [1.5, 4]


async def test_an_abandoned_call_keeps_its_thread_and_queued_ones_never_begin(nursery):
    threads, workers, release, begun = Threads(1), Workers(nursery), threading.Event(), []

    async def fails(work):
        with pytest.raises(KeyError):
            await threads.run(work)

    workers.start(fails(release.wait))
    workers.start(fails(lambda: begun.append("abandoned")))
    run_round(threads.abandon, KeyError())
    workers.start(fails(lambda: begun.append("cancelled"))).cancel()
    assert threads.is_busy
    release.set()
    assert await threads.run(lambda: begun) == []
    assert not threads.is_busy
