"""Calls that meet the end of the client's loop."""

import threading
from contextlib import asynccontextmanager

import pytest
import trio

from shoalfs.client.loop_thread import ClientClosed, LoopThread


def test_call_that_needs_a_part_that_has_ended_says_that_the_client_is_closed():
    has_ended, was_tried = trio.Event(), trio.Event()

    @asynccontextmanager
    async def connect():
        async with trio.open_nursery() as nursery:
            yield nursery
        has_ended.set()
        await was_tried.wait()

    async def dial():
        ending.start()
        await has_ended.wait()
        was_tried.set()
        loop.client.start_soon(trio.sleep, 0)

    loop = LoopThread(connect)
    ending = threading.Thread(target=loop.end)
    with pytest.raises(ClientClosed):
        loop.call(dial)
    ending.join()
