"""A call in a thread for which the loop stands still a moment: its result arrives once, early or late."""

import threading

import pytest
import trio

from shoalfs.process.short_call import ShortCall


async def test_a_quick_call_needs_no_task_switch():
    call = ShortCall(threading.get_ident)
    assert call.succeeds_within(60)
    assert await call.result() != threading.get_ident()


@pytest.mark.parametrize("seconds", [0, 60])
async def test_its_exception_is_raised(seconds):
    call = ShortCall(lambda: 1 / 0)
    assert not call.succeeds_within(seconds)
    with pytest.raises(ZeroDivisionError):
        await call.result()


async def test_a_slow_call_lets_other_tasks_go_on(nursery):
    released = threading.Event()

    async def release():
        released.set()

    nursery.start_soon(release)
    call = ShortCall(lambda: released.wait(60))
    assert not call.succeeds_within(0.001)
    assert await call.result()


async def test_no_result_is_missed_while_the_loop_falls_asleep():
    for number in range(500):
        with trio.fail_after(60):
            call = ShortCall(lambda: number)  # noqa: B023 - called at once
            call.succeeds_within(number % 50 / 1e6)
            assert await call.result() == number


async def test_a_call_that_hangs_can_be_left():
    released = threading.Event()
    with trio.move_on_after(0.01) as scope:
        await ShortCall(lambda: released.wait(60)).result()
    released.set()
    assert scope.cancelled_caught
