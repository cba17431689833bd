"""A request that runs without a task ends as it would in one."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from shoalfs.base.errors import DeadlineExceeded, NotLeader
from shoalfs.mds.leases.signals import Signal, Taskless, in_task


@pytest.fixture
async def taskless(nursery, autojump_clock):
    nursery.start_soon((runner := Taskless()).run)
    await wait_all_tasks_blocked()
    return runner


async def test_waiters_take_no_task_and_go_on_in_order_after_the_signal(taskless):
    signal, results = Signal(), []

    async def wait(number):
        await signal.wait()
        return number

    tasks = trio.lowlevel.current_statistics().tasks_living
    for number in range(3):
        taskless.start(wait(number), results.append, lambda: True)
    assert trio.lowlevel.current_statistics().tasks_living == tasks
    signal.set()
    assert not results
    await trio.sleep(0.001)
    assert results == [0, 1, 2]


@pytest.mark.parametrize("how", ["signal", "set signal", "task"])
async def test_an_unwanted_request_is_closed_where_it_waits(taskless, how):
    signal, results = Signal(), []

    async def wait():
        try:
            await (in_task(signal.wait) if how == "task" else signal.wait())
            results.append("went on")
        finally:
            results.append("closed")

    taskless.start(wait(), lambda error: results.append(type(error)), lambda: False)
    if how == "set signal":
        signal.set()
    await trio.sleep(1)
    assert results == ["closed", DeadlineExceeded]
    assert not signal.wakers


async def test_an_error_in_a_task_is_the_answer(taskless):
    async def fail():
        await trio.sleep(0.5)
        raise NotLeader

    results = []
    taskless.start(in_task(fail), results.append, lambda: True)
    await trio.sleep(1)
    assert list(map(type, results)) == [NotLeader]
