"""The reader waits in the native extension only while that holds up no other task."""

import trio

from shoalfs.fs.fuse.request_loop import CompiledPart, RequestWaiter, _HandOver


class Idle:
    """A native extension to which no request comes. It notes for how long it was told to wait."""

    def __init__(self) -> None:
        self.lingered_s: list[float] = []

    def serve(self, limit: int) -> int:
        return 0

    def idle(self, events: int, wake: int, timeout_s: float) -> None:
        pass

    def linger(self, events: int, timeout_s: float) -> bool:
        self.lingered_s.append(timeout_s)
        return False


async def installed() -> tuple[Idle, CompiledPart]:
    shim = Idle()
    source = CompiledPart(shim, 0)
    trio.lowlevel.add_instrument(source)
    await trio.sleep(1)  # until the test's own tasks wait
    return shim, source


async def test_it_waits_until_the_next_deadline(autojump_clock):
    shim, source = await installed()
    with trio.move_on_after(0.25):
        assert source.is_there() is False
        await trio.sleep_forever()
    assert shim.lingered_s == [0.25]


async def test_of_tasks_that_are_woken_together_only_the_last_may_wait(autojump_clock):
    shim, source = await installed()
    counts = []

    async def look() -> None:
        source.is_there()
        counts.append(len(shim.lingered_s))

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(look)
        source.is_there()
    assert counts == [0, 0, 1]


async def test_a_caller_waits_in_its_step_only_while_that_delays_nothing_else(autojump_clock, nursery):
    shim, source = await installed()
    source.is_there()
    assert 1 < sum(source.sleep() for _ in range(100)) < 100, "trio gets a turn"
    await trio.sleep(1)
    with trio.move_on_after(0.25):
        assert source.sleep()
        assert shim.lingered_s[-1] == 0.25
        autojump_clock.jump(0.25)
        assert not source.sleep()
        await trio.sleep_forever()
    nursery.start_soon(trio.sleep_forever)
    assert not source.sleep()
    await trio.sleep(1)
    assert source.sleep()
    shim.linger = lambda *_: True
    assert not source.sleep(), "a request of the kernel waits"


class Kernel:
    """A source of requests, each of which takes a second, and workers like those of pyfuse3."""

    def __init__(self, nursery) -> None:
        self.requests = self.workers = 0
        self.has_ended = False
        self.answered = []  # when, and by which task
        self.then = lambda: None
        self._asleep = trio.lowlevel.ParkingLot()
        self.wait, self.rouse = self._asleep.park, self._asleep.unpark
        self._waiter = RequestWaiter(self, lambda nursery: nursery.start_soon(self._work))
        trio.lowlevel.add_instrument(_HandOver(self._waiter))
        nursery.start_soon(self._work)

    def is_there(self):
        return self.requests > 0 or self.has_ended

    def has_received(self):
        return False

    async def _work(self):
        self.workers += 1
        while await self._waiter.wait() and not self.has_ended:
            self.requests -= 1
            self._waiter.run_next(self._handle)

    async def _handle(self):
        await trio.sleep(1)
        self.answered.append((trio.current_time(), trio.lowlevel.current_task()))
        self.then()


async def test_handlers_that_wait_let_other_workers_read_up_to_a_limit(autojump_clock, nursery, monkeypatch):
    monkeypatch.setattr("shoalfs.fs.fuse.request_loop._WORKERS_MAX", 3)
    kernel = Kernel(nursery)
    kernel.requests = 5
    await trio.sleep(9)
    assert [when for when, _ in kernel.answered] == [1, 1, 1, 2, 2]
    assert kernel.workers == 3


async def test_calls_in_sequence_keep_one_worker_whose_end_is_that_of_all(autojump_clock):
    def call_again():
        kernel.requests, kernel.has_ended = 1, len(kernel.answered) == 10

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            kernel = Kernel(nursery)
            kernel.requests, kernel.then = 1, call_again
    assert len({task for _, task in kernel.answered}) == 1
    assert kernel.workers == 2
