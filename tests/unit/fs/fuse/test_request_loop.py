"""The reader waits in the native extension only while that holds up no other task."""

from types import SimpleNamespace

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


async def test_handler_that_waits_in_its_worker_lets_another_read(autojump_clock):
    waiter, events = RequestWaiter(SimpleNamespace(is_there=lambda: True)), []
    trio.lowlevel.add_instrument(_HandOver(waiter))

    async def handler() -> None:
        events.append("begun")
        await trio.sleep(1)
        events.append("answered")

    async def work() -> None:
        await waiter.wait()
        waiter.run_next(handler)
        await waiter.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        nursery.start_soon(work)
    assert events == ["begun", "begun", "answered", "answered"]
