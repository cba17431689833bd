"""Clients that wait for one disk get equal shares of it."""

import threading
from collections import Counter

import pytest
import trio
import trio.testing

from shoalfs.base.fair_queue import FairQueue
from shoalfs.chunkserver.target.job_queue import JobQueue
from shoalfs.transport.rpc.threads import ON_BEHALF, Threads


@pytest.mark.parametrize("is_small", [False, True])
async def test_more_or_larger_requests_buy_no_more(is_small):
    threads, jobs, may_go, served = Threads(1), JobQueue(), threading.Event(), []
    run = jobs.run if is_small else threads.run

    async def ask(client, cost):
        ON_BEHALF.set((client, cost))
        await run(lambda: may_go.wait() and served.append((client, cost)))

    async with trio.open_nursery() as server:
        server.start_soon(jobs.serve, threads.run)
        async with trio.open_nursery() as clients:
            for client, count, cost in (("first", 1, 1), ("many", 100, 1), ("large", 20, 5), ("late", 10, 1)):
                for _ in range(count):
                    clients.start_soon(ask, client, cost)
                await trio.testing.wait_all_tasks_blocked()
            may_go.set()
        server.cancel_scope.cancel()
    assert Counter(served[1:23]) == {("many", 1): 10, ("large", 5): 2, ("late", 1): 10}


def test_idle_client_saves_nothing_up_and_is_forgotten():
    queue = FairQueue()
    for number in range(3_000):
        queue.add(number, number % 2 and number, 1)
        assert queue.pop() == number
    assert len(queue._next_places) <= 1_024
    for item in ("a1", "a2", "a3", "b1", "b2", "b3"):
        queue.add(item, item[0], 1)
    queue.discard("b2")
    assert [queue.pop() for _ in range(5)] == ["a1", "b1", "a2", "a3", "b3"]
