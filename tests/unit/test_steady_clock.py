"""The clocks of this tier leave out what a busy machine takes, and nothing else."""

import hashlib
import threading
import time

import trio

from harness.steady_clock import JumpingClock
from shoalfs.mds.client.session import boot_time


def compute(seconds):
    """Without the interpreter's lock, as a thread that waits for a disk."""
    until, data = time.monotonic() + seconds, bytes(1 << 24)
    while time.monotonic() < until:
        hashlib.sha256(data)


async def test_stall_of_the_loop_ends_no_time_limit_and_no_lease():
    began = boot_time()
    with trio.fail_after(0.25):
        time.sleep(0.5)  # noqa: ASYNC251 - as SIGSTOP
        await trio.sleep(0.01)
    assert 0.01 <= boot_time() - began < 0.25


async def test_slow_thread_ends_no_time_limit():
    with trio.fail_after(0.25):
        await trio.to_thread.run_sync(compute, 0.5, abandon_on_cancel=True)


async def test_time_goes_on_beside_a_thread_that_hangs_and_no_faster_than_it_should():
    released, began = threading.Event(), time.monotonic()
    with trio.move_on_after(0.1) as scope:
        await trio.to_thread.run_sync(released.wait, abandon_on_cancel=True)
    released.set()
    assert scope.cancelled_caught
    assert time.monotonic() - began > 0.09


def test_jumping_clock_skips_sleeps_but_waits_for_threads():
    async def main():
        await trio.sleep(86_400)
        with trio.fail_after(1):
            await trio.to_thread.run_sync(compute, 0.2, abandon_on_cancel=True)

    clock = JumpingClock()
    trio.run(main, clock=clock, instruments=[clock])
