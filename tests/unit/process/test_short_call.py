"""A call in a thread for which the loop stands still a moment: its result arrives once, early or late."""

import threading

import pytest
import trio
import trio.testing

from shoalfs.process.short_call import short_call


async def test_a_quick_call_returns_before_any_other_task_runs():
    with trio.testing.assert_no_checkpoints():
        assert await short_call(threading.get_ident, 60) != threading.get_ident()


@pytest.mark.parametrize("blocking_s", [0, 60])
async def test_its_exception_is_raised(blocking_s):
    with pytest.raises(ZeroDivisionError):
        await short_call(lambda: 1 / 0, blocking_s)


async def test_a_slow_call_lets_other_tasks_go_on(nursery):
    released = threading.Event()

    async def release():
        released.set()

    nursery.start_soon(release)
    assert await short_call(lambda: released.wait(60), 0.001)


async def test_no_result_is_missed_while_the_loop_falls_asleep():
    for number in range(500):
        with trio.fail_after(60):
            assert await short_call(lambda: number, number % 50 / 1e6) == number  # noqa: B023 - called at once


async def test_a_call_that_hangs_can_be_left():
    released = threading.Event()
    with trio.move_on_after(0.01) as scope:
        await short_call(lambda: released.wait(60), 0.001)
    released.set()
    assert scope.cancelled_caught
