"""The mount's loop gives each request a worker, and sleeps only while that holds up no task."""

import pytest
import trio

from shoalfs.fs.fuse.request_loop import RequestLoop


class Kernel:
    """A native extension whose requests take ``each_s``, and workers like those of pyfuse3."""

    def __init__(self, nursery, clock, requests, each_s) -> None:
        self.requests, self.workers, self.has_ended, self.answered = requests, 0, False, []
        self._clock, self._each_s = clock, each_s
        self.loop = RequestLoop(self, -1, self._work)
        nursery.start_soon(self.loop.run, nursery)

    def serve(self, limit):
        return int(self.requests > 0 or self.has_ended)

    def linger(self, events, timeout_s):
        self._clock.jump(timeout_s)
        return False

    async def _work(self, nursery):
        self.workers += 1
        while not self.has_ended and await self.loop.wait() and not self.has_ended:
            self.requests -= 1
            try:
                if self._each_s:
                    await trio.sleep(self._each_s)
            finally:
                self.answered.append(trio.current_time())


async def test_handlers_that_wait_let_other_workers_read_up_to_a_limit(autojump_clock, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.fuse.request_loop._WORKERS_MAX", 3)
    async with trio.open_nursery() as nursery:
        kernel = Kernel(nursery, autojump_clock, 5, 0.25)
        await trio.sleep(9)
        kernel.has_ended = True
    assert kernel.answered == pytest.approx([0.25] * 3 + [0.5] * 2, abs=0.01)
    assert kernel.workers == 3
    assert kernel.loop.ended.is_set()


async def test_endless_requests_keep_one_worker_and_leave_turns_to_tasks(autojump_clock, nursery):
    kernel = Kernel(nursery, autojump_clock, 1 << 60, 0)
    for _ in range(4):
        await trio.lowlevel.checkpoint()
    assert 100 < len(kernel.answered) < 200
    assert kernel.workers == 1


async def test_a_received_request_is_answered_when_the_loop_is_cancelled(autojump_clock):
    async with trio.open_nursery() as nursery:
        kernel = Kernel(nursery, autojump_clock, 0, 100)
        await trio.sleep(1)
        kernel.requests = 1
        nursery.cancel_scope.cancel()
    assert kernel.answered == [1]
